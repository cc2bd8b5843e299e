"""The services, names and callers of private projects."""

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import feature_levels, limits
from discovery.base.model import is_name
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT
from discovery.base.traffic.hosts import FROM_HOST, HostNetwork
from discovery.base.traffic.projects import CallerGroup, ContainerService
from discovery.base.traffic.roles import Project, Roles
from discovery.containers.model import address, compose
from discovery.containers.model.container import Container, EngineNetwork, Network, parse_inspection
from discovery.containers.model.desired import Options, desired_state
from discovery.containers.model.host_names import EngineProjects, HostNames, bounded, exceeded_limits, merged
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.private_projects import query_sources, services_of
from discovery.containers.model.selection import Sources

PRIVATE = Options("h1", address.Options(), sources=Sources(compose=True, private_projects=True))
STAGING = replace(PRIVATE, sources=replace(PRIVATE.sources, environment="staging"))
COMPOSE = "com.docker.compose."
NETWORKS = {"bridge": EngineNetwork("bridge", subnets=("172.17.0.0/16",)), "shop_default": EngineNetwork("bridge")}


def container(project="shop", name="shop-db-1", aliases=("db",), ip="172.18.0.2", labels=None, **fields):
    member = {f"{COMPOSE}project": project, f"{COMPOSE}service": "db", f"{COMPOSE}container-number": "1"}
    return Container(
        engine="/run/docker.sock",
        id="a" * 64,
        name=name,
        labels=(member if project else {}) | (labels or {}),
        status="running",
        pid=7,
        **{"started_at": "2026-01-01T00:00:00Z", "hostname": "a" * 12} | fields,
        networks=(Network("shop_default", ip, prefix_length=16, aliases=aliases),),
    )


def registered(found, options):
    return [claim.key[:2] for claim in desired_state(found, options).claims]


def test_labeled_container_of_a_project_is_its_compose_service_too():
    labeled = container(labels={"discovery.service": "postgres"})

    assert registered(labeled, PRIVATE) == [("default", "postgres"), ("shop", "db")]
    assert registered(labeled, replace(PRIVATE, sources=Sources(compose=True))) == [("default", "postgres")]


def test_environment_has_its_own_namespaces():
    labeled = container(labels={"discovery.service": "postgres"})

    claims = desired_state(labeled, STAGING).claims

    assert [claim.key[0] for claim in claims] == ["staging--default", "staging--shop"]
    assert claims[0].body["meta"]["container.environment"] == "staging"


def test_long_projects_keep_distinct_namespaces_in_an_environment():
    [(first, _)], [(second, _)] = (registered(container("p" * 62 + end), STAGING) for end in "ab")

    assert first != second
    assert is_name(first)


def test_invalid_opening_is_refused():
    [error] = desired_state(container(labels={"discovery.open_to": "proxy, web.blog"}), PRIVATE).errors

    assert error.field == "discovery.open_to"


def test_project_has_the_lasting_names_of_a_container():
    found = container(name="0123456789ab_shop-db-1", aliases=("db", "a" * 12, "DB.Example.net", "a b"), hostname="pg")

    assert list(services_of(found, PRIVATE)) == [
        ContainerService("shop", "db", True, ("db.example.net", "pg"), hostnames=("pg",), networks=("shop_default",))
    ]


def test_container_on_the_hosts_network_does_not_take_the_hosts_name():
    exporter = replace(container(hostname="hostb", network_mode="host"), networks=(Network("host"),))

    assert list(services_of(exporter, PRIVATE)) == [ContainerService("shop", "db", True, networks=("host",))]


def test_project_calls_a_labeled_container_at_its_own_address():
    labeled = container(labels={"discovery.service": "postgres", "discovery.address": "192.0.2.9"})

    claims = desired_state(labeled, PRIVATE).claims

    assert [claim.body["addresses"] for claim in claims] == [["192.0.2.9"], ["172.18.0.2"]]


def test_member_on_the_default_network_calls_as_its_project():
    member = replace(container(), networks=(Network("bridge", "172.17.0.2"),))

    assert query_sources([member], NETWORKS, is_podman=False)["172.17.0.2"].project == "shop"


def test_one_off_container_has_no_name_but_calls_as_its_project():
    one_off = container(labels={f"{COMPOSE}oneoff": "True"})

    assert list(services_of(one_off, PRIVATE)) == [ContainerService("shop", "", is_apart=True)]
    assert query_sources([one_off], NETWORKS, is_podman=False)["172.18.0.2"] == CallerGroup("shop", ("shop_default",))


def test_labeled_service_is_listed_only_in_an_environment():
    labeled = container("", labels={"discovery.service": "api"})

    assert list(services_of(labeled, PRIVATE)) == []
    assert list(services_of(labeled, STAGING)) == [ContainerService("default", "api")]


@pytest.mark.parametrize(("priorities", "is_standby"), [("1", True), ("12", True), ("0", False), ("10", False)])
@pytest.mark.parametrize("owner", ["h1", "h2"])
def test_host_reports_a_standby_if_all_its_containers_of_the_service_are(priorities, is_standby, owner):
    roles = HostRoles(Roles(is_enforced=True, projects={"shop": Project(owner)}), "h1")
    containers = [container(labels={"discovery.priority": priority}) for priority in priorities]

    [service] = roles.reported(merged(service for each in containers for service in services_of(each, PRIVATE)))

    assert service.is_standby == is_standby


def test_edge_reports_no_standby_to_nodes_that_would_refuse_the_field():
    network = HostNetwork(container_services=(ContainerService("shop", "db", is_standby=True),))
    agent = AgentInfo("h1", "10.0.0.1", network=network)

    assert agent.at_level(feature_levels.LEVEL) == agent
    assert b"is_standby" not in msgspec.json.encode(agent.at_level(feature_levels.FLOOR))


def test_names_of_many_replicas_do_not_displace_an_alias():
    replicas = [container(name=f"shop-db-{n}", aliases=("store",)) for n in range(2 * limits.CONTAINER_ALIASES_MAX)]

    [service] = bounded(merged(service for replica in replicas for service in services_of(replica, PRIVATE)))

    assert "store" in service.aliases
    assert len(service.aliases) == limits.CONTAINER_ALIASES_MAX


@pytest.mark.parametrize(
    ("services", "contested", "text"),
    [
        ([ContainerService("shop", "db", True, (*(f"a{n}" for n in range(32)), "www"))], (), "www of db.shop"),
        ([ContainerService("shop", "db", True, networks=tuple(f"n{n}" for n in range(33)))], (), "db.shop on more"),
        ([ContainerService("shop", f"s{n}", True) for n in range(513)], (), "more than 512 services"),
        ([], [f"c{n}" for n in range(65)], "more than 64 containers"),
    ],
    ids=["aliases", "networks", "services", "contested"],
)
def test_each_limit_that_drops_a_name_is_a_condition(services, contested, text):
    [condition] = exceeded_limits(services, contested)

    assert text in condition.what
    assert list(exceeded_limits(bounded(services), contested[:64])) == []


@pytest.mark.parametrize(
    ("labels", "name", "network", "is_member", "is_replica"),
    [
        ({f"{COMPOSE}hook": "pre_start"}, "hook", "named", True, False),
        ({}, "hook_of_compose_5_3", "shop_default", True, False),
        ({}, "of_a_built_image", "bridge", False, False),
        ({}, "on_another_projects_network", "shop_staging_default", False, False),
        ({compose.STACK: "shop", compose.SWARM_SERVICE: "shop_db"}, "task", "shop_default", True, True),
        ({f"{COMPOSE}container-number": "1"}, "shop_db_tmp1", "shop_default", True, True),
        ({f"{COMPOSE}container-number": "1", "io.podman.compose.project": "shop"}, "shop_db_1", "x", True, True),
        ({f"{COMPOSE}container-number": "1", "io.podman.compose.project": "shop"}, "shop_db_tmp7", "x", True, False),
    ],
)
def test_container_that_runs_once_calls_as_its_project_but_is_no_replica(labels, name, network, is_member, is_replica):
    config = {"Labels": {f"{COMPOSE}project": "shop", f"{COMPOSE}service": "db", **labels}}
    settings = {"Networks": {network: {"IPAddress": "172.18.0.2"}}}
    found = parse_inspection("", {"Id": "a" * 64, "Name": name, "Config": config, "NetworkSettings": settings})

    assert (compose.service_of(found.labels) == ("shop", "db")) == is_member
    assert registered(found, PRIVATE) == ([("shop", "db")] if is_replica else [])


def test_latest_owner_of_an_address_is_its_caller():
    stranger = container("", started_at="2026-01-02T00:00:00Z")
    guest = container("blog", started_at="2026-01-03T00:00:00Z", network_mode="container:vpn")

    callers = query_sources([guest, stranger, container()], NETWORKS, is_podman=False)

    assert callers == dict.fromkeys(("172.18.0.2", "172.17.0.0/16", FROM_HOST), NO_PROJECT)


def test_query_from_a_host_with_podman_has_no_known_project():
    docker, podman = (EngineProjects(callers=query_sources([], {}, is_podman=each)) for each in (False, True))
    projects = HostNames({"podman": podman, "docker": docker})

    assert projects.callers(["podman", "docker"]) == {FROM_HOST: UNKNOWN_PROJECT}
    assert projects.callers(["docker"]) == {FROM_HOST: NO_PROJECT}


def test_network_without_calls_between_containers_gives_no_names():
    networks = {"shop_default": EngineNetwork("bridge", has_icc=False)}

    assert query_sources([container()], networks, is_podman=False)["172.18.0.2"] == CallerGroup("shop")
