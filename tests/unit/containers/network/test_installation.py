"""What a round of the container process installs and reports."""

import random
from ipaddress import IPv4Network

import pytest
from msgspec.structs import replace

from discovery.base.model import REPLICATED, Port
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.traffic.container_names import UNKNOWN_PROJECT
from discovery.base.traffic.projects import CallerGroup, GroupAddress
from discovery.base.traffic.roles import Project, Roles
from discovery.containers.model import address
from discovery.containers.model.container import Container, EngineNetwork, Inspected, Network
from discovery.containers.model.desired import Options
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.overlay_files import Backend, BalancedService, Services
from discovery.containers.model.selection import Sources
from discovery.containers.network.model import installation, ledger
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.model.plan import Tunnel
from discovery.containers.network.model.targets import Caller

RANGE, SUBNET, SERVICE_ADDRESS, NOW_S = "10.210.0.0/16", "172.18.0.0/16", "10.210.200.1", 1000.0
OWN = OverlayHost("n1", "10.0.0.1", "10.210.1.0/24", has_private_projects=True)
PEER = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24", has_private_projects=True)
BRIDGE = Link("br0", "bridge", subnets={"172.18.0.1": IPv4Network(SUBNET)})
STATE = HostState((BRIDGE, Link("veth0", "veth", master="br0")))
OPTIONS = Options("n1", address.Options(host="n1"), sources=Sources(compose=True, private_projects=True))
ROLES = HostRoles(
    Roles(
        is_enforced=True,
        projects={"shop": Project(), "theirs": Project("n2")},
        active_hosts={"shop/web": REPLICATED, "shop/db": "n2"},
    ),
    "n1",
)
SHOP = CallerGroup("shop", ("back",))


def container(name, number, **labels):
    service, project = name.split(".")
    compose = {"project": project, "service": service, "oneoff": "False", "container-number": str(number)}
    labels = {f"discovery.{key}": value for key, value in labels.items()}
    labels |= {f"com.docker.compose.{key}": value for key, value in compose.items()}
    networks = (Network("back", f"172.18.0.{number}", prefix_length=16),)
    fields = {"status": "running", "pid": 7, "networks": networks, "exposed": (Port(None, 80, "tcp"),)}
    found = Container("docker", name, name, labels=labels, started_at="now", **fields)
    return Inspected(found, {"back": EngineNetwork("bridge", subnets=(SUBNET,))})


WEB, DB, APART = container("web.shop", 2), container("db.shop", 3), container("api.theirs", 4)


def caller(inspected):
    return Caller("br0", inspected.container.networks[0].ipv4)


def balanced(namespace, backend="10.210.2.7", **fields):
    service = BalancedService(namespace, "api", {"80/tcp": (Backend(backend, 1, "a"),)}, **fields)
    return Services(confirmed_s=NOW_S, by_address={SERVICE_ADDRESS: service})


class Rounds:
    """The rounds of one process, with the ledger between the census and the plan."""

    def __init__(self):
        self.cache, self.ledger, self.stopped_s = installation.Cache(), ledger.Ledger(), {}

    def run(self, *containers, roles=ROLES, may_grow=True, **facts):
        by_id = {each.container.id: each for each in containers}
        census = installation.census(by_id, roles, [BRIDGE], OPTIONS, self.cache)
        holders = census.address_holders()
        self.ledger, self.stopped_s = ledger.assign(self.ledger, self.stopped_s, holders, NOW_S, may_grow)
        usual = {"cluster": OverlayHosts(RANGE, (OWN, PEER)), "wanted": Services(), "stopped": set(self.stopped_s)}
        tunnel = Tunnel(RANGE, OWN, (PEER,))
        self.facts = installation.Facts(census, tunnel, STATE, self.ledger, now_s=NOW_S, **usual | facts)
        return installation.plan(self.facts, self.cache)


def test_inactive_copy_has_an_address_that_leads_nowhere():
    planned = Rounds().run(WEB, DB)

    assert planned.entries["db.shop"].role == "inactive"
    assert planned.entries["db.shop"].address.startswith("10.210.1.")
    assert list(planned.kernel.targets) == [planned.entries["web.shop"].address]


def test_project_that_is_apart_gets_no_address_and_does_not_reach_its_namesake():
    planned = Rounds().run(WEB, APART, wanted=balanced("theirs"))

    assert planned.entries["api.theirs"].role == "apart"
    assert planned.entries["api.theirs"].address == ""
    assert planned.situation.callers == {caller(WEB): SHOP, caller(APART): UNKNOWN_PROJECT}
    assert planned.kernel.namesakes == {(caller(APART), SERVICE_ADDRESS), (caller(APART), "10.210.2.7")}


def test_container_without_an_address_has_the_reason():
    planned = Rounds().run(container("web.shop", 2, overlay="false"), DB, may_grow=False)

    assert {id: each.unmapped for id, each in planned.entries.items()} == {
        "web.shop": "label_overlay",
        "db.shop": "full",
    }
    assert planned.kernel.targets == {}


def test_replica_calls_from_its_own_address_once_the_peers_know_it():
    rounds = Rounds()
    first = rounds.run(WEB)
    own = GroupAddress(first.entries["web.shop"].address, SHOP)
    assert own in first.group_addresses
    assert GroupAddress(first.kernel.access.sources[caller(WEB)], SHOP) in set(first.group_addresses) - {own}

    assert rounds.run(WEB, known_sources={own}).kernel.access.sources[caller(WEB)] == own.address


def test_address_of_a_stopped_replica_stays_announced():
    rounds = Rounds()
    before = rounds.run(WEB).group_addresses

    after = rounds.run(announced=before)

    assert after.kernel.targets == {}
    assert after.group_addresses == before


def test_last_resort_is_open_only_to_its_own_project():
    planned = Rounds().run(WEB, APART, wanted=balanced("shop", is_last_resort=True))

    assert planned.kernel.last_resorts == {SERVICE_ADDRESS: {caller(WEB)}}


@pytest.mark.parametrize(("is_internal", "closed"), [(True, ("br0",)), (False, ())])
def test_bridge_of_an_internal_network_is_closed(is_internal, closed):
    networks = [EngineNetwork("bridge", is_internal, subnets=(SUBNET,))]

    assert Rounds().run(networks=networks).kernel.closed_bridges == closed


def test_new_bridge_ports_stay_closed_while_an_address_may_have_moved():
    assert Rounds().run(WEB).state == STATE
    assert Rounds().run(WEB, has_old_addresses=True).state == HostState((BRIDGE,))


@pytest.mark.quick
@pytest.mark.parametrize("seed", range(5))
def test_only_active_containers_get_calls_and_the_cache_changes_no_plan(seed):
    rng = random.Random(seed)
    rounds, announced = Rounds(), ()
    names = ("web.shop", "db.shop", "new.shop", "api.theirs")
    for _ in range(30):
        numbers = rng.sample(range(2, 8), len(names))
        running = [container(*each) for each in zip(names, numbers, strict=True) if rng.random() < 0.7]
        active_hosts = {"shop/web": REPLICATED, "shop/db": rng.choice(["n1", "n2"])}
        roles = replace(ROLES, cluster=replace(ROLES.cluster, active_hosts=active_hosts))
        peer = replace(PEER, group_addresses=(GroupAddress(f"10.210.2.{rng.randint(2, 3)}", SHOP),))
        planned = rounds.run(
            *running,
            roles=roles,
            may_grow=rng.random() < 0.8,
            cluster=OverlayHosts(RANGE, (OWN, peer)),
            wanted=rng.choice([Services(), balanced("theirs"), balanced("shop", is_last_resort=True)]),
            dead_peers=rng.choice([(), (PEER,)]),
            known_sources=rng.choice([(), announced]),
            announced=announced,
        )
        announced = planned.group_addresses

        assert planned.entries.keys() == {each.container.id for each in running}
        addresses = [each.address for each in planned.entries.values() if each.address]
        assert len(addresses) == len(set(addresses))
        active = {each.address for each in planned.entries.values() if each.role == "active"}
        assert planned.kernel.targets.keys() == active - {""}
        assert set(planned.kernel.access.sources.values()) <= {each.address for each in announced}

        cache = installation.Cache()
        census = installation.census(rounds.facts.census.containers, roles, [BRIDGE], OPTIONS, cache)
        assert installation.plan(rounds.facts._replace(census=census), cache) == planned
