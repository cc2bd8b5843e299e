"""The settings for service addresses, and the address of a service, over HTTP."""

from __future__ import annotations

import pytest

from discovery import feature_levels
from discovery.command import Put
from discovery.reserved_keys.agents import SETTINGS_KEY

WEB = "/api/v1/namespaces/default/services/web"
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
    assert await choice_after(client, {"service_address": None}) is None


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


async def test_settings_need_their_feature_level(client, registry):
    registry.level = feature_levels.SERVICE_ADDRESSES - 1

    assert (await client.request("PUT", "/api/v1/settings", {"service_addresses": True})).status == 409
    assert (await client.request("PUT", "/api/v1/settings", {"service_addresses": False})).status == 200
    assert (await client.request("PUT", WEB, {"service_address": False})).status == 400
    assert (await client.request("PUT", WEB, {"service_address": None})).status == 201


async def test_changes_are_audited(client, registry):
    registry.apply(Put(SETTINGS_KEY, b"{}"))
    await client.request("PUT", "/api/v1/settings", {"service_addresses": True})
    await client.request("PUT", WEB, {"service_address": False})

    audit = str((await client.request("GET", "/api/v1/audit")).json)

    assert "service_addresses false -> true" in audit
    assert "service_address none -> false" in audit
