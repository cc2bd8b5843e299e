"""The session reaper, and a model-based test of locks in virtual time."""

import asyncio
import contextlib
import random
from collections.abc import Set
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import errors, feature_levels
from discovery.base.command import Batch, Delete, Evict, Failure, Grant, Meta, Put, Txn, TxnDone, encode
from discovery.base.reserved_keys import catalog_names, kv_entry
from discovery.base.reserved_keys.catalog_records import SessionRecord
from discovery.base.reserved_keys.catalog_records import encode as encode_record
from discovery.cluster.catalog import sessions as session_reaper
from discovery.cluster.catalog.check_reaper import CheckReaper
from discovery.cluster.catalog.sessions import LOCKS_PER_BATCH, SessionInvalidator
from discovery.cluster.store import Store
from discovery.integrations.consul.kv_txn import Op, TxnOutcome, Verb, execute
from harness.api.server import serving
from harness.scale import scaled


@pytest.fixture
def reaper(registry: Any) -> CheckReaper:
    return CheckReaper(registry)


async def create(client: Any, **fields: Any) -> str:
    return str((await client.request("PUT", "/v1/session/create", fields)).json["ID"])


async def put(client: Any, key: str, query: str) -> Any:
    return (await client.request("PUT", f"/v1/kv/{key}?{query}", b"v")).json


async def sessions(client: Any) -> list[str]:
    return [session["ID"] for session in (await client.request("GET", "/v1/session/list")).json]


def expire(registry: Any, ttl_ms: int) -> None:
    """Expire the leases with this TTL."""
    expired = tuple((lease.id, lease.version, None) for lease in registry.store.leases() if lease.ttl_ms == ttl_ms)
    registry.apply(Evict(1, expired))


async def test_locks_of_expired_session_are_free_after_delay(client: Any, registry: Any, reaper: CheckReaper) -> None:
    dead, alive = await create(client, TTL="10s", LockDelay="3s"), await create(client)
    await put(client, "lead", f"acquire={dead}")
    index = (await client.request("GET", "/v1/kv/lead")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.request("GET", f"/v1/kv/lead?index={index}&wait=60s"))
    expire(registry, 20_000)
    assert await reaper.try_work()
    assert "Session" not in (await waiting).json[0]
    assert await put(client, "lead", f"acquire={alive}") is False
    expire(registry, 3_000)
    assert await put(client, "lead", f"acquire={alive}") is True
    assert registry.store.keys(catalog_names.locks_prefix(dead)) == []


async def test_new_leader_releases_leftover_locks(client: Any, registry: Any) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s", Behavior="delete")
    await put(client, "a", f"acquire={dead}")
    expire(registry, 20_000)
    reaper = CheckReaper(registry)
    await reaper.start_term()
    assert await reaper.try_work()
    assert (await client.request("GET", "/v1/kv/a")).status == 404


async def test_many_locks_are_released_in_batches(client: Any, registry: Any, reaper: CheckReaper) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s", Behavior="delete")
    for number in range(LOCKS_PER_BATCH + 5):
        await put(client, f"k{number}", f"acquire={dead}")
    expire(registry, 20_000)
    for _ in range(2):
        assert reaper._sessions.due
        assert await reaper.try_work()
    assert (registry.store.keys("consul/"), list(reaper._sessions.due)) == ([], [])


async def test_session_ends_when_its_check_fails_or_node_is_deregistered(
    client: Any, registry: Any, reaper: CheckReaper
) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", "Check": {"TTL": "10s", "Status": "passing"}}
    await client.request("PUT", "/v1/agent/service/register", body)
    await client.request("PUT", "/v1/catalog/register", {"Node": "router", "Address": "10.0.0.9"})
    with_check = await create(client, ServiceChecks=[{"ID": "service:web"}])
    on_router, other = await create(client, Node="router"), await create(client)
    assert await reaper.try_work()
    assert sorted(await sessions(client)) == sorted([with_check, on_router, other])
    await client.request("PUT", "/v1/agent/check/fail/service:web")
    assert await reaper.try_work()
    assert sorted(await sessions(client)) == sorted([on_router, other])
    await client.request("PUT", "/v1/catalog/deregister", {"Node": "router"})
    assert await reaper.try_work()
    assert await sessions(client) == [other]


async def test_session_outlives_restarts_of_its_member_but_not_its_failure(
    client: Any, registry: Any, reaper: CheckReaper, monkeypatch: pytest.MonkeyPatch
) -> None:
    id = await create(client, Node="n1")
    steps = [(0, False, [id]), (11, False, [id]), (12, True, [id]), (13, False, [id]), (25, False, [])]
    for now, is_alive, expected in steps:
        monkeypatch.setattr(session_reaper, "time", SimpleNamespace(monotonic=lambda now=now: now))
        registry.set_member("n1", alive=is_alive)
        assert await reaper.try_work()
        assert await sessions(client) == expected


async def test_failed_release_is_retried(client: Any, registry: Any, reaper: CheckReaper) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s")
    await put(client, "a", f"acquire={dead}")
    expire(registry, 20_000)
    registry.failure = errors.Unavailable("no quorum")
    assert not await reaper.try_work()
    registry.failure = None
    assert await reaper.try_work()
    assert registry.store.keys(catalog_names.LOCKS) == []


@pytest.mark.parametrize("value", [b"{", b'{"key":"a/../b","session":"s"}', b'{"key":"consul/node/a","session":"s"}'])
async def test_invalid_lock_marker_is_harmless(client: Any, registry: Any, value: bytes) -> None:
    await registry.write(Put("consul/node/a", b"theirs"))
    await registry.write(Put("consul/lock/s/x", value))
    await registry.write(Put("consul/session/t", b"{"))
    await registry.write(Put("consul/lock/t/x", value))
    reaper = CheckReaper(registry)
    await reaper.start_term()
    assert await reaper.try_work()
    assert [key for key, _ in registry.store.keys("consul/")] == [
        "consul/lock/t/x",
        "consul/node/a",
        "consul/session/t",
    ]
    assert list(reaper._sessions.due) == []


def interrupt(registry: Any, action: Any) -> None:
    """Run ``action`` once, just before the next transaction is written."""
    write, done = registry.write, list[int]()

    async def interrupted(command: Any, **options: Any) -> Any:
        if isinstance(command, Txn | Batch) and not done:
            done.append(1)
            await action()
        return await write(command, **options)

    registry.write = interrupted


async def test_lock_delay_that_starts_during_acquire_applies(client: Any, registry: Any) -> None:
    """The key is absent before and after, so its revision alone cannot detect the conflict."""
    first, second = await create(client), await create(client, Behavior="delete")
    async with serving(registry) as other_client:

        async def lock_and_destroy() -> None:
            await put(other_client, "a", f"acquire={second}")
            await other_client.request("PUT", f"/v1/session/destroy/{second}")

        interrupt(registry, lock_and_destroy)
        assert await put(client, "a", f"acquire={first}") is False


async def test_concurrent_write_survives_lock_release(client: Any, registry: Any, reaper: CheckReaper) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s")
    await put(client, "a", f"acquire={dead}")
    expire(registry, 20_000)
    interrupt(registry, lambda: client.request("PUT", "/v1/kv/a", b"new"))
    for _ in range(2):
        assert await reaper.try_work()
    assert (await client.request("GET", "/v1/kv/a?raw")).body == b"new"
    assert registry.store.keys(catalog_names.LOCKS) == []


async def test_locks_of_live_session_are_not_released(client: Any, registry: Any) -> None:
    id = await create(client)
    await put(client, "a", f"acquire={id}")
    assert not await SessionInvalidator(registry, "").release_locks(id)
    assert (await client.request("GET", "/v1/kv/a")).json[0]["Session"] == id


# Model-based tests

IDS = [f"s{number}" for number in range(3)]
KEYS = ["a", "b"]


class World:
    """A store in virtual time whose commands interleave at random."""

    def __init__(self, seed: int) -> None:
        self.store = Store()
        self.now_ms = 0
        self.index = 0
        self.deadlines: dict[int, int] = {}
        self.leases = iter(range(1, 10**6))
        self.random = random.Random(seed)
        self.delay_ms = self.random.choice([500, 501, DELAY_MS])
        self.free_at: dict[str, int] = {}
        self.level = feature_levels.LEVEL
        self.invalidator = SessionInvalidator(self, "")

    async def execute(self, ops: list[Op]) -> TxnOutcome:
        return await execute(ops, lambda: self.store, self.write_for_client, self.pause, self.remaining)

    async def remaining(self, ids: Any) -> dict[int, int | None]:
        await self.pause()
        return {id: self.deadlines[id] - self.now_ms if id in self.deadlines else None for id in ids}

    async def pause(self) -> None:
        for _ in range(self.random.randrange(4)):
            await asyncio.sleep(0)

    async def write_for_client(self, command: Any) -> Any:
        """Write a client's command. Deleting a locked key frees it without a delay."""
        deleted = {op.key for op in getattr(command, "then", ()) if isinstance(op, Delete)}
        return await self.write(command, deleted)

    async def write(self, command: Any, deleted: Set[str] = frozenset(), actor: str = "") -> Any:
        await self.pause()
        held = [key for key in KEYS if catalog_names.kv_key(key) in deleted and holder(self.store, key)]
        result = self.apply(command)
        if isinstance(result, TxnDone) and result.succeeded:
            for key in held:
                self.free_at.pop(key, None)
        if isinstance(result, Failure):
            raise errors.from_code(result.code, result.detail, ())
        await self.pause()
        return result

    def apply(self, command: Any) -> Any:
        self.index += 1
        held = {key: holder(self.store, key) for key in KEYS}
        alive = {id for id in IDS if self.store.key(catalog_names.SESSIONS + id)}
        result = self.store.apply(encode(command), Meta(self.index, 1, self.now_ms)).result
        for key in KEYS:
            self.check_holder(key, held[key], alive)
        for grant in command.grants if isinstance(command, Batch) else [command]:
            if isinstance(grant, Grant):
                self.deadlines[grant.id] = self.now_ms + grant.ttl_ms
        return result

    def check_holder(self, key: str, before: str, alive: set[str]) -> None:
        """Assert that a new holder is alive, that the key was free, and that no lock delay applied."""
        after = holder(self.store, key)
        if after in ("", before):
            return
        assert before == "", f"{key} went from {before} to {after}"
        assert after in alive, f"{after} is dead and got {key}"
        assert self.now_ms >= self.free_at.get(key, 0), f"{after} got {key} within the lock-delay"

    def advance(self, milliseconds: int) -> None:
        self.now_ms += milliseconds
        for id, deadline in list(self.deadlines.items()):
            lease = self.store.lease(id)
            if deadline <= self.now_ms:
                del self.deadlines[id]
                if lease is not None:
                    self.record_delays([key for key in lease.keys if key.startswith(catalog_names.SESSIONS)])
                    self.apply(Evict(1, ((id, lease.version, None),)))

    def record_delays(self, keys: list[str]) -> None:
        """Record the lock delay of every key that these sessions hold."""
        for key in keys:
            for name in KEYS:
                if holder(self.store, name) == key.removeprefix(catalog_names.SESSIONS):
                    self.free_at[name] = self.now_ms + self.delay_ms


DELAY_MS = 2_000
TTL_MS = 5_000


def holder(store: Store, key: str) -> str:
    record = store.key(catalog_names.kv_key(key))
    return "" if record is None else kv_entry.read(record).session


async def open_session(world: World, id: str, behavior: Any) -> None:
    lease = next(world.leases)
    await world.write(Grant(lease, TTL_MS))
    record = SessionRecord(id, "discovery", lock_delay_ms=world.delay_ms, behavior=behavior)
    with contextlib.suppress(errors.ClientError):  # the lease expired before it was used
        await world.write(Txn((), (Put(catalog_names.SESSIONS + id, encode_record(record), lease),), ()))


async def step(world: World, action: tuple[str, int, int]) -> None:
    kind, session_number, key_number = action
    id, key = IDS[session_number % len(IDS)], KEYS[key_number % len(KEYS)]
    if (
        kind == "open"
        and world.store.key(catalog_names.SESSIONS + id) is None
        and not world.store.keys(catalog_names.locks_prefix(id))
    ):
        await open_session(world, id, ("release", "delete")[key_number % 2])
    elif kind == "destroy":
        if world.store.key(catalog_names.SESSIONS + id) is not None:
            await world.invalidator.end(id)
        await world.invalidator.release_locks(id)
    elif kind == "clean":
        with contextlib.suppress(errors.ClientError):
            await world.invalidator.release_locks(id)
    elif kind in ("lock", "unlock", "set", "delete"):
        await world.execute([Op(cast(Verb, kind), key, b"%d" % session_number, session=id)])
    elif kind == "wait":
        world.advance(500 * (session_number + 1))


ACTIONS = ("open", "lock", "lock", "lock", "unlock", "set", "delete", "wait", "clean", "destroy")


@settings(max_examples=scaled(50, 120), deadline=None)
@given(
    st.integers(0, 2**32),
    st.lists(
        st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 8), st.integers(0, 8)), max_size=6), max_size=14
    ),
)
def test_lock_is_exclusive_needs_live_session_and_respects_delay(
    seed: int, rounds: list[list[tuple[str, int, int]]]
) -> None:
    async def scenario() -> None:
        world = World(seed)
        await asyncio.gather(*(open_session(world, id, "release") for id in IDS))
        for actions in rounds:
            await asyncio.gather(*(step(world, action) for action in actions))
        await settle(world)

    asyncio.run(scenario())


async def settle(world: World) -> None:
    """Assert that every key can be locked once all sessions have ended and been cleaned up."""
    world.advance(10 * TTL_MS)
    for id in IDS:
        while not await world.invalidator.release_locks(id):
            world.advance(0)
    world.advance(10 * DELAY_MS)
    await open_session(world, IDS[0], "release")
    for key in KEYS:
        assert not (await world.execute([Op("lock", key, session=IDS[0])])).errors
        assert holder(world.store, key) == IDS[0]
    assert world.store.keys(catalog_names.DELAYS) == []


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32), st.integers(2, 8))
def test_concurrent_cas_increments_are_not_lost(seed: int, clients: int) -> None:
    async def count(world: World) -> None:
        while True:
            record = world.store.key("consul/kv/n")
            value = int(record.value.rpartition(b"\n")[2]) if record else 0
            op = Op("cas", "n", b"%d" % (value + 1), index=record.mod_revision if record else 0)
            if not (await world.execute([op])).errors:
                return

    async def scenario() -> None:
        world = World(seed)
        await asyncio.gather(*(count(world) for _ in range(clients)))
        record = world.store.key("consul/kv/n")
        assert record is not None
        assert record.value.rpartition(b"\n")[2] == b"%d" % clients

    asyncio.run(scenario())
