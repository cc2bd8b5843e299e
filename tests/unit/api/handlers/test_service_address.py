"""The settings for service addresses, and the address of a service, over HTTP."""

import asyncio

import msgspec
import pytest

from discovery.base import feature_levels
from discovery.base.command import Deregister, Put
from discovery.base.errors import PreconditionFailed
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.agents import SETTINGS_KEY
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.cluster.registry import address_release
from harness.waiting import until

WEB = "/api/v1/namespaces/default/services/web"
ADDRESS = "10.210.255.1"
KEY = service_addresses.key("default", "web")
VIRTUAL = {"type": "virtual", "virtual_ips": ["10.96.0.1"]}
EXTERNAL = {"type": "external", "external_name": "db.example.org"}


@pytest.fixture
def level():
    return feature_levels.SERVICE_ADDRESSES


async def choice_after(client, body):
    return (await client.request("PUT", WEB, body)).json["service_address"]


@pytest.mark.parametrize("choice", [True, False])
async def test_choice_outlasts_a_client_that_does_not_know_it(client, choice):
    assert await choice_after(client, {"service_address": choice}) is choice
    assert await choice_after(client, {"dns_ttl": 1}) is choice
    assert await choice_after(client, {"service_address": None, "dns_ttl": 1}) is None


@pytest.mark.parametrize(("choice", "kept"), [(True, None), (False, False)])
async def test_change_of_type_ends_only_an_opt_in(client, choice, kept):
    await client.request("PUT", WEB, {"service_address": choice})

    assert await choice_after(client, VIRTUAL) is kept


@pytest.mark.parametrize(
    ("path", "body", "rule"),
    [
        (WEB, VIRTUAL, "type virtual"),
        (WEB, EXTERNAL, "type external"),
        ("/api/v1/namespaces/system/services/web", {}, "namespace system"),
    ],
)
async def test_service_that_cannot_have_an_address_cannot_opt_in(client, path, body, rule):
    response = await client.request("PUT", path, body | {"service_address": True})

    assert response.status == 400
    assert response.errors[0][0] == "service_address"
    assert rule in response.errors[0][1]


async def test_changes_are_audited(client, registry):
    registry.apply(Put(SETTINGS_KEY, b"{}"))
    await client.request("PUT", "/api/v1/settings", {"service_addresses": True})
    await client.request("PUT", WEB, {"service_address": False})

    audit = str((await client.request("GET", "/api/v1/audit")).json)

    assert "service_addresses false -> true" in audit
    assert "service_address none -> false" in audit


def allocate(registry, **fields):
    return registry.apply(Put(KEY, msgspec.json.encode(AddressRecord(ADDRESS, **fields))))


@pytest.mark.parametrize("obstacle", ["", "ipv6"])
async def test_service_with_only_an_address_is_shown_and_valid_for_a_put(client, registry, obstacle):
    allocate(registry, obstacle=obstacle)

    view = (await client.request("GET", WEB)).json

    assert view["address"] == ADDRESS
    assert view["address_obstacle"] == (obstacle or None)
    assert (await client.request("PUT", WEB, view)).json["address"] == ADDRESS


async def test_allocation_and_release_reach_cached_and_blocking_reads(client, registry):
    await client.request("PUT", WEB, {})
    before = await client.request("GET", WEB)
    blocked = asyncio.create_task(client.request("GET", f"{WEB}?index={before.headers['X-Registry-Index']}&wait=5m"))
    await until(lambda: client.server.app.reads.waiting == 1)

    allocate(registry)
    allocated = await asyncio.wait_for(blocked, 20)
    assert allocated.json["address"] == ADDRESS

    await client.request("DELETE", f"{WEB}/address")
    released = await client.request("GET", WEB, headers={"If-None-Match": allocated.headers["ETag"]})
    assert released.status == 200
    assert released.json["address"] is None


async def test_only_its_own_route_releases_the_address(client, registry):
    await client.request("PUT", WEB, {})
    allocate(registry)

    assert (await client.request("DELETE", WEB)).status == 204
    assert (await client.request("GET", WEB)).json["address"] == ADDRESS

    assert (await client.request("DELETE", f"{WEB}/address")).status == 204
    assert (await client.request("GET", WEB)).status == 404
    released = service_addresses.read(registry.store.key(service_addresses.released_key(ADDRESS)).value)
    assert released.address == ADDRESS
    assert released.unused_s > 0
    assert (await client.request("DELETE", f"{WEB}/address")).status == 204


async def test_address_in_use_is_not_released(client, registry):
    allocate(registry)
    registry.register("a")
    assert (await client.request("DELETE", f"{WEB}/address")).status == 409

    registry.apply(Deregister("default", "web", "a"))
    await client.request("PUT", WEB, {"service_address": True})
    assert (await client.request("DELETE", f"{WEB}/address")).status == 409
    assert registry.store.key(KEY) is not None


async def test_release_of_a_record_that_has_changed_fails(registry):
    revision = allocate(registry).revision
    allocate(registry, obstacle="off")

    with pytest.raises(PreconditionFailed):
        await registry.write(address_release.release(KEY, revision, ADDRESS, 1))
