"""Selection of a new cluster's initial state, and verification of a backup file."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.access.host_tokens import TOMBSTONES
from discovery.base.command import Failure, Grant, Meta, Put, Register, encode
from discovery.base.errors import ConfigError, NotApplied
from discovery.base.feature_levels import LEVEL
from discovery.base.model import Instance
from discovery.base.reserved_keys.agents import SETTINGS_KEY, liveness_key
from discovery.base.reserved_keys.core_keys import NODES
from discovery.cluster.registry.agent_contacts import Lag
from discovery.cluster.store import Store
from discovery.cluster.store.apply.restore import STEP
from discovery.cluster.store.snapshot import backup
from discovery.daemon.node.bootstrap import AwaitedLeases, Bootstrap, NoBackup, Offer, choose_source, verify
from harness.waiting import until

OFFERS = st.sampled_from([Offer(), Offer(True), Offer(True, "a"), Offer(True, "b")])


@given(st.dictionaries(st.sampled_from(["n1", "n2", "n3"]), OFFERS))
def test_cluster_starts_empty_only_if_no_member_has_a_backup(offers):
    backups = {offer.backup for offer in offers.values() if offer.pending}
    if not backups:
        assert choose_source(offers) is None
    elif backups in ({"a"}, {"b"}):
        assert offers[choose_source(offers)].pending
        assert choose_source(offers) == choose_source(dict(reversed(offers.items())))
    else:
        with pytest.raises(NotApplied):
            choose_source(offers)


AWAITS = Offer(pending=True, awaits=True)
ORDERED_EMPTY = Offer(pending=True, awaits=True, may_start_empty=True)


def test_one_member_that_awaits_a_backup_prevents_an_empty_start():
    with pytest.raises(NoBackup):
        choose_source({"n1": Offer(), "n2": AWAITS, "n3": Offer()})


def test_order_on_one_member_allows_an_empty_start():
    assert choose_source({"n1": AWAITS, "n2": ORDERED_EMPTY, "n3": AWAITS}) is None


@pytest.mark.parametrize("other", [AWAITS, ORDERED_EMPTY])
def test_backup_on_one_member_ends_the_wait(other):
    assert choose_source({"n1": other, "n2": Offer(True, "a"), "n3": AWAITS}) == "n2"


@pytest.mark.parametrize(("name", "message"), [("missing", "No such file"), (".", "not a regular file")])
def test_unreadable_backup_is_refused(tmp_path, name, message):
    with pytest.raises(ConfigError, match=message):
        verify(tmp_path / name)


def test_inconsistent_backup_is_refused_despite_a_valid_checksum(tmp_path):
    store, file = Store(), tmp_path / "backup"
    store.apply(encode(Put("k", b"v")), Meta(1, 1, 1))
    header = backup.header(store.snapshot(), version="1", node="n1", zone="z", time_ms=1)
    file.write_bytes(b"".join(backup.write(store.snapshot(), msgspec.structs.replace(header, revision=0))))
    with pytest.raises(ConfigError, match="contradicts itself"):
        verify(file)


async def test_members_that_predate_the_bootstrap_request_do_not_block_it(start_members, leader, tmp_path):
    registry = leader(await start_members(3)).registry
    await until(lambda: all(member.alive for member in registry.status().members))
    Bootstrap(registry, registry.consensus(), tmp_path, "")
    await registry.before_founding()


async def test_existing_history_does_not_get_new_settings(start_members, tmp_path):
    [node] = await start_members(1)
    Bootstrap(node.registry, node.raft, tmp_path, "")
    await node.registry.before_founding()
    assert node.registry.store.key(SETTINGS_KEY) is None


def rebuilt_store():
    """Return a store with the leases of a node (1), an edge (2), five instances (3 to 7) and nothing (8)."""
    commands = [Put(f"{TOMBSTONES}operator-removed", b"1")]
    for lease, role in enumerate(["node", "edge"], 1):
        commands += [Grant(lease, 9000), Put(liveness_key(role), b"", lease)]
        commands.append(Put(NODES + role, msgspec.json.encode({"role": role})))
    for lease, host in enumerate(["node", "removed", "edge", "unknown", ""], 3):
        instance = Instance("default", "web", f"i{lease}", ("10.0.0.1",), host=host)
        commands.append(Register(instance, False, 9000, True, 0, 0, lease))
    store = Store()
    for index, command in enumerate([*commands, Grant(8, 9000)], 1):
        result = store.apply(encode(command), Meta(index, 1, 1, level=LEVEL)).result
        assert not isinstance(result, Failure), result
    return store


def test_leases_of_nodes_and_their_hosts_are_not_awaited():
    awaited = AwaitedLeases(rebuilt_store())

    assert {lease for lease in range(1, 9) if awaited.includes(lease, 100.0)} == {2, 5, 6, 7, 8}


def test_lease_on_an_edge_waits_for_one_ttl_after_the_edge_has_loaded_the_new_state():
    awaited = AwaitedLeases(rebuilt_store())

    awaited.note_lags({"edge": Lag(revisions=1)}, 100.0)
    awaited.note_lags({"edge": Lag(revisions=0)}, 105.0)

    assert awaited.includes(5, 108.9)
    assert not awaited.includes(5, 109.0)
    assert awaited.includes(7, 109.0), "a remote client may still be unable to connect"


@pytest.mark.parametrize("revisions", [None, STEP - 10])
def test_lease_waits_while_its_edge_still_has_the_old_state(revisions):
    """Such an edge sends its own heartbeats, but the nodes refuse those that it forwards."""
    awaited = AwaitedLeases(rebuilt_store())

    awaited.note_lags({"edge": Lag(revisions)}, 100.0)

    assert awaited.includes(5, 200.0)
