"""Which calls between neighbors go to the service address. test_fence_kernel.py has the real rules."""

import random
from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from discovery.base.model import REPLICATED
from discovery.base.traffic.roles import Project, Roles
from discovery.containers.model.container import Container, EngineNetwork, Inspected, Network
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.model.fence import Fence, Offer, plan_fence
from discovery.containers.network.model.forwarding import Balanced, Ports
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.model.plan import ANY_PORT

SUBNET, LOCAL, REMOTE = "172.18.0.0/16", "172.18.0.2", "10.210.1.2"
BRIDGE = Link("br0", "bridge", subnets={"172.18.0.1": IPv4Network(SUBNET)}, mac="02:42:00:00:00:01", index=1)
NETWORK = EngineNetwork("bridge", subnets=(SUBNET,))
ACTIVE_HOSTS = {"shop/web": REPLICATED, "shop/api": REPLICATED, "shop/db": "n2", "mine/web": "n1"}
PROJECTS = {"shop": Project(), "mine": Project("n1")}
ROLES = HostRoles(Roles(is_enforced=True, projects=PROJECTS, active_hosts=ACTIVE_HOSTS), "n1")
HTTP, ALL, NONE = (80, "tcp"), Ports(all_but=True), Ports()
ADDRESSES = {("shop", "web"): "10.210.255.1", ("shop", "api"): "10.210.255.2", ("shop", "db"): "10.210.255.3"}


def container(name, position=2, *, number=1, pid=7, network=NETWORK, hostname="", oneoff=False):
    service, project = name.split(".")
    compose = {"project": project, "service": service, "container-number": str(number), "oneoff": str(oneoff)}
    labels = {f"com.docker.compose.{key}": value for key, value in compose.items()}
    attached = Network("back", f"172.18.0.{position}", mac=f"02:42:00:00:01:{position:02x}") if pid else Network("back")
    id = f"{position:012}"
    fields = {"hostname": hostname or id, "networks": (attached,)}
    return Inspected(Container("docker", id, name, labels, "running", pid, "now", **fields), {"back": network})


def state_of(*containers):
    macs = [each.container.networks[0].mac for each in containers if each.container.alive]
    ports = [Link(f"veth{mac}", "veth", "br0", index=int(mac[-2:], 16), peer_mac=mac) for mac in macs]
    return HostState((BRIDGE, *ports))


CALLER = container("app.shop", 9)


def plan(*containers, slots=None, before=Fence(), unmapped=(), is_last_resort=False):  # noqa: B008
    slots = {ANY_PORT: (REMOTE,)} if slots is None else slots
    services = {names: Balanced(address, slots, is_last_resort) for names, address in ADDRESSES.items()}
    return plan_fence(containers, ROLES, state_of(*containers), Offer(services, unmapped), before.owners)


def forwarded(fence, address=LOCAL):
    return next((each.ports for each in fence.forwards if each.address == address), NONE)


@pytest.mark.parametrize(
    ("slots", "ports"),
    [
        ({ANY_PORT: (LOCAL, REMOTE)}, NONE),
        ({ANY_PORT: (LOCAL,)}, NONE),
        ({}, NONE),
        ({ANY_PORT: (REMOTE,)}, ALL),
        ({HTTP: (REMOTE,)}, Ports((HTTP,))),
        ({HTTP: (REMOTE,), ANY_PORT: (LOCAL, REMOTE)}, Ports((HTTP,))),
        ({HTTP: (LOCAL,), ANY_PORT: (REMOTE,)}, Ports((HTTP,), all_but=True)),
    ],
)
def test_replica_is_forwarded_where_only_others_get_calls(slots, ports):
    assert forwarded(plan(container("web.shop"), slots=slots)) == ports


def test_inactive_copy_is_forwarded_even_without_an_instance():
    assert forwarded(plan(container("db.shop"), slots={})) == ALL


def test_replica_keeps_its_calls_if_no_other_is_ready():
    assert forwarded(plan(container("web.shop"), is_last_resort=True)) == NONE


@pytest.mark.parametrize(
    "containers",
    [
        [container("web.shop", hostname="primary")],
        [container("web.shop"), container("web.shop", 3, number=2)],
        [container("web.shop"), container("web.shop", 3, number=2, pid=0)],
        [container("web.shop", oneoff=True)],
        [container("web.shop", network=replace(NETWORK, is_internal=True))],
        [container("web.shop", network=replace(NETWORK, has_icc=False))],
        [container("new.shop")],
    ],
    ids=["hostname", "scaled", "scaled and stopped", "one-off", "internal", "no icc", "no address"],
)
def test_call_that_may_mean_one_container_or_cannot_leave_stays(containers):
    assert forwarded(plan(*containers)) == NONE


def test_replica_outside_the_overlay_keeps_its_calls():
    web = container("web.shop")

    assert forwarded(plan(web, unmapped=[web.container.id])) == NONE


def test_successor_that_waits_for_its_start_is_no_second_container():
    assert forwarded(plan(container("web.shop"), container("web.shop", 3, pid=0))) == ALL


def test_one_off_container_is_no_sibling_of_an_inactive_copy():
    fence = plan(container("db.shop"), container("db.shop", 3, number=2), container("db.shop", 4, oneoff=True))

    assert [each.siblings for each in fence.forwards] == [("172.18.0.3",), (LOCAL,)]


def test_project_that_is_not_shared_has_no_rules():
    assert plan(container("web.mine")) == Fence()


def test_container_that_has_lost_its_port_leaves_a_vacant_address():
    web = container("web.shop")
    offer = Offer({("shop", "web"): Balanced("10.210.255.1", {ANY_PORT: (REMOTE,)})})

    stopping = plan_fence([web, CALLER], ROLES, state_of(CALLER), offer, plan(web).owners)

    assert stopping.still_vacant(state_of(CALLER)) == {LOCAL}


def test_owner_is_forgotten_with_its_network():
    assert plan_fence([], ROLES, HostState(), Offer(), plan(container("web.shop")).owners) == Fence()


@pytest.mark.parametrize("seed", range(20))
def test_address_leads_only_to_the_service_of_its_last_owner(seed):
    chance = random.Random(seed)
    running, last_owner, fence = {9: CALLER}, {}, Fence()
    for _ in range(40):
        position = chance.randrange(2, 5)
        if running.pop(position, None) is None:
            name = chance.choice(["web.shop", "api.shop", "db.shop", "web.mine"])
            running[position] = container(name, position)
            last_owner[f"172.18.0.{position}"] = tuple(reversed(name.split(".")))
            assert fence.still_vacant(state_of(*running.values())) == set()

        fence = plan(*running.values(), before=fence)

        for forward in filter(lambda each: each.ports, fence.forwards):
            assert forward.owner.service_address == ADDRESSES[last_owner[forward.address]]
            assert forward.is_vacant == (int(forward.address.rpartition(".")[2]) not in running)
