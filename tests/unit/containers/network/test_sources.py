"""The source addresses that a host announces, and when a replica uses its own."""

from discovery.base import limits
from discovery.base.traffic.projects import CallerGroup, GroupAddress, PrivateContainer
from discovery.containers.network.model import sources
from discovery.containers.network.model.sources import NOTICE_S, SPREAD_S, Spread
from discovery.containers.network.model.targets import Target

SHOP = CallerGroup("shop", ("shop_default",))
GROUP, REPLICA, LATER = (GroupAddress(f"10.210.1.{number}", SHOP) for number in (2, 3, 4))
PRIVATE = Target((), private=PrivateContainer("db", SHOP))


def test_deployment_changes_no_announced_address():
    running = sources.announced([GROUP], {REPLICA.address: PRIVATE, LATER.address: Target(())}, [], set())

    assert running == (GROUP, REPLICA)
    assert sources.announced([GROUP], {}, running, {REPLICA.address}) == running
    assert sources.announced([GROUP], {}, running, set()) == (GROUP,)


def test_replicas_do_not_displace_a_group():
    targets = {f"10.210.1.{number}": PRIVATE for number in range(3, 256)}

    listed = sources.announced([GROUP], targets, [], set())

    assert len(listed) == limits.OVERLAY_CONTAINERS_MAX
    assert GROUP in listed


def test_address_is_known_a_moment_after_the_registry_has_it():
    spread = Spread([GROUP])

    assert spread.known([GROUP, REPLICA], [], 100) == {GROUP}
    assert spread.known([GROUP, REPLICA], [], 100 + SPREAD_S) == {GROUP, REPLICA}


def test_peer_without_its_daemon_knows_only_the_older_addresses():
    spread = Spread([])
    spread.known([REPLICA], [], 0)
    spread.known([REPLICA, LATER], [], NOTICE_S)

    assert spread.known([REPLICA, LATER], ["n2"], NOTICE_S + 15) == {REPLICA}
    assert spread.known([REPLICA, LATER], ["n2"], 1000) == {REPLICA}
    assert spread.known([REPLICA, LATER], [], 1001) == {REPLICA, LATER}
