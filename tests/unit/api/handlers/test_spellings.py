"""Alternative spellings in both APIs and in container settings, and a PUT of what a GET returned."""

from typing import Any

import pytest

from discovery.containers.model import labels
from discovery.integrations.hooks import cni_config

WEB = "/api/v1/namespaces/default/services/web"
FIRST = f"{WEB}/instances/web-0"
CHECK = {"type": "http", "path": "/a", "headers": {"Authorization": "secret"}, "method": "POST", "body": "private"}
CHECKED = {"addresses": ["10.0.0.7", "10.0.0.8"], "port": 80, "checks": [CHECK]}
TCP_80 = [{"name": None, "port": 80, "protocol": "tcp"}]


def stored(registry: Any) -> Any:
    record = registry.store.instance("default", "web", "web-0")
    return record.spec, record.lease


@pytest.mark.parametrize(
    ("fields", "name", "expected"),
    [
        ({"port": 80}, "ports", TCP_80),
        ({"port": "80", "ports": None}, "ports", TCP_80),
        ({"ports": [80]}, "ports", TCP_80),
        ({"ports": 80}, "ports", TCP_80),
        ({"ports": [{"port": 80, "protocol": "TCP"}]}, "ports", TCP_80),
        ({"ports": {"DNS": "53/UDP"}}, "ports", [{"name": "dns", "port": 53, "protocol": "udp"}]),
        ({"tags": None, "meta": None, "checks": None, "weight": None}, "weight", 1),
        ({"tags": "v2"}, "tags", ["v2"]),
        ({"meta": {"a": None, "b": ""}}, "meta", {"b": ""}),
        ({"status": "Not-Ready"}, "status", "not_ready"),
        ({"ttl": None}, "lease", None),
        ({"dns_ttl": "1m0s"}, "dns_ttl", 60),
    ],
)
async def test_registration_accepts_spelling(client: Any, fields: dict[str, Any], name: str, expected: Any) -> None:
    response = await client.request("PUT", FIRST, {"address": "10.0.0.7", **fields})
    assert response.json[name] == expected


async def test_keywords_in_a_query_ignore_case(client: Any) -> None:
    await client.request("PUT", FIRST, {"address": "10.0.0.7"})
    response = await client.request("GET", f"{WEB}/instances?status=READY&consistency=Strong")
    assert len(response.json["instances"]) == 1


@pytest.mark.parametrize(("path", "body"), [(FIRST, {"address": "10.0.0.7"}), (WEB, {})])
async def test_response_notes_a_dns_ttl_above_the_zones(client: Any, path: str, body: dict[str, Any]) -> None:
    assert "notes" not in (await client.request("PUT", path, {**body, "dns_ttl": 5})).json
    [note] = (await client.request("PUT", path, {**body, "dns_ttl": 60})).json["notes"]
    assert "maximum of 5 s" in note


@pytest.mark.parametrize(
    "body",
    [
        {"address": "10.0.0.7", "ttl": 40, "ports": {"http": 80}, "tags": ["a"], "status": "draining"},
        {"address": "10.0.0.7", "ttl": None},
        {"addresses": [{"address": "10.0.0.7", "network": "blue"}, "10.0.0.8"]},
        CHECKED,
        {**CHECKED, "ttl": 30, "checks": [CHECK, {**CHECK, "body": "other"}, {"type": "tcp", "address": "10.0.0.8"}]},
    ],
)
async def test_put_of_an_instance_response_changes_nothing(client: Any, registry: Any, body: dict[str, Any]) -> None:
    assert (await client.request("PUT", FIRST, body)).status == 201
    before = stored(registry)
    assert (await client.request("PUT", FIRST, (await client.request("GET", FIRST)).json)).status == 200
    assert stored(registry) == before


async def test_put_of_a_response_keeps_a_shared_lease(client: Any, registry: Any) -> None:
    lease = (await client.request("POST", "/api/v1/leases", {"ttl": "1m30s"})).json["id"]
    shown = (await client.request("PUT", FIRST, {"address": "10.0.0.7", "lease": lease})).json
    assert (await client.request("PUT", FIRST, shown)).json["lease"]["id"] == lease


async def test_put_of_a_response_with_another_ttl_keeps_the_lease(client: Any) -> None:
    shown = (await client.request("PUT", FIRST, {"address": "10.0.0.7", "ttl": 10})).json
    lease = (await client.request("PUT", FIRST, {**shown, "ttl": 20})).json["lease"]
    assert (lease["id"], lease["ttl"]) == (shown["lease"]["id"], 20)


async def test_put_of_a_response_restores_a_deleted_instance_with_its_ttl(client: Any) -> None:
    shown = (await client.request("PUT", FIRST, {"address": "10.0.0.7", "ttl": 40})).json
    await client.request("DELETE", FIRST)
    assert (await client.request("PUT", FIRST, shown)).json["lease"]["ttl"] == 40


async def test_hidden_secrets_survive_a_change_of_interval(client: Any, registry: Any) -> None:
    shown = (await client.request("PUT", FIRST, CHECKED)).json
    shown["checks"][0]["interval"] = "1m"
    assert (await client.request("PUT", FIRST, shown)).status == 200
    [check] = stored(registry)[0].checks.items
    assert (check.interval_ms, check.headers, check.body) == (60_000, (("Authorization", "secret"),), "private")


@pytest.mark.parametrize(
    "change",
    [{"address": "10.0.0.8"}, {"port": 81}, {"path": "/echo"}, {"body": "x"}, {"headers": {"X": "<hidden>"}}],
)
async def test_hidden_secrets_are_not_sent_elsewhere(client: Any, registry: Any, change: dict[str, Any]) -> None:
    shown = (await client.request("PUT", FIRST, CHECKED)).json
    before = stored(registry)
    shown["checks"][0] |= change
    response = await client.request("PUT", FIRST, shown)
    assert (response.status, stored(registry)) == (400, before)
    assert "real query string, header values" in response.json["detail"]


async def test_hidden_secrets_of_a_deleted_instance_are_not_stored(client: Any, registry: Any) -> None:
    shown = (await client.request("PUT", FIRST, CHECKED)).json
    await client.request("DELETE", FIRST)
    assert "real query string, header values" in (await client.request("PUT", FIRST, shown)).json["detail"]


async def test_body_that_names_another_instance_is_ambiguous(client: Any) -> None:
    shown = (await client.request("PUT", FIRST, {"address": "10.0.0.7"})).json
    assert "id is ambiguous" in (await client.request("PUT", f"{WEB}/instances/web-1", shown)).json["detail"]


@pytest.mark.parametrize(
    "body",
    [
        {"type": "Virtual", "virtual_ips": "10.9.0.1", "port": 80, "min_healthy": 0.5, "default_ttl": "1m30s"},
        {"type": "external", "external_name": "my_db.corp.example"},
    ],
)
async def test_put_of_a_service_response_changes_nothing(client: Any, registry: Any, body: dict[str, Any]) -> None:
    assert (await client.request("PUT", WEB, body)).status == 201
    before = registry.store.service("default", "web").spec
    assert (await client.request("PUT", WEB, (await client.request("GET", WEB)).json)).status == 200
    assert registry.store.service("default", "web").spec == before


async def test_consul_registration_accepts_spellings_and_survives_a_native_put(client: Any, registry: Any) -> None:
    body = {"Name": "web", "Address": "10.0.0.7", "Tags": "v2", "Checks": {"TTL": "1d", "Status": "PASSING"}}
    assert (await client.request("PUT", "/v1/agent/service/register", body)).status == 200
    [shown] = (await client.request("GET", f"{WEB}/instances")).json["instances"]
    assert (shown["tags"], shown["status"]) == (["v2"], "ready")
    before = registry.store.instance("default", "web", shown["id"]).spec
    assert (await client.request("PUT", f"{WEB}/instances/{shown['id']}", shown)).status == 200
    assert registry.store.instance("default", "web", shown["id"]).spec == before


async def test_consul_api_finds_a_native_service_with_an_underscore(client: Any) -> None:
    await client.request("PUT", "/api/v1/namespaces/default/services/my_db/instances/0", {"address": "10.0.0.7"})
    [entry] = (await client.request("GET", "/v1/health/service/my_db")).json
    assert entry["Service"]["Address"] == "10.0.0.7"


def test_labels_and_cni_settings_accept_the_spellings_of_the_api() -> None:
    config = {"service": "proj_db ", "port": "53/UDP", "ttl": "1m30s", "dns_ttl": "5s", "tags": "v2", "meta": None}
    spec = labels.parse_service(cni_config.instance_labels(config, {}) | {"discovery.health": "IGNORE"})
    assert spec == labels.ServiceSpec(
        "proj_db",
        ports=(labels.Port(None, 53, "udp"),),
        ttl_ms=90_000,
        dns_ttl=5,
        tags=("v2",),
        require_healthy=False,
        has_labeled_ports=True,
    )
    network = cni_config.parse_network({"servers": "localhost", "wait": "1s500ms", "token_file": None})
    assert (network.servers, network.wait_s) == (["localhost"], 1.5)
