"""The cleanup after dead syncs, against the real state machine."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from discovery.base import command, errors
from discovery.base.model import Policy, Service
from discovery.base.reserved_keys import sync_keys
from discovery.cluster.store import Store
from discovery.integrations.syncs.reaper import SyncReaper
from harness.api.registry import MemoryRegistry

VIRTUAL = Service("shop", "web", "virtual", ("10.96.0.1",))
CLAIM = "sync/kubernetes/blue/service/shop/web"


class Leader(MemoryRegistry):
    """A leader with a virtual service that the dead sync ``blue`` has claimed."""

    def __init__(self) -> None:
        super().__init__()
        self.lead = SimpleNamespace(ready=True, term=1)
        self.on_barrier = lambda: None
        self.now = 0.0
        self.reaper = SyncReaper(self, lambda: self.now)
        self.apply(
            command.Put(CLAIM, sync_keys.encode_claim(sync_keys.ManagedSettings("virtual", VIRTUAL.virtual_ips)))
        )
        self.apply(command.SetService(VIRTUAL))

    def apply(self, change: command.Command) -> Any:
        result = super().apply(change)
        assert not isinstance(result, command.Failure), result
        return result

    async def barrier(self) -> None:
        self.on_barrier()

    def sweep(self) -> tuple[Service | None, bool]:
        """Return the settings after a sweep, and whether the claim is left."""
        asyncio.run(self.reaper.sweep())
        record = self.store.service("shop", "web")
        return record and record.spec, self.store.key(CLAIM) is not None


@pytest.fixture
def leader() -> Leader:
    return Leader()


@pytest.mark.parametrize("key", ["replica/1", "lease/3"])
def test_settings_expire_with_the_last_leased_key(leader: Leader, key: str) -> None:
    leader.apply(command.Grant(1, 1000))
    leader.apply(command.Put(f"sync/kubernetes/blue/{key}", b"", 1))
    assert leader.sweep() == (VIRTUAL, True)
    leader.apply(command.Revoke(1))
    assert leader.sweep() == (None, False)


def test_unrelated_keys_do_not_hide_an_owner(leader: Leader) -> None:
    keys = ["", "a", "a/", "a/ü", "a/üü", "blue", "blue-2/replica/1", "blue/service/x", "blue/ü", "blue0/lease/1"]
    for key in keys:
        leader.apply(command.Put(f"sync/kubernetes/{key}", b"{}"))
    assert (leader.sweep(), len(leader.store.keys("sync/"))) == ((None, False), len(keys))


@pytest.mark.parametrize("value", [b"", b"\xff", b"[1]", b'{"type": "\xff"}'])
def test_claim_of_an_earlier_version_never_expires(leader: Leader, value: bytes) -> None:
    leader.apply(command.Put(CLAIM, value))
    assert leader.sweep() == (VIRTUAL, True)


@pytest.mark.parametrize(
    "value",
    [b'{"type": "odd"}', b'{"ports": [{"port": 99999999999999999999, "protocol": "tcp"}]}', b'{"type": "virtual"}'],
)
def test_invalid_claim_of_another_owner_does_not_stop_the_sweep(leader: Leader, value: bytes) -> None:
    leader.apply(command.Put(CLAIM.replace("blue", "green"), value))
    assert leader.sweep()[1] is False


def test_settings_shared_with_an_earlier_version_stay(leader: Leader) -> None:
    leader.apply(command.Put(CLAIM.replace("blue", "green"), b""))
    assert leader.sweep() == (VIRTUAL, False)


def test_settings_that_an_operator_replaced_stay(leader: Leader) -> None:
    edited = msgspec.structs.replace(VIRTUAL, virtual_ips=("10.96.0.1", "10.96.0.2"))
    leader.apply(command.SetService(edited))
    assert leader.sweep() == (edited, False)


@pytest.mark.parametrize(
    "fields",
    [{"dns_ttl": 7}, {"policy": Policy(("zone",))}, {"aliases": ("web.example",)}, {"allow_from": ("shop/*",)}],
)
def test_fields_that_an_operator_added_stay(leader: Leader, fields: dict[str, Any]) -> None:
    leader.apply(command.SetService(msgspec.structs.replace(VIRTUAL, **fields)))
    assert leader.sweep() == (Service("shop", "web", **fields), False)


def test_remaining_claim_that_cannot_be_applied_does_not_keep_dead_settings(leader: Leader) -> None:
    alias = sync_keys.encode_claim(sync_keys.ManagedSettings("external", external_name="a.example.com"))
    leader.apply(command.Put(CLAIM.replace("blue", "green"), alias))
    leader.apply(command.Put("sync/kubernetes/green/replica/1", b""))
    leader.register("own", namespace="shop")
    assert leader.sweep() == (Service("shop", "web"), False)


def test_settings_stay_while_the_brake_holds_instances(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Store, "braked", lambda self, namespace, service: 1)
        assert leader.sweep() == (VIRTUAL, True)
    assert leader.sweep() == (None, False)


def test_state_is_read_again_after_the_barrier(leader: Leader) -> None:
    """A restore replaces the store, here with one in which the sync is alive."""
    restored = Leader()
    restored.apply(command.Put("sync/kubernetes/blue/replica/1", b""))
    leader.on_barrier = lambda: setattr(leader, "store", restored.store)
    assert leader.sweep() == (VIRTUAL, True)


def test_nothing_expires_without_a_confirmed_leader(leader: Leader) -> None:
    barriers = list[bool]()

    def no_quorum() -> None:
        barriers.append(leader.lead.ready)
        raise errors.Unavailable("no quorum")

    leader.on_barrier = no_quorum
    for ready in (False, True, True):  # a follower, then a leader without a quorum
        leader.lead.ready = ready
        asyncio.run(leader.reaper.step())
    assert (barriers, leader.store.service("shop", "web").spec) == ([True, True], VIRTUAL)


def test_policy_written_just_before_the_deletion_stays(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    theirs = Service("shop", "web", policy=Policy(("zone",)))

    async def write(change: command.Command, actor: str) -> Any:
        if isinstance(change, command.DeleteService):
            leader.apply(command.SetService(theirs))
        return await MemoryRegistry.write(leader, change)

    monkeypatch.setattr(leader, "write", write)
    assert leader.sweep() == (theirs, False)


# Sites


def attach(leader: Leader, key: str, lease: int) -> None:
    leader.apply(command.Grant(lease, 10_000))
    leader.apply(command.Put(f"sync/cluster/{key}", b"", lease))


def stale_after(leader: Leader, seconds: int) -> set[str]:
    """Run the reaper once a second, and return the stale sites."""
    for _ in range(seconds):
        assert asyncio.run(leader.reaper.step())
        leader.now += 1
    return set(leader.store.stale_sites)


@pytest.mark.parametrize("key", ["lease/0", "replica/1"])
def test_site_without_a_connected_replica_is_stale_until_its_data_ends(leader: Leader, key: str) -> None:
    for lease, name in enumerate((f"east/{key}", "east/connected/2", "west/lease/0", "west/connected/4"), 1):
        attach(leader, name, lease)
    assert stale_after(leader, 30) == set()
    leader.apply(command.Revoke(2))
    assert stale_after(leader, 6) == {"east"}
    leader.apply(command.Revoke(1))
    assert (stale_after(leader, 30), leader.store.keys("sync/cluster/east/")) == (set(), [])


def test_short_restarts_and_elections_do_not_mark_a_site(leader: Leader) -> None:
    attach(leader, "east/lease/0", 1)
    assert stale_after(leader, 4) == set()
    attach(leader, "east/connected/2", 2)
    assert stale_after(leader, 1) == set()
    leader.apply(command.Revoke(2))
    assert stale_after(leader, 4) == set()
    leader.now, leader.lead.term = leader.now + 60, 2
    assert stale_after(leader, 4) == set()


def test_replica_that_connects_during_the_barrier_prevents_the_mark(leader: Leader) -> None:
    attach(leader, "east/lease/0", 1)
    leader.on_barrier = lambda: attach(leader, "east/connected/2", 2)
    assert stale_after(leader, 10) == set()
