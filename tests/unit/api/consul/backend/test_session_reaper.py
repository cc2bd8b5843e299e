"""What the leader's warden does for sessions; and their locks against a model, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Set
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery import errors
from discovery.api.consul.backend.check_reaper import CheckReaper
from discovery.api.consul.backend.session_invalidation import BATCH_SIZE, SessionInvalidator
from discovery.api.consul.backend.txn_executor import TxnExecutor
from discovery.api.consul.backend.txn_plan import Op, Verb
from discovery.api.consul.protocol import kv_entry, names
from discovery.api.consul.protocol.records import SessionRecord
from discovery.api.consul.protocol.records import encode as stored
from discovery.command import Batch, Delete, Evict, Failure, Grant, Meta, Put, Txn, TxnDone, encode
from discovery.core import feature_levels
from discovery.store import Store


@pytest.fixture
def warden(registry: Any) -> CheckReaper:
    registry.lead = SimpleNamespace(ready=True, term=1)
    return CheckReaper(registry)


async def create(client: Any, **fields: Any) -> str:
    return str((await client.ask("PUT", "/v1/session/create", fields)).json["ID"])


async def put(client: Any, key: str, query: str) -> Any:
    return (await client.ask("PUT", f"/v1/kv/{key}?{query}", b"v")).json


async def sessions(client: Any) -> list[str]:
    return [one["ID"] for one in (await client.ask("GET", "/v1/session/list")).json]


def expire(registry: Any, ttl_ms: int) -> None:
    """Let the leases of that TTL end."""
    ended = tuple((one.id, one.version, None) for one in registry.store.leases() if one.ttl_ms == ttl_ms)
    registry._apply(encode(Evict(1, ended)))


async def test_the_locks_of_a_dead_holder_are_free_after_the_delay(
    client: Any, registry: Any, warden: CheckReaper
) -> None:
    dead, living = await create(client, TTL="10s", LockDelay="3s"), await create(client)
    await put(client, "lead", f"acquire={dead}")
    index = (await client.ask("GET", "/v1/kv/lead")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.ask("GET", f"/v1/kv/lead?index={index}&wait=60s"))
    expire(registry, 20_000)
    assert await warden._process_due()
    assert "Session" not in (await waiting).json[0]
    assert await put(client, "lead", f"acquire={living}") is False
    expire(registry, 3_000)
    assert await put(client, "lead", f"acquire={living}") is True
    assert registry.store.keys(names.locks_prefix(dead)) == []


async def test_one_who_begins_to_lead_lets_go_of_what_was_left_behind(client: Any, registry: Any) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s", Behavior="delete")
    await put(client, "a", f"acquire={dead}")
    expire(registry, 20_000)
    registry.lead = SimpleNamespace(ready=True, term=1)
    warden = CheckReaper(registry)
    await warden._start_term(1)
    assert await warden._process_due()
    assert (await client.ask("GET", "/v1/kv/a")).status == 404


async def test_who_held_more_than_a_portion_is_let_go_of_in_several(
    client: Any, registry: Any, warden: CheckReaper
) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s", Behavior="delete")
    for number in range(BATCH_SIZE + 5):
        await put(client, f"k{number}", f"acquire={dead}")
    expire(registry, 20_000)
    for _ in range(2):
        assert warden._sessions.due
        assert await warden._process_due()
    assert (registry.store.keys("consul/"), list(warden._sessions.due)) == ([], [])


async def test_a_session_ends_with_its_check_and_with_its_node(client: Any, registry: Any, warden: CheckReaper) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", "Check": {"TTL": "10s", "Status": "passing"}}
    await client.ask("PUT", "/v1/agent/service/register", body)
    await client.ask("PUT", "/v1/catalog/register", {"Node": "router", "Address": "10.0.0.9"})
    checked = await create(client, ServiceChecks=[{"ID": "service:web"}])
    there, other = await create(client, Node="router"), await create(client)
    assert await warden._process_due()
    assert sorted(await sessions(client)) == sorted([checked, there, other])
    await client.ask("PUT", "/v1/agent/check/fail/service:web")
    assert await warden._process_due()
    assert sorted(await sessions(client)) == sorted([there, other])
    await client.ask("PUT", "/v1/catalog/deregister", {"Node": "router"})
    assert await warden._process_due()
    assert await sessions(client) == [other]


async def test_a_session_at_a_node_of_ours_ends_when_that_is_away(
    client: Any, registry: Any, warden: CheckReaper
) -> None:
    id = await create(client, Node="n1")
    assert await warden._process_due()
    assert await sessions(client) == [id]
    status = registry.status()
    status.members[0].alive = False
    registry.status = lambda: status
    assert await warden._process_due()
    assert await sessions(client) == []


async def test_what_could_not_be_written_is_done_later(client: Any, registry: Any, warden: CheckReaper) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s")
    await put(client, "a", f"acquire={dead}")
    expire(registry, 20_000)
    registry.failure = errors.Unavailable("no quorum")
    assert not await warden._process_due()
    registry.failure = None
    assert await warden._process_due()
    assert registry.store.keys(names.LOCKS) == []


@pytest.mark.parametrize("value", [b"{", b'{"key":"a/../b","session":"s"}', b'{"key":"consul/node/a","session":"s"}'])
async def test_a_mark_that_no_lock_left_does_no_harm(client: Any, registry: Any, value: bytes) -> None:
    await registry.write(Put("consul/node/a", b"theirs"))
    await registry.write(Put("consul/lock/s/x", value))
    await registry.write(Put("consul/session/t", b"{"))
    await registry.write(Put("consul/lock/t/x", value))
    registry.lead = SimpleNamespace(ready=True, term=1)
    warden = CheckReaper(registry)
    await warden._start_term(1)
    assert await warden._process_due()
    assert [key for key, _ in registry.store.keys("consul/")] == [
        "consul/lock/t/x",
        "consul/node/a",
        "consul/session/t",
    ]
    assert list(warden._sessions.due) == []


def interrupt(registry: Any, act: Any) -> None:
    """Let ``act`` come in between, just before the next transaction."""
    write, done = registry.write, list[int]()

    async def interrupted(command: Any, **more: Any) -> Any:
        if isinstance(command, Txn) and not done:
            done.append(1)
            await act()
        return await write(command, **more)

    registry.write = interrupted


async def test_a_delay_that_begins_while_the_key_is_being_locked_counts(client: Any, registry: Any, node: Any) -> None:
    """The key is absent before and after: its own revision says nothing."""
    first, second = await create(client), await create(client, Behavior="delete")
    async with node(registry) as elsewhere:

        async def come_and_go() -> None:
            await put(elsewhere, "a", f"acquire={second}")
            await elsewhere.ask("PUT", f"/v1/session/destroy/{second}")

        interrupt(registry, come_and_go)
        assert await put(client, "a", f"acquire={first}") is False


async def test_what_is_written_while_a_key_is_let_go_is_kept(client: Any, registry: Any, warden: CheckReaper) -> None:
    dead = await create(client, TTL="10s", LockDelay="0s")
    await put(client, "a", f"acquire={dead}")
    expire(registry, 20_000)
    interrupt(registry, lambda: client.ask("PUT", "/v1/kv/a", b"new"))
    for _ in range(2):
        assert await warden._process_due()
    assert (await client.ask("GET", "/v1/kv/a?raw")).body == b"new"
    assert registry.store.keys(names.LOCKS) == []


async def test_nobody_lets_go_of_what_a_living_session_holds(client: Any, registry: Any) -> None:
    id = await create(client)
    await put(client, "a", f"acquire={id}")
    assert not await SessionInvalidator(
        lambda: registry.store, registry.write, lambda: feature_levels.LEVEL
    ).release_locks(id)
    assert (await client.ask("GET", "/v1/kv/a")).json[0]["Session"] == id


# The model

IDS = [f"s{number}" for number in range(3)]
KEYS = ["a", "b"]


class World:
    """A registry in virtual time whose commands come in between each other as chance has it."""

    def __init__(self, seed: int) -> None:
        self.store = Store()
        self.now_ms = 0
        self.index = 0
        self.deadlines: dict[int, int] = {}
        self.leases = iter(range(1, 10**6))
        self.chance = random.Random(seed)
        self.delay_ms = self.chance.choice([500, 501, DELAY_MS])
        self.free_at: dict[str, int] = {}
        self.keeper = TxnExecutor(lambda: self.store, self.write_for_client, self.pause, self.remaining)
        self.ending = SessionInvalidator(lambda: self.store, self.write, lambda: feature_levels.ATOMIC - seed % 2)

    async def remaining(self, ids: Any) -> dict[int, int | None]:
        await self.pause()
        return {id: self.deadlines[id] - self.now_ms if id in self.deadlines else None for id in ids}

    async def pause(self) -> None:
        for _ in range(self.chance.randrange(4)):
            await asyncio.sleep(0)

    async def write_for_client(self, command: Any) -> Any:
        """A client that deletes a key which is held frees it at once."""
        gone = {op.key for op in command.then if isinstance(op, Delete)}
        return await self.write(command, gone)

    async def write(self, command: Any, gone: Set[str] = frozenset()) -> Any:
        await self.pause()
        held = [key for key in KEYS if names.kv_key(key) in gone and holder(self.store, key)]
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
        alive = {id for id in IDS if self.store.key(names.SESSIONS + id)}
        result = self.store.apply(encode(command), Meta(self.index, 1, self.now_ms)).result
        for key in KEYS:
            self.judge(key, held[key], alive)
        for grant in command.grants if isinstance(command, Batch) else [command]:
            if isinstance(grant, Grant):
                self.deadlines[grant.id] = self.now_ms + grant.ttl_ms
        return result

    def judge(self, key: str, before: str, alive: set[str]) -> None:
        """Whoever comes to hold a key lives, takes it from nobody, and not within the lock-delay."""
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
                    self.dies([key for key in lease.keys if key.startswith(names.SESSIONS)])
                    self.apply(Evict(1, ((id, lease.version, None),)))

    def dies(self, keys: list[str]) -> None:
        """From now on nobody may lock what they held for the delay."""
        for key in keys:
            for name in KEYS:
                if holder(self.store, name) == key.removeprefix(names.SESSIONS):
                    self.free_at[name] = self.now_ms + self.delay_ms


DELAY_MS = 2_000
TTL_MS = 5_000


def holder(store: Store, key: str) -> str:
    record = store.key(names.kv_key(key))
    return "" if record is None else kv_entry.read(record).session


async def open_session(world: World, id: str, behavior: Any) -> None:
    lease = next(world.leases)
    await world.write(Grant(lease, TTL_MS))
    record = SessionRecord(id, "discovery", lock_delay_ms=world.delay_ms, behavior=behavior)
    with contextlib.suppress(errors.ClientError):  # the lease was over before it was used
        await world.write(Txn((), (Put(names.SESSIONS + id, stored(record), lease),), ()))


async def step(world: World, act: tuple[str, int, int]) -> None:
    kind, who, what = act
    id, key = IDS[who % len(IDS)], KEYS[what % len(KEYS)]
    if kind == "open" and world.store.key(names.SESSIONS + id) is None and not world.store.keys(names.locks_prefix(id)):
        await open_session(world, id, ("release", "delete")[what % 2])
    elif kind == "destroy":
        if world.store.key(names.SESSIONS + id) is not None:
            await world.ending.end(id)
        await world.ending.release_locks(id)
    elif kind == "clean":
        with contextlib.suppress(errors.ClientError):
            await world.ending.release_locks(id)
    elif kind in ("lock", "unlock", "set", "delete"):
        await world.keeper.execute([Op(cast(Verb, kind), key, b"%d" % who, session=id)])
    elif kind == "wait":
        world.advance(500 * (who + 1))


ACTS = ("open", "lock", "lock", "lock", "unlock", "set", "delete", "wait", "clean", "destroy")


@settings(max_examples=120, deadline=None)
@given(
    st.integers(0, 2**32),
    st.lists(st.lists(st.tuples(st.sampled_from(ACTS), st.integers(0, 8), st.integers(0, 8)), max_size=6), max_size=14),
)
def test_a_lock_never_has_two_holders_nor_a_dead_one_that_took_it_nor_is_taken_within_the_delay(
    seed: int, rounds: list[list[tuple[str, int, int]]]
) -> None:
    async def story() -> None:
        world = World(seed)
        await asyncio.gather(*(open_session(world, id, "release") for id in IDS))
        for acts in rounds:
            await asyncio.gather(*(step(world, act) for act in acts))
        await settle(world)

    asyncio.run(story())


async def settle(world: World) -> None:
    """In the end, when all are dead and cleaned up after, every key can be locked."""
    world.advance(10 * TTL_MS)
    for id in IDS:
        while not await world.ending.release_locks(id):
            world.advance(0)
    world.advance(10 * DELAY_MS)
    await open_session(world, IDS[0], "release")
    for key in KEYS:
        assert not (await world.keeper.execute([Op("lock", key, session=IDS[0])])).errors
        assert holder(world.store, key) == IDS[0]
    assert world.store.keys(names.DELAYS) == []


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32), st.integers(2, 8))
def test_of_those_who_count_by_cas_nobody_is_lost(seed: int, many: int) -> None:
    async def count(world: World) -> None:
        while True:
            record = world.store.key("consul/kv/n")
            value = int(record.value.rpartition(b"\n")[2]) if record else 0
            op = Op("cas", "n", b"%d" % (value + 1), index=record.mod_revision if record else 0)
            if not (await world.keeper.execute([op])).errors:
                return

    async def story() -> None:
        world = World(seed)
        await asyncio.gather(*(count(world) for _ in range(many)))
        record = world.store.key("consul/kv/n")
        assert record is not None
        assert record.value.rpartition(b"\n")[2] == b"%d" % many

    asyncio.run(story())
