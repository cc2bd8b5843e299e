"""Health changes and lock releases use a reserve when a limit or a token's share is full."""

import pytest

from discovery.base import limits
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.catalog.sessions import SessionInvalidator
from harness.api.server import serving

REGISTER = "agent/service/register"
EXTERNAL = {"Node": "host", "Address": "10.0.0.9", "Service": {"Service": "db"}}
CHECK = {"Name": "probe", "ServiceID": "db"}
LIMITS = {
    "leases": "LEASES_MAX",
    "consul_records": "CONSUL_RECORDS_MAX",
    "consul_record_bytes": "CONSUL_RECORDS_BYTES_MAX",
}


@pytest.fixture
async def put(registry):
    """Register some services with one token; return a function that sends a PUT with that token."""
    secret, token = tokens.generate("team", ("operate",))
    await registry.write(PutToken(token))
    async with serving(registry, "none", tokens.generate("operator@n1", ("operate",))[1]) as client:

        async def put(path, body=None, status=200):
            response = await client.request("PUT", f"/v1/{path}", body, {"Authorization": f"Bearer {secret}"})
            assert response.status == status, response.body
            return response

        for number in range(8):
            await put(REGISTER, {"Name": "web", "ID": f"w{number}", "Check": {"TTL": "30s", "Status": "passing"}})
        await put(REGISTER, {"Name": "api", "Check": {"TTL": "30s"}})
        await put("catalog/register", {**EXTERNAL, "Check": CHECK})
        yield put


@pytest.fixture
def fill(registry, monkeypatch):
    """Return a function that sets the limits to a multiple of the usage. At 2, the token's share is full."""

    def fill(factor=2):
        for usage in registry.store.usage(0, registry.status().level):
            if usage.resource in LIMITS:
                monkeypatch.setattr(limits, LIMITS[usage.resource], factor * usage.used)

    return fill


@pytest.mark.parametrize(
    ("path", "body", "service", "ready"),
    [
        ("agent/service/maintenance/w0?enable=true&reason=" + "x" * 4000, None, "web", 7),
        ("agent/check/pass/service:api", None, "api", 1),
        ("catalog/register", {**EXTERNAL, "Check": {**CHECK, "Status": "passing"}}, "db", 1),
    ],
    ids=["maintenance", "pass", "catalog"],
)
async def test_health_change_succeeds_at_a_full_share(registry, put, fill, path, body, service, ready):
    fill()
    await put(path, body)
    assert registry.store.counts("default", service)[1] == ready


async def test_new_data_cannot_use_the_reserve(put, fill):
    fill()
    await put(REGISTER, {"Name": "new"}, 500)
    await put("agent/check/register", {"Name": "new", "TTL": "30s"}, 500)
    await put("catalog/register", {"Node": "new", "Address": "10.0.0.8"}, 500)
    await put("catalog/register", {**EXTERNAL, "Check": {**CHECK, "Status": "passing", "Notes": "more"}}, 500)
    await put("session/create", {}, 500)


@pytest.mark.parametrize("by_leader", [False, True])
async def test_lock_is_released_with_its_delay_when_leases_are_full(registry, put, fill, by_leader):
    session = (await put("session/create", {})).json["ID"]
    await put(f"kv/lock?acquire={session}", b"v")
    if by_leader:
        fill(1)
        invalidator = SessionInvalidator(registry, "")
        await invalidator.end(session)
        await invalidator.release_locks(session)
    else:
        fill()
        await put(f"session/destroy/{session}")
    assert (len(registry.store.keys(catalog_names.LOCKS)), len(registry.store.keys(catalog_names.DELAYS))) == (0, 1)
