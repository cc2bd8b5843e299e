"""Registrations are read as Consul reads them, and unknown fields and mesh features are refused."""

import asyncio
import contextlib
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.consul_wire.request import decode_object
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import parsing
from discovery.cluster.catalog.fields import SERVICE_BODY, ConsulError
from harness.api.server import serving
from harness.waiting import until

REGISTER = "/v1/agent/service/register"


def parse(*, catalog: bool = False, **fields: Any) -> parsing.ServiceRegistration:
    body = msgspec.json.encode({"Service" if catalog else "Name": "web", **fields})
    return parsing.service("n1", decode_object(body, SERVICE_BODY), catalog=catalog)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        (None, ""),
        ("::ffff:10.0.0.7", "10.0.0.7"),
        ("[FD00:0::7]", "fd00::7"),
        ("DB.corp.test.", "db.corp.test"),
        ("project_web_1", "project_web_1"),
    ],
)
def test_address_is_canonical_or_inherited(text: str | None, address: str) -> None:
    registration = parse(Address=text)
    assert (registration.address, registration.record.inherits_address) == (address, not address)


@pytest.mark.parametrize(
    ("weights", "catalog", "expected"),
    [
        (None, False, (1, 1)),
        ({"Passing": 0, "Warning": 0}, False, (1, 1)),
        ({"Passing": 0, "Warning": 0}, True, (1, 1)),
        ({"Passing": 0, "Warning": 3}, True, (1, 1)),
        ({"Passing": 0, "Warning": 3}, False, (0, 3)),
        ({"Passing": 3}, False, (3, 0)),
        ({"Warning": 3}, False, (1, 3)),
    ],
)
def test_weights(weights: Any, catalog: bool, expected: tuple[int, int]) -> None:
    record = parse(Weights=weights, catalog=catalog).record
    assert (record.passing, record.warning) == expected


def test_null_is_an_empty_string() -> None:
    record = parse(Tags=["a", None], Meta={"a": None}).record
    assert (record.tags, record.meta) == (("a", ""), {"a": ""})


@pytest.mark.parametrize("blank", [None, {}, {"TTL": None, "HTTP": "", "Interval": None}, {"TTL": "0s"}])
def test_blank_check_is_no_check(blank: Any) -> None:
    assert parse(Check=blank).checks == ()
    assert [check.id for check in parse(Check=blank, Checks=[{"TTL": "5s"}]).checks] == ["service:web"]


@pytest.mark.parametrize(("ttl", "ttl_ms"), [("25h", 90_000_000), ("+5s", 5000), (2 * 10**9, 2000), ("5μs", 1000)])
def test_ttl(ttl: Any, ttl_ms: int) -> None:
    assert parse(Check={"TTL": ttl}).checks[0].ttl_ms == ttl_ms


def test_fields_of_current_clients_are_accepted() -> None:
    ports = [{"Name": "admin", "Port": 81, "Default": False}, {"Name": "http", "Port": 80, "Default": True}]
    registration = parse(
        Kind="", Proxy={"MeshGateway": {}, "Expose": {}, "Upstreams": None}, Connect={"Native": False}, Namespace="",
        Partition="default", Token="secret", enable_tag_override=True, CreateIndex=0, Ports=ports,
        Locality={"Region": "eu", "Zone": "a"}, TaggedAddresses={"Any_Name": {"address": "wan.test", "port": 1}},
    )  # fmt: skip
    assert registration.port == 80
    assert registration.record.extra == {"Ports": ports, "Locality": {"Region": "eu", "Zone": "a"}}
    assert registration.record.tagged_addresses == {"Any_Name": {"Address": "wan.test", "Port": 1}}


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Chek": None}, 'unknown field "Chek": did you mean "Check"?'),
        ({"Check": {"TTL": "5s", "Intervall": "1s"}}, 'unknown field "Intervall" in Check: did you mean "Interval"?'),
        ({"checks": [{"TTL": "5s"}, {"htp": "x"}]}, 'unknown field "htp" in Checks: did you mean "HTTP"?'),
        ({"Weights": {"Pasing": 1}}, 'in Weights: did you mean "Passing"?'),
        ({"TaggedAddresses": {"lan": {"Adress": "x"}}}, 'in TaggedAddresses: did you mean "Address"?'),
        ({"Proxy": {"zzz": 0}}, 'unknown field "zzz" in Proxy: remove it'),
        ({"Kind": "connect-proxy"}, "Kind is not supported"),
        ({"Connect": {"sidecar_service": {}}}, "Connect is not supported"),
        ({"Connect": {"Native": True}}, "Connect is not supported"),
        ({"Proxy": {"DestinationServiceName": "db"}}, "Proxy is not supported"),
        ({"Address": "10.0.0.7:80"}, "Invalid service address"),
        ({"Address": "::ffff:0.0.0.0"}, "unspecified address"),
        ({"Check": {"Interval": "1s"}}, "Invalid check"),
        ({"Check": {"DeregisterCriticalServiceAfter": "1m"}}, "Invalid check"),
        ({"Check": {"HTTP": "http://127.0.0.1:1/"}}, "Interval"),
    ],
)
def test_invalid_registration_is_rejected_with_reason(fields: dict[str, Any], text: str) -> None:
    with pytest.raises(ConsulError) as raised:
        parse(**fields)
    assert (raised.value.status, text in raised.value.text) == (400, True), raised.value.text


def test_node_needs_address_unless_update_is_skipped() -> None:
    assert parsing.node({"node": "db", "skipnodeupdate": True, "datacenter": "eu"}, "eu").address == ""
    with pytest.raises(ConsulError, match="Must provide node and address"):
        parsing.node({"node": "db"})


_NAMES = st.sampled_from(
    "ID Tags Meta Port Ports Address Weights Passing Check Checks TTL HTTP Interval Header Kind Connect Proxy "  # noqa: SIM905
    "TaggedAddresses Locality Zone Name Definition Status Args".split()
)
_VALUES: Any = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 2**63) | st.floats(-1, 1e30) | st.sampled_from(["", "1s", "a b"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(_NAMES, inner, max_size=3),
    max_leaves=6,
)


@given(st.dictionaries(_NAMES, _VALUES, max_size=2), st.booleans())
def test_arbitrary_body_is_parsed_or_rejected(fields: dict[str, Any], catalog: bool) -> None:
    with contextlib.suppress(ConsulError):
        assert parse(catalog=catalog, **fields).record.name


LARGE = [{"Tags": [str(number) for number in range(100)]}, {"Tags": ["t" * 3000, ""]}, {"Check": {"TTL": "100h"}}]


@pytest.mark.parametrize("fields", LARGE, ids=["many tags", "long and empty tags", "long TTL"])
async def test_large_registration_is_accepted(client: Any, fields: dict[str, Any]) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", **fields}
    assert (await client.request("PUT", REGISTER, body)).status == 200
    assert (await client.request("GET", "/v1/agent/service/web")).json["Tags"] == fields.get("Tags", [])
    assert (await client.request("PUT", "/v1/agent/check/pass/service:web")).status == (
        200 if "Check" in fields else 404
    )


@pytest.mark.parametrize(("id", "path"), [("pg/one", "pg/one"), ("pg/one", "pg%2Fone"), ("a/" * 256, "a/" * 256)])
async def test_id_is_the_rest_of_the_path(client: Any, agent_scope: None, id: str, path: str) -> None:
    body = {"Name": "n" * 512, "ID": id, "Address": "10.0.0.7", "Check": {"TTL": "1m"}}
    assert (await client.request("PUT", REGISTER, body)).status == 200
    for method, route in (
        ("PUT", f"check/pass/service:{path}"),
        ("GET", f"service/{path}"),
        ("GET", f"health/service/id/{path}"),
        ("PUT", f"service/maintenance/{path}?enable=true"),
        ("PUT", f"service/deregister/{path}"),
    ):
        assert (await client.request(method, f"/v1/agent/{route}")).status == 200, route
    assert (await client.request("GET", "/v1/agent/services")).json == {}


async def test_watchers_on_different_agents_do_not_share_a_response(client: Any, agent_scope: None) -> None:
    hosts = [await client.add_edge(f"h{number}", f"10.0.0.{number}") for number in (4, 5)]
    for port, host in enumerate(hosts, 1):
        await host.request("PUT", REGISTER, {"Name": "web", "Port": port})
    index = (await client.request("GET", "/v1/agent/services")).headers["X-Consul-Index"]
    async with asyncio.timeout(30):
        waiting = asyncio.gather(*(host.request("GET", f"/v1/agent/services?index={index}") for host in hosts))
        await until(lambda: client.server.app.long_polls.count >= len(hosts))
        await client.request("PUT", REGISTER, {"Name": "other"})
        assert [response.json["web"]["Port"] for response in await waiting] == [1, 2]


async def test_empty_id_is_rejected(client: Any) -> None:
    response = await client.request("PUT", "/v1/agent/service/deregister/")
    assert (response.status, response.body) == (400, b"Missing ID in the path")


async def test_dc_parameter_must_name_configured_datacenter(registry: Any) -> None:
    async with serving(registry, agent=AgentInfo("n1", "10.0.0.1", datacenter="eu")) as client:
        body = {"Node": "db", "Address": "10.0.0.2"}
        assert (await client.request("PUT", "/v1/catalog/register?dc=dc1", body)).status == 500
        assert (await client.request("PUT", "/v1/catalog/register?dc=eu", body)).status == 200
        assert (await client.request("GET", "/v1/status/leader?dc=dc1")).body == b"No path to datacenter"
        assert (await client.request("GET", "/v1/agent/services?dc=dc1")).status == 200


async def test_pretty_indents_json_but_not_raw_values(client: Any) -> None:
    await client.request("PUT", "/v1/kv/a", b'{"a":1}')
    assert (await client.request("GET", "/v1/kv/?keys&pretty")).body == b'[\n    "a"\n]\n'
    assert (await client.request("GET", "/v1/kv/a?raw&pretty")).body == b'{"a":1}'


@pytest.mark.parametrize(
    ("method", "path", "status", "text"),
    [
        ("GET", "health/connect/web", 200, "[]"),
        ("GET", "catalog/connect/web", 200, "[]"),
        ("GET", "connect/intentions", 200, "[]"),
        ("GET", "peerings", 200, "[]"),
        ("GET", "config/service-defaults", 200, "[]"),
        ("GET", "config/service-defaults/web", 404, "Config entry not found"),
        ("PUT", "config", 400, "service mesh"),
        ("POST", "connect/intentions", 400, "service mesh"),
        ("GET", "agent/connect/ca/leaf/web", 400, "service mesh"),
        ("GET", "discovery-chain/web", 400, "service mesh"),
        ("POST", "peering/token", 400, "peering"),
    ],
)
async def test_mesh_endpoint_is_empty_or_refused(client: Any, method: str, path: str, status: int, text: str) -> None:
    response = await client.request(method, f"/v1/{path}")
    assert (response.status, text in response.body.decode()) == (status, True), response.body
