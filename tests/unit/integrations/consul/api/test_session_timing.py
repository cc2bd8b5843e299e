"""Session lifetimes and lock delays match Consul's."""

import pytest

from discovery.base import feature_levels, limits
from discovery.base.command import Failure, Grant, Meta, Put, Revoke, Stage
from discovery.base.command import encode as encode_command
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.catalog_records import SessionRecord, encode
from discovery.cluster.store import Store


async def create(client, **fields) -> str:
    return (await client.request("PUT", "/v1/session/create", fields)).json["ID"]


async def acquire(client, session: str) -> bool:
    return (await client.request("PUT", f"/v1/kv/leader?acquire={session}")).json


def lifetime_ms(store, session: str) -> int:
    return store.lease(store.key(catalog_names.SESSIONS + session).lease).ttl_ms


def set_lease_age(registry, age_ms: int) -> None:
    async def remaining(ids):
        return {id: max(0, registry.store.lease(id).ttl_ms - age_ms) for id in ids}

    registry.remaining = remaining


@pytest.fixture
async def old_session(registry) -> str:
    """A session as 0.1.0 stores it."""
    await registry.write(Grant(7, 15_000))
    await registry.write(
        Put(catalog_names.SESSIONS + "old", encode(SessionRecord("old", catalog_names.CLUSTER_NODE, ttl="15s")), 7)
    )
    return "old"


@pytest.mark.parametrize(("ttl", "expected_ms"), [("1s", 2_000), ("15s", 30_000), ("12h", 86_400_000)])
async def test_session_lives_for_twice_its_ttl(client, registry, ttl: str, expected_ms: int) -> None:
    session = await create(client, TTL=ttl)
    assert lifetime_ms(registry.store, session) == expected_ms
    index = registry.index
    assert (await client.request("PUT", f"/v1/session/renew/{session}")).json[0]["TTL"] == ttl
    assert registry.index == index


async def test_longest_session_is_doubled_and_restorable(client, registry) -> None:
    session = await create(client, TTL="24h")
    assert lifetime_ms(registry.store, session) == 48 * 3_600_000
    stage = encode_command(Stage(1, 0, b"".join(registry.store.snapshot().content())))
    assert not isinstance(Store().apply(stage, Meta(1, 1, 0, feature_levels.LEVEL)).result, Failure)


async def test_renewal_extends_an_old_session(client, registry, old_session: str) -> None:
    assert await acquire(client, old_session)
    assert (await client.request("PUT", f"/v1/session/renew/{old_session}")).status == 200
    assert lifetime_ms(registry.store, old_session) == 30_000
    await registry.write(Revoke(7))
    assert (await client.request("GET", "/v1/kv/leader")).json[0]["Session"] == old_session


async def test_old_session_is_renewed_in_a_full_store(client, old_session: str, monkeypatch) -> None:
    monkeypatch.setattr(limits, "LEASES_MAX", 1)
    assert (await client.request("PUT", f"/v1/session/renew/{old_session}")).status == 200


@pytest.mark.parametrize("behavior", ["release", "delete"])
@pytest.mark.parametrize("delay_ms", [1, 250, 1_500])
async def test_lock_delay_ends_to_the_millisecond(client, registry, delay_ms: int, behavior: str) -> None:
    first, second = await create(client, LockDelay=f"{delay_ms}ms", Behavior=behavior), await create(client)
    assert await acquire(client, first)
    await client.request("PUT", f"/v1/session/destroy/{first}")
    registry.remaining_known = False
    assert not await acquire(client, second)
    set_lease_age(registry, delay_ms - 1)
    assert not await acquire(client, second)
    set_lease_age(registry, delay_ms + 1)
    assert await acquire(client, second)


async def test_old_lock_delay_lasts_as_long_as_its_lease(client, registry) -> None:
    await registry.write(Grant(7, 5_000))
    await registry.write(Put(catalog_names.delay_key(catalog_names.kv_key("leader")), b"", 7))
    set_lease_age(registry, 4_999)
    assert not await acquire(client, await create(client))
