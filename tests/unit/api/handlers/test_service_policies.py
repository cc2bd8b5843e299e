"""Selection policies and aliases in the service settings, over HTTP."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from discovery.base.command import PutToken, SetService
from discovery.base.credentials import tokens
from discovery.base.model import Service
from harness.api.server import serving

SERVICES = "/api/v1/namespaces/default/services"
WEB, DB = f"{SERVICES}/web", f"{SERVICES}/db"
ROUTING = {
    "prefer": ["host", "region"],
    "prefer_min": 2,
    "use_priority": True,
    "use_weight": True,
    "max_addresses": 2,
    "split": {"V1": 99.93, "v2": 0.07, "v3": 0},
    "aliases": ["db.corp.internal", "*.shop.cluster.local"],
}
EXTERNAL = {"type": "external", "external_name": "db.example.org"}


def routing(response: Any) -> dict[str, Any]:
    return {name: response.json[name] for name in ROUTING}


async def test_settings_are_returned_watched_and_valid_for_a_put(client: Any) -> None:
    async with client.watch("?since=0") as watch:
        created = await client.request("PUT", WEB, ROUTING)
        assert (created.status, routing(created)) == (201, ROUTING)
        while "settings" not in (event := await watch.next()):
            pass
    assert event["settings"].items() >= ROUTING.items()
    again = await client.request("PUT", WEB, (await client.request("GET", WEB)).json)
    assert (again.status, again.json) == (200, created.json)


@pytest.mark.parametrize(
    ("body", "field", "stored"),
    [
        ({"prefer": "Zone"}, "prefer", ["zone"]),
        ({"aliases": "DB.Corp.Internal."}, "aliases", ["db.corp.internal"]),
        ({"aliases": "corp.internal"}, "aliases", ["corp.internal"]),
        ({"split": {"v1": 100.0, "v2": None}}, "split", {"v1": 100}),
        ({"split": {"a": 33.33, "b": 33.33, "c": 33.34}}, "split", {"a": 33.33, "b": 33.33, "c": 33.34}),
        ({**EXTERNAL, "aliases": "db.corp.internal", "prefer_min": 1}, "aliases", ["db.corp.internal"]),
    ],
)
async def test_other_spellings_are_accepted(client: Any, body: dict[str, Any], field: str, stored: Any) -> None:
    assert (await client.request("PUT", WEB, body)).json[field] == stored


async def test_null_and_defaults_store_no_policy(client: Any, registry: Any) -> None:
    defaults = (await client.request("PUT", WEB, dict.fromkeys(ROUTING))).json
    assert (await client.request("PUT", WEB, defaults)).status == 200
    assert registry.store.service("default", "web").spec == Service("default", "web")


@pytest.mark.parametrize("clearing", [{"max_addresses": 0}, EXTERNAL])
async def test_max_addresses_outlasts_a_client_that_does_not_know_it(client, registry, clearing):
    await client.request("PUT", WEB, {"max_addresses": 1})
    assert (await client.request("PUT", WEB, {"dns_ttl": 1})).json["max_addresses"] == 1

    await client.request("PUT", WEB, clearing | {"dns_ttl": None})
    assert registry.store.service("default", "web").spec.policy is None


INVALID = [
    ({"max_addresses": -1}, "max_addresses", "4096"),
    ({**EXTERNAL, "max_addresses": 1}, "max_addresses", "external"),
    ({"prefer": ["zone", "rack"]}, "prefer[1]", "host, zone"),
    ({"prefer": ["zone", "zone"]}, "prefer[1]", "repeat"),
    ({"prefer": ["region", "host"]}, "prefer[1]", "before region"),
    ({"prefer": ["zone", 1]}, "prefer[1]", ""),
    ({"prefer": "host,zone"}, "prefer", "ambiguous"),
    ({"prefer_min": 2}, "prefer_min", "without prefer"),
    ({"prefer": "zone", "prefer_min": 0}, "prefer_min", "1.."),
    ({"prefer": "zone", "prefer_min": 1.5}, "prefer_min", "whole number"),
    ({"use_priority": "yes"}, "use_priority", "true or false"),
    ({"use_weight": 1}, "use_weight", "true or false"),
    ({"split": {"v1": 90, "v2": 9.99}}, "split", "not 99.99"),
    ({"split": {"v1": 0}}, "split", "not 0"),
    ({"split": {"v1": 100, "v2": -10}}, "split.v2", "0..100"),
    ({"split": {"v1": 90, "v2": "10"}}, "split.v2", "number"),
    ({"split": {"v1": 99, "v2": True}}, "split.v2", "number"),
    ({"split": {"v1": 10**400}}, "split.v1", "number"),
    ({"split": {"v1": 90, "v2": 9.999, "v3": 0.001}}, "split.v2", "two decimals"),
    ({"split": {"": 100}}, "split", "tags of 1.."),
    ({"split": {"t" * 256: 100}}, "split", "tags of 1.."),
    ({"split": {f"v{number}": 5 for number in range(20)}}, "split", "at most 16"),
    ({"split": ["v1=100"]}, "split", "object"),
    ({**EXTERNAL, "use_weight": True}, "use_weight", "external"),
    ({**EXTERNAL, "split": {"v1": 100}}, "split", "external"),
    ({"aliases": ["a.corp.internal", "A.corp.internal."]}, "aliases[1]", "repeat"),
    ({"aliases": [f"n{number}.corp.internal" for number in range(65)]}, "aliases", "at most 64"),
    *(
        ({"aliases": ["ok.corp.internal", alias]}, "aliases[1]", reason)
        for alias, reason in [
            ("", "DNS name"),
            ("a..corp.internal", "DNS name"),
            ("_http.corp.internal", "DNS name"),
            ("\u212a.corp.internal", "DNS name"),
            ("a.corp.internal\n", "DNS name"),
            (f"{'a' * 64}.corp.internal", "DNS name"),
            (f"{'a' * 60}." * 4 + "corp.internal", "at most 253"),
            ("a." * 15 + "corp.internal", "16 labels"),
            ("10.0.0.1", "not an address"),
            ("*", "first label"),
            ("a*.corp.internal", "first label"),
            ("a.*.corp.internal", "first label"),
            ("db.example.org", "--dns-extra-zone"),
            ("*.cluster.local", "search list"),
            ("*.local.cluster.local", "search list"),
            ("*.cluster.local.cluster.local", "search list"),
            ("web.default.svc.cluster.local.cluster.local", "search list"),
            ("web.default.svc.cluster.local", "svc.cluster.local"),
            ("absent.default.svc.cluster.local", "svc.cluster.local"),
            ("*.default.svc.cluster.local", "svc.cluster.local"),
            ("dns-version.cluster.local", "generates"),
            ("web.service.consul", "Consul zone"),
        ]
    ),
]


async def test_invalid_setting_is_named_and_changes_nothing(client: Any, registry: Any) -> None:
    await client.request("PUT", WEB, ROUTING)
    before = registry.store.digest()
    for body, field, reason in INVALID:
        response = await client.request("PUT", WEB, body)
        assert (response.status, response.errors[0][0]) == (400, field), body
        assert reason in response.errors[0][1], body
    assert registry.store.digest() == before


@pytest.mark.parametrize(
    ("alias", "reason"),
    [
        ("db.corp.internal", "service default/db"),
        ("*.shop.cluster.local", "service default/db"),
        ("db.default.svc.cluster.local", "service default/db"),
        ("*.db.default.svc.cluster.local", "service default/db"),
        ("printer.corp.internal", "static record"),
    ],
)
async def test_alias_that_is_taken_is_a_conflict(client: Any, alias: str, reason: str) -> None:
    await client.request("PUT", DB, ROUTING)
    response = await client.request("PUT", WEB, {"aliases": ["cart.shop.cluster.local", alias]})
    assert (response.status, response.errors[0][0]) == (409, "aliases[1]")
    assert reason in response.json["detail"]
    assert (await client.request("GET", WEB)).status == 404
    assert (await client.request("PUT", WEB, {"aliases": ["cart.shop.cluster.local"]})).status == 201


async def test_external_name_must_not_lead_back_through_an_alias(client: Any) -> None:
    own = {"type": "external", "external_name": "a.corp.internal", "aliases": "a.corp.internal"}
    assert (await client.request("PUT", WEB, own)).errors[0][0] == "external_name"
    assert (await client.request("PUT", DB, own | {"aliases": "b.corp.internal"})).status == 201
    loop = await client.request("PUT", WEB, own | {"external_name": "b.corp.internal"})
    assert loop.errors[0][0] == "external_name"
    assert (
        await client.request("PUT", DB, EXTERNAL | {"external_name": "b.corp.internal", "aliases": []})
    ).status == 200


async def test_one_of_concurrent_writes_gets_the_alias(client: Any) -> None:
    writes = (client.request("PUT", f"{SERVICES}/s{number}", {"aliases": "a.corp.internal"}) for number in range(5))
    assert sorted(response.status for response in await asyncio.gather(*writes)) == [201, 409, 409, 409, 409]


async def test_alias_outside_the_zones_of_this_node_can_be_kept(client: Any, registry: Any) -> None:
    aliases = ("db.elsewhere.example", "printer.corp.internal")
    await registry.write(SetService(Service("default", "web", aliases=aliases)))
    response = await client.request("PUT", WEB, (await client.request("GET", WEB)).json | {"dns_ttl": 1})
    assert (response.status, response.json["aliases"]) == (200, list(aliases))


class Team:
    """A client whose token operates ``default/web`` and may add aliases below ``team.corp.internal``."""

    def __init__(self, client: Any, token: str) -> None:
        self._client, self._headers = client, {"Authorization": f"Bearer {token}"}

    async def put(self, *aliases: str, path: str = WEB) -> Any:
        return await self._client.request("PUT", path, {"aliases": aliases}, self._headers)


@pytest.fixture
async def team(registry: Any) -> AsyncIterator[Team]:
    text, token = tokens.generate("team", ("operate:default/web", "operate:alias:*.team.corp.internal"))
    await registry.write(PutToken(token))
    async with serving(registry, "none") as client:
        yield Team(client, text)


async def set_aliases(registry: Any, service: str, *aliases: str) -> None:
    await registry.write(SetService(Service("default", service, aliases=aliases)))


async def test_adding_an_alias_needs_permission_on_it_and_on_the_service(team: Team) -> None:
    denied = await team.put("a.team.corp.internal", "db.corp.internal")
    assert (denied.status, "operate:alias:db.corp.internal" in denied.json["detail"]) == (403, True)
    assert (await team.put("a.team.corp.internal", path=DB)).status == 403
    assert (await team.put("a.team.corp.internal")).status == 201


async def test_alias_of_an_operator_can_be_kept_and_removed_but_not_added_again(team: Team, registry: Any) -> None:
    await set_aliases(registry, "web", "db.corp.internal")
    revision = (await team.put("db.corp.internal", "a.team.corp.internal")).json["revision"]
    assert (await team.put()).status == 200
    assert (await team.put("db.corp.internal")).status == 403
    assert (await team.put("db.corp.internal", path=f"{WEB}?if_revision={revision}")).status == 412


async def test_alias_that_is_removed_during_a_write_does_not_return(team: Team, registry: Any) -> None:
    await set_aliases(registry, "web", "db.corp.internal")
    write = registry.write

    async def write_after_removal(command: Any, **options: Any) -> Any:
        await write(SetService(Service("default", "web")))
        return await write(command, **options)

    registry.write = write_after_removal
    assert (await team.put("db.corp.internal")).status == 409
    assert registry.store.aliases.owner("db.corp.internal") is None


async def test_alias_that_this_node_has_not_seen_yet_can_be_kept(team: Team, registry: Any) -> None:
    registry.barrier = lambda: set_aliases(registry, "web", "db.corp.internal")
    assert (await team.put("db.corp.internal")).status == 200


async def test_conflict_hides_a_service_that_the_client_may_not_read(team: Team, registry: Any) -> None:
    await set_aliases(registry, "secret", "a.team.corp.internal")
    response = await team.put("a.team.corp.internal")
    assert (response.status, b"secret" in response.body) == (409, False)


async def test_conditional_deletion_keeps_a_policy_written_since(client: Any) -> None:
    revision = (await client.request("PUT", WEB, {})).json["revision"]
    current = (await client.request("PUT", WEB, ROUTING)).json["revision"]
    assert (await client.request("DELETE", f"{WEB}?if_revision={revision}")).status == 412
    assert routing(await client.request("GET", WEB)) == ROUTING
    assert (await client.request("DELETE", f"{WEB}?if_revision={current}")).status == 204
    assert (await client.request("GET", WEB)).status == 404
