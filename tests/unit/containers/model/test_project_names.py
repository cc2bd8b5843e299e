"""Which names belong to a project, and whose queries mean them."""

from discovery.base.traffic.hosts import FROM_HOST
from discovery.containers.model import address
from discovery.containers.model.container import parse_inspection
from discovery.containers.model.desired import Options
from discovery.containers.model.project_names import callers_by_name, subnets_in_use

SUBNETS = {"bridge": ["172.17.0.0/16"], "front": ["172.18.0.0/16"], "back": ["172.19.0.0/16"]}


def container(name, labels=None, **networks):
    response = {"Id": "a" * 64, "Name": name, "Config": {"Labels": labels}, "NetworkSettings": {"Networks": networks}}
    return parse_inspection("engine", response)


def names(*containers, is_podman=False):
    return callers_by_name(containers, SUBNETS, Options("h1", address.Options()), is_podman=is_podman)


def test_stopped_container_has_its_name_and_aliases():
    redis = container("shop-redis-1", back={"Aliases": ["Redis", "a" * 12]})
    assert names(redis) == {"shop-redis-1": SUBNETS["back"], "redis": SUBNETS["back"]}
    assert names(redis, is_podman=True)["redis"] == sorted([FROM_HOST, *SUBNETS["back"]])


def test_default_and_removed_networks_have_no_names():
    assert names(container("redis", bridge={}, removed={})) == {}


def test_neighbor_may_ask_from_its_other_network():
    found = names(container("redis", back={}), container("app", front={}, back={}))
    assert found["redis"] == SUBNETS["front"] + SUBNETS["back"]


def test_neighbor_with_podman_may_ask_directly_from_the_default_network():
    found = names(container("redis", back={}), container("app", podman={}, back={}), is_podman=True)
    assert SUBNETS["bridge"][0] in found["redis"]


def test_only_a_replica_of_the_same_service_is_exempt():
    labels = {"discovery.service": "redis"}
    assert names(container("redis", labels, back={})) == {}
    assert "redis" in names(container("redis", labels | {"discovery.namespace": "shop"}, back={}))


def test_running_containers_show_the_subnets():
    app = container("app", back={"IPAddress": "172.19.0.2", "IPPrefixLen": 16})
    assert subnets_in_use([app, container("redis", back={})]) == {"back": {"172.19.0.0/16"}}
