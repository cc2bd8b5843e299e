"""The role that a host gives each container, and the fence between neighbors."""

from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from discovery.base.model import REPLICATED
from discovery.base.traffic.projects import ContainerService
from discovery.base.traffic.roles import Project, RoleRequest, Roles
from discovery.containers.model.container import Container, Inspected, Network, parse_network
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.model.fence import Fence, Refusal, plan_fence
from discovery.containers.network.model.host import HostState, Link

SUBNET, BRIDGE_MAC = "172.18.0.0/16", "02:42:00:00:00:01"
STATE = HostState(links=(Link("br0", "bridge", subnets={"172.18.0.1": IPv4Network(SUBNET)}, mac=BRIDGE_MAC),))
NETWORKS = {"back": parse_network({"Driver": "bridge", "IPAM": {"Config": [{"Subnet": SUBNET}]}})}
CLUSTER = Roles(
    is_enforced=True,
    projects={"shop": Project(unconfirmed=("old",)), "mine": Project("n1"), "theirs": Project("n2")},
    active_hosts={"shop/db": "n2", "shop/cache": "n1", "shop/queue": "n1", "shop/web": REPLICATED},
    contested=("shop/queue",),
)
ROLES = HostRoles(CLUSTER, "n1", boot="first")


def labels(name, **further):
    service, project = name.split(".")
    compose = {"project": project, "service": service, "oneoff": further.pop("oneoff", "False")}
    found = {f"com.docker.compose.{key}": value for key, value in compose.items()}
    return found | {f"discovery.{key}": value for key, value in further.items()}


def container(name, number, pid=7):
    network = Network("back", f"172.18.0.{number}", prefix_length=16, mac=f"02:42:00:00:01:{number:02x}")
    fields = {"status": "running" if pid else "created", "pid": pid, "networks": (network,)}
    return Inspected(Container("docker", name, name, labels=labels(name), started_at="now", **fields), NETWORKS)


@pytest.mark.parametrize(
    ("container_labels", "role", "asks"),
    [
        (labels("db.shop"), "inactive", False),
        (labels("db.shop", oneoff="True"), "active", False),
        (labels("db.shop", replicated="true"), "inactive", False),
        (labels("cache.shop", replicated="true"), "active", True),
        (labels("new.shop", replicated="true"), "active", True),
        (labels("new.shop", oneoff="True"), "active", False),
        (labels("db.shop", replicated="maybe"), "inactive", False),
        (labels("cache.shop"), "active", False),
        (labels("web.shop"), "active", False),
        (labels("old.shop"), "active", False),
        (labels("new.shop"), "waiting", True),
        (labels("new.shop", priority="1"), "waiting", False),
        (labels("new.shop", priority="1", replicated="true"), "active", True),
        (labels("cache.shop", priority="1"), "active", False),
        (labels("db.mine"), "active", False),
        (labels("db.theirs", replicated="true"), "apart", False),
        (labels("db.unknown"), "apart", True),
        (labels("db.unknown", oneoff="True"), "apart", True),
        ({}, "active", False),
    ],
)
def test_role_of_a_container(container_labels, role, asks):
    assert ROLES.of(container_labels) == role
    assert (ROLES.request_for(container_labels) is not None) == asks


def test_projects_of_an_environment_are_its_own():
    assert replace(ROLES, environment="staging").request_for(labels("db.shop")) == RoleRequest("staging--shop", "db")


def test_every_project_spans_hosts_until_the_upgrade_has_ended():
    roles = HostRoles(Roles(is_enforced=False), "n1")

    assert roles.of(labels("db.shop")) == "active"
    assert roles.request_for(labels("db.shop")) is None


def test_only_a_service_that_can_have_moved_waits_after_a_boot():
    assert ROLES.in_boot("first").of(labels("queue.shop")) == "active"

    booted = ROLES.in_boot("second").in_boot("second")

    assert {booted.of(labels(name)) for name in ("queue.shop", "cache.shop")} == {"waiting"}
    assert {booted.of(labels(name)) for name in ("web.shop", "db.mine")} == {"active"}


def test_only_a_service_with_a_known_copy_waits_for_longer():
    alone = replace(ROLES.in_boot("second"), unverified=())

    assert alone.of(labels("queue.shop")) == "waiting"
    assert alone.of(labels("cache.shop")) == "active"


@pytest.mark.parametrize(("service", "afterwards"), [("queue", "active"), ("db", "inactive"), ("new", "waiting")])
def test_taken_service_is_served_until_the_next_boot_or_the_cluster_returns(service, afterwards):
    copy = labels(f"{service}.shop")

    taken = ROLES.in_boot("second").taking(f"shop/{service}")

    assert taken.of(copy) == "active"
    assert taken.in_boot("third").of(copy) == "waiting"
    assert taken.in_boot("third").taken == (f"shop/{service}",)
    assert taken.confirmed().of(copy) == afterwards


def test_project_that_is_apart_reports_no_names():
    services = [ContainerService(project, "db", True, ("sql",)) for project in ("mine", "theirs")]

    assert list(ROLES.reported(services)) == [services[0], ContainerService("theirs", "db", is_apart=True)]


def test_removed_container_frees_its_name_at_once_only_in_a_shared_project():
    assert ROLES.outlasts_container(ContainerService("mine", "db", True))
    assert not ROLES.outlasts_container(ContainerService("shop", "db", True))


def test_network_of_a_shared_project_is_fenced_before_a_second_copy_is_created():
    fence = plan_fence([container("cache.shop", 2), container("db.theirs", 3)], ROLES, STATE)

    assert fence == Fence(admitted=("02:42:00:00:01:02", "02:42:00:00:01:03"), shared_subnets=(SUBNET,))


def test_fence_refuses_an_inactive_copy_and_holds_the_calls_of_a_waiting_one():
    containers = [container("cache.shop", 2), container("db.shop", 3), container("new.shop", 4)]

    fence = plan_fence(containers, ROLES, STATE)

    assert fence == Fence((SUBNET,), ("02:42:00:00:01:02",), (Refusal("02:42:00:00:01:03", BRIDGE_MAC),))


def test_fence_stands_before_the_copy_starts():
    assert plan_fence([container("db.shop", 3, pid=0)], ROLES, STATE) == Fence((SUBNET,))
