"""Registering, reporting and removing services and checks through ``/v1/agent``."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery.base.command import Batch, Evict, Txn
from discovery.base.reserved_keys.agents import liveness_key
from discovery.cluster.registry import write_locks
from harness.waiting import until

WEB = {"Name": "web", "ID": "web-1", "Address": "10.0.0.7", "Port": 8080, "Tags": ["v1"], "Meta": {"version": "2"}}
NATIVE = "/api/v1/namespaces/default/services/web/instances"


async def health(client: Any, name: str = "web", query: str = "") -> Any:
    return (await client.request("GET", f"/v1/health/service/{name}{query}")).json


async def status(client: Any, id: str = "web-1") -> Any:
    return (await client.request("GET", f"{NATIVE}/{id}")).json["status"]


def keys(registry: Any, prefix: str = "consul/") -> list[str]:
    """Return the stored keys, apart from those of the agent itself."""
    return [key for key, _ in registry.store.keys(prefix) if not key.endswith(("/n1", "/n1/serfHealth"))]


def check_leases(registry: Any) -> list[Any]:
    own = registry.store.key(liveness_key("n1")).lease
    return [lease for lease in registry.store.leases() if lease.id != own]


@pytest.fixture
def waiters(client: Any) -> Callable[[int], Awaitable[None]]:
    """Return a function that waits until this many blocking queries are open."""

    async def wait_for(count: int) -> None:
        await until(lambda: client.server.app.long_polls.count == count)

    return wait_for


async def test_serialized_empty_response_has_the_headers_of_a_regular_one(client: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s", "Status": "passing"})
    heads = []
    for connection in ("keep-alive", "close"):
        response = await client.request("PUT", "/v1/agent/check/pass/service:web-1", headers={"Connection": connection})
        assert (response.status, response.body) == (200, b"")
        heads.append(sorted(item for item in response.headers.items() if item[0] not in ("Date", "Connection")))
    assert heads[0] == heads[1]
    assert {("Content-Length", "0"), ("Content-Type", "text/plain; charset=utf-8")} <= set(heads[0])


async def test_registered_service_is_a_native_instance_and_in_every_list(client: Any) -> None:
    response = await client.register_consul(**WEB)
    assert (response.status, response.body) == (200, b"")
    native = (await client.request("GET", f"{NATIVE}/web-1")).json
    assert (native["addresses"], native["ports"][0]["port"], native["status"]) == (["10.0.0.7"], 8080, "ready")
    assert (native["tags"], native["meta"], native["lease"]) == (["v1"], {"version": "2"}, None)
    assert (await client.request("GET", "/v1/catalog/services")).json == {"consul": [], "web": ["v1"]}
    [entry] = (await client.request("GET", "/v1/catalog/service/web")).json
    assert (entry["ServiceID"], entry["ServiceName"], entry["ServiceTags"]) == ("web-1", "web", ["v1"])
    assert (entry["ServiceAddress"], entry["ServicePort"], entry["ServiceMeta"]) == ("10.0.0.7", 8080, {"version": "2"})
    assert entry["ServiceWeights"] == {"Passing": 1, "Warning": 1}
    assert (entry["Datacenter"], entry["Node"]) == ("dc1", "n1")
    services = (await client.request("GET", "/v1/agent/services")).json
    assert list(services) == ["web-1"]
    assert services["web-1"]["Service"] == "web"
    [instance] = await health(client)
    assert instance["Service"]["Port"] == 8080
    assert [check["CheckID"] for check in instance["Checks"]] == ["serfHealth"]


async def test_field_names_ignore_case_and_service_id_is_optional(client: Any) -> None:
    body = {"name": "db", "port": 5432, "address": "10.0.0.9", "enable_tag_override": True}
    await client.request("PUT", "/v1/agent/service/register", body)
    item = (await client.request("GET", "/v1/agent/services")).json["db"]
    assert (item["EnableTagOverride"], item["Port"]) == (True, 5432)


async def test_service_name_that_is_not_a_label_is_preserved(client: Any) -> None:
    await client.register_consul(**WEB | {"Name": "My_Service", "ID": "a#b/c"})
    assert "My_Service" in (await client.request("GET", "/v1/catalog/services")).json
    assert [item["Service"]["ID"] for item in await health(client, "My_Service")] == ["a#b/c"]
    assert (await client.request("PUT", "/v1/agent/service/deregister/a%23b%2Fc")).status == 200
    assert await health(client, "My_Service") == []


async def test_service_address_defaults_to_client_address(client: Any) -> None:
    await client.remote("10.0.0.9").register_consul(**WEB | {"Address": ""})
    assert (await health(client))[0]["Service"]["Address"] == "10.0.0.9"


async def test_ttl_check_starts_critical_and_follows_reports(client: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    assert await status(client) == "not_ready"
    for verb, check_status, instance_status in (
        ("pass", "passing", "ready"),
        ("warn", "warning", "ready"),
        ("fail", "critical", "not_ready"),
    ):
        assert (await client.request("PUT", f"/v1/agent/check/{verb}/service%3Aweb-1?note=n-{verb}")).status == 200
        check = (await client.request("GET", "/v1/agent/checks")).json["service:web-1"]
        assert (check["Status"], check["Output"], await status(client)) == (check_status, f"n-{verb}", instance_status)
    body = {"Status": "passing", "Output": "fine"}
    await client.request("PUT", "/v1/agent/check/update/service:web-1", body)
    [check] = (await client.request("GET", "/v1/health/checks/web")).json
    assert (check["Status"], check["Output"], check["ServiceTags"]) == ("passing", "fine", ["v1"])


async def test_check_report_by_get_is_rejected(client: Any) -> None:
    """An image on a foreign web page makes a browser send a GET, which may have no header that reveals its origin."""
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    for verb in ("pass", "warn", "fail"):
        refused = await client.request("GET", f"/v1/agent/check/{verb}/service:web-1")
        assert (refused.status, refused.headers["Allow"]) == (405, "OPTIONS, PUT")
    assert (await client.request("GET", "/v1/agent/checks")).json["service:web-1"]["Status"] == "critical"


async def test_repeated_pass_writes_nothing_and_keeps_index(client: Any, registry: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    await client.request("PUT", "/v1/agent/check/pass/service:web-1")
    before = (await client.request("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    index_before = registry.index
    for _ in range(3):
        await client.request("PUT", "/v1/agent/check/pass/service:web-1")
    assert registry.index == index_before
    assert (await client.request("GET", "/v1/health/service/web")).headers["X-Consul-Index"] == before


@pytest.mark.parametrize("verb", ["pass", "warn", "fail"])
@pytest.mark.parametrize("owner", [{"ServiceID": "web-1"}, {}])
async def test_new_check_output_alone_does_not_change_index(client: Any, registry: Any, owner: Any, verb: str) -> None:
    await client.register_consul(**WEB)
    await client.request("PUT", "/v1/agent/check/register", {"Name": "c", "TTL": "10s", **owner})
    await client.request("PUT", f"/v1/agent/check/{verb}/c?note=first")
    before = (await client.request("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    for note in ("12:01", "12:02", ""):
        await client.request("PUT", f"/v1/agent/check/{verb}/c?note={note}")
        assert (await client.request("GET", "/v1/agent/checks")).json["c"]["Output"] == note
        await client.request("PUT", "/v1/agent/check/register", {"Name": "c", "TTL": "10s", **owner})
        assert (await client.request("GET", "/v1/agent/checks")).json["c"]["Output"] == note
    assert (await client.request("GET", "/v1/health/service/web")).headers["X-Consul-Index"] == before
    other = "warn" if verb == "pass" else "pass"
    await client.request("PUT", f"/v1/agent/check/{other}/c?note=new")
    assert (await client.request("GET", "/v1/agent/checks")).json["c"]["Output"] == "new"
    await client.request("PUT", "/v1/agent/check/deregister/c")
    assert keys(registry, "consul/check/") == keys(registry, "consul/says/") == []


async def test_reregistration_keeps_check_status_and_index(client: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    await client.request("PUT", "/v1/agent/check/pass/service:web-1")
    before = (await client.request("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    after = await client.request("GET", "/v1/health/service/web?passing")
    assert (len(after.json), after.headers["X-Consul-Index"]) == (1, before)


@pytest.mark.parametrize("separately", [False, True])
async def test_reregistration_does_not_revive_failed_check(client: Any, registry: Any, separately: bool) -> None:
    """Some clients register every few seconds, always with the initial status."""

    async def reregister() -> None:
        if separately:
            body = {"CheckID": "c", "Name": "c", "ServiceID": "web-1", "TTL": "10s", "Status": "passing"}
            await client.request("PUT", "/v1/agent/check/register", body)
        else:
            await client.register_consul(**WEB, Check={"CheckID": "c", "TTL": "10s", "Status": "passing"})

    await client.register_consul(**WEB)
    await reregister()
    assert await status(client) == "ready"
    before, leases = registry.store.revision, list(registry.store.leases())
    await reregister()
    assert (registry.store.revision, list(registry.store.leases())) == (before, leases)
    await client.request("PUT", "/v1/agent/check/fail/c?note=disk")
    before = registry.store.revision
    await reregister()
    check = (await client.request("GET", "/v1/agent/checks")).json["c"]
    assert (check["Status"], check["Output"], await status(client)) == ("critical", "disk", "not_ready")
    assert registry.store.revision == before


async def test_reregistration_renews_check_ttl(client: Any, registry: Any) -> None:
    """Consul restarts the TTL too, and some clients never report a pass."""
    renewed = []
    renew = registry.renew_lease

    async def record_renewal(id: int) -> Any:
        renewed.append(id)
        return await renew(id)

    registry.renew_lease = record_renewal
    for _ in range(2):
        await client.register_consul(**WEB, Check={"TTL": "10s", "Status": "passing"})
    assert renewed == [lease.id for lease in check_leases(registry)]


MAINTENANCE = "_service_maintenance:web-1"


async def test_reregistration_keeps_unlisted_checks_and_maintenance(client: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s", "Status": "passing"})
    body = {"CheckID": "extra", "Name": "extra", "ServiceID": "web-1", "TTL": "5s", "Status": "passing"}
    await client.request("PUT", "/v1/agent/check/register", body)
    await client.request("PUT", "/v1/agent/service/maintenance/web-1?enable=true")
    session = (await client.request("PUT", "/v1/session/create", {"Checks": ["extra"]})).json["ID"]
    await client.register_consul(**WEB | {"Tags": ["v2"]})
    assert await status(client) == "maintenance"
    assert (await client.request("PUT", "/v1/agent/check/pass/extra")).status == 200
    assert len((await client.request("GET", f"/v1/session/info/{session}")).json) == 1
    replace_path = "/v1/agent/service/register?replace-existing-checks=true"
    assert (await client.request("PUT", replace_path, {**WEB, "Check": {"TTL": "10s"}})).status == 200
    assert set((await client.request("GET", "/v1/agent/checks")).json) == {MAINTENANCE, "service:web-1"}
    assert await status(client) == "maintenance"
    await client.request("PUT", "/v1/agent/service/maintenance/web-1?enable=false")
    assert await status(client) == "ready"


async def test_deregistration_removes_many_checks(client: Any, registry: Any) -> None:
    await client.register_consul(**WEB)
    for number in range(45):
        body = {"Name": f"c{number}", "ServiceID": "web-1", "TTL": "5s"}
        assert (await client.request("PUT", "/v1/agent/check/register", body)).status == 200
    assert (await client.request("PUT", "/v1/agent/service/deregister/web-1")).status == 200
    assert keys(registry) == []


async def test_registration_under_new_name_replaces_service_and_checks(client: Any) -> None:
    await client.register_consul(**WEB, Checks=[{"TTL": "10s"}, {"TTL": "20s", "Name": "second"}])
    assert list((await client.request("GET", "/v1/agent/checks")).json) == ["service:web-1:1", "service:web-1:2"]
    await client.register_consul(
        **WEB | {"Name": "api", "Check": {"TTL": "10s", "CheckID": "mine", "Status": "passing"}}
    )
    assert list((await client.request("GET", "/v1/agent/checks")).json) == ["mine"]
    assert await health(client) == []
    assert len(await health(client, "api", "?passing=1")) == 1


async def test_deregistration_leaves_no_keys(client: Any, registry: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s", "Status": "passing"})
    await client.request("PUT", "/v1/agent/service/deregister/web-1")
    assert keys(registry) == []
    assert (await client.request("PUT", "/v1/agent/service/deregister/web-1")).status == 404
    assert (await client.request("PUT", "/v1/agent/check/pass/service:web-1")).status == 404


async def test_maintenance_removes_service_from_dns_and_shows_reason(client: Any) -> None:
    await client.register_consul(**WEB)
    await client.request("PUT", "/v1/agent/service/maintenance/web-1?enable=True&reason=disk")
    assert await status(client) == "maintenance"
    check = (await client.request("GET", "/v1/agent/checks")).json["_service_maintenance:web-1"]
    assert (check["Status"], check["Notes"]) == ("critical", "disk")
    assert await health(client, query="?passing") == []
    await client.request("PUT", "/v1/agent/service/maintenance/web-1?enable=false")
    assert await status(client) == "ready"


async def test_separately_registered_check_affects_its_service(client: Any) -> None:
    await client.register_consul(**WEB)
    body = {"Name": "extra", "ServiceID": "web-1", "TTL": "5s", "Notes": "n"}
    await client.request("PUT", "/v1/agent/check/register", body)
    assert await status(client) == "not_ready"
    await client.request("PUT", "/v1/agent/check/deregister/extra")
    assert await status(client) == "ready"


async def test_agent_check_is_listed_and_affects_its_services(client: Any) -> None:
    await client.register_consul(**WEB)
    await client.request("PUT", "/v1/agent/check/register", {"Name": "host", "TTL": "5s"})
    assert "host" in (await client.request("GET", "/v1/agent/checks")).json
    assert await health(client, query="?passing") == []


async def test_check_interval_and_timeout_are_go_durations(client: Any) -> None:
    """A Go client rejects the whole list if one duration is invalid."""
    await client.register_consul(**WEB, Checks=[{"TTL": "10s", "Interval": None, "Timeout": 1_500_000_000}])
    assert (await client.request("GET", "/v1/agent/checks")).json["service:web-1"]["Definition"] == {
        "ttl": "10s",
        "timeout": "1500ms",
    }
    await client.register_consul(**WEB, Checks=[{"TTL": "10s", "Interval": "1m30s"}])
    [check] = (await client.request("GET", "/v1/health/checks/web")).json
    assert check["Definition"] == {"ttl": "10s", "interval": "90000ms"}


async def test_hash_blocking_query_returns_when_service_changes(client: Any, waiters: Any) -> None:
    """``consul watch -type=agent_service`` blocks by hash, and would poll in a tight loop if it were ignored."""
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    path = "/v1/agent/service/web-1"
    first = await client.request("GET", path)
    content_hash = first.json["ContentHash"]
    assert first.headers["X-Consul-ContentHash"] == content_hash
    assert (await client.request("GET", f"{path}?hash={content_hash}&wait=10ms")).json == first.json
    waiting = asyncio.create_task(client.request("GET", f"{path}?hash={content_hash}&wait=60s"))
    await waiters(1)
    await client.request("PUT", "/v1/agent/check/pass/service:web-1")
    await client.register_consul(**WEB | {"ID": "web-2"})
    await waiters(1)
    assert not waiting.done()
    await client.register_consul(**WEB | {"Port": 9090})
    response = (await waiting).json
    assert (response["Port"], response["ContentHash"] == content_hash) == (9090, False)
    waiting = asyncio.create_task(client.request("GET", f"{path}?hash={response['ContentHash']}&wait=60s"))
    await waiters(1)
    await client.request("PUT", "/v1/agent/service/deregister/web-1")
    assert (await waiting).status == 404


async def test_index_blocking_query_returns_when_service_changes(client: Any, waiters: Any) -> None:
    await client.register_consul(**WEB)
    await client.register_consul(**WEB | {"Name": "db", "ID": "db"})
    index = (await client.request("GET", "/v1/agent/service/web-1")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.request("GET", f"/v1/agent/service/web-1?index={index}&wait=60s"))
    await waiters(1)
    await client.register_consul(**WEB | {"Port": 9090})
    assert (await waiting).json["Port"] == 9090


async def test_script_check_is_listed_but_never_run(client: Any) -> None:
    await client.register_consul(**WEB, Check={"Args": ["touch", "/tmp/x"], "Interval": "1s", "Status": "passing"})
    check = (await client.request("GET", "/v1/agent/checks")).json["service:web-1"]
    assert (check["Type"], check["Status"]) == ("script", "critical")
    assert (await client.request("PUT", "/v1/agent/check/pass/service:web-1")).status == 400


async def test_agent_health_endpoints_report_status_in_http_code(client: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    for verb, code in (("pass", 200), ("warn", 429), ("fail", 503)):
        await client.request("PUT", f"/v1/agent/check/{verb}/service:web-1")
        assert (await client.request("GET", "/v1/agent/health/service/id/web-1")).status == code
        assert (await client.request("GET", "/v1/agent/health/service/name/web")).status == code


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        (b"", 400, "Missing service name"),
        (b"[]", 400, "must be a JSON object"),
        (b'{"Name": ', 400, "Request decode failed"),
        (b'{"Name": [' + b"{}," * 200_000 + b"{}]}", 400, "more than 50000 values"),
        ({"Name": "web", "Port": 70000}, 400, "Port: must be an integer from 0 to 65535"),
        ({"Name": "web", "Port": "80"}, 400, "Port: must be an integer"),
        ({"Name": "web", "Tags": 5}, 400, "Tags must be a list"),
        ({"Name": "web", "Tags": [1]}, 400, "Tags: must contain strings"),
        ({"Name": "web", "Meta": {"a": 1}}, 400, "Meta must contain strings"),
        ({"Name": "web", "Meta": {"a": "x" * 2000}}, 400, "Meta: must be at most 1024"),
        ({"Name": "web", "Address": "web example"}, 400, "Invalid service address"),
        ({"Name": "web", "Address": "0.0.0.0"}, 400, "unspecified"),
        ({"Name": "w" * 600}, 400, "at most 512"),
        ({"Name": "web\n"}, 400, "printable"),
        ({"Name": "web", "Check": {"HTTP": "http://10.0.0.7"}}, 400, "Interval"),
        ({"Name": "web", "Check": {"TTL": "soon"}}, 400, "Invalid TTL"),
        ({"Name": "web", "Check": {"TTL": "1s", "Interval": "often"}}, 400, "Invalid Interval"),
        ({"Name": "web", "Check": {"TTL": "1s", "Timeout": "10"}}, 400, "Invalid Timeout"),
        ({"Name": "web", "Check": {"TTL": "1s", "Timeout": "3000000h"}}, 400, "Invalid Timeout"),
        ({"Name": "web", "Chek": {"TTL": "1s"}}, 400, "unknown field"),
        ({"Name": "web", "Check": {"TTL": "1s", "Status": "fine"}}, 400, "Invalid check status"),
        ({"Name": "web", "Checks": [{"TTL": "1s", "CheckID": "a"}] * 2}, 400, "duplicate check ID"),
        ({"Name": "web", "Checks": [{"TTL": "1s"}] * 70}, 400, "at most 64"),
        ({"Name": "web", "Kind": "connect-proxy"}, 400, "Kind is not supported"),
        ({"Name": "web", "Connect": {"Native": True}}, 400, "Connect is not supported"),
        ({"Name": "web", "Namespace": "team"}, 400, "namespace must be default"),
        ({"Name": "web", "Weights": {"Passing": -1}}, 400, "Weights.Passing"),
    ],
)
async def test_invalid_registration_is_rejected_and_writes_nothing(
    client: Any, registry: Any, body: Any, status: int, text: str
) -> None:
    index_before = registry.index
    response = await client.request("PUT", "/v1/agent/service/register", body)
    assert (response.status, response.headers["Content-Type"]) == (status, "text/plain; charset=utf-8")
    assert text in response.body.decode()
    assert registry.index == index_before


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("PUT", "/v1/agent/service/deregister/none", 404),
        ("PUT", "/v1/agent/service/maintenance/none?enable=true", 404),
        ("PUT", "/v1/agent/service/maintenance/none", 400),
        ("GET", "/v1/agent/service/none", 404),
        ("PUT", "/v1/agent/check/pass/none", 404),
        ("PUT", "/v1/agent/check/deregister/none", 404),
        ("PUT", "/v1/agent/maintenance", 400),
        ("GET", "/v1/agent/services?filter=Foo+%3D%3D+1", 400),
        ("GET", "/v1/health/state/odd", 400),
        ("GET", "/v1/health/service/web?passing=maybe", 400),
        ("GET", "/v1/agent/health/service/id/none", 404),
    ],
)
async def test_unknown_id_or_invalid_parameter_is_rejected(client: Any, method: str, path: str, status: int) -> None:
    assert (await client.request(method, path)).status == status


async def test_check_for_unknown_service_is_404_and_writes_nothing(client: Any, registry: Any) -> None:
    response = await client.request("PUT", "/v1/agent/check/register", {"Name": "x", "ServiceID": "none", "TTL": "1s"})
    assert (response.status, registry.store.keys("consul/")) == (404, [])


async def test_pass_after_lease_expiry_grants_new_lease(client: Any, registry: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    await client.request("PUT", "/v1/agent/check/pass/service:web-1")
    [lease] = check_leases(registry)
    registry.apply(Evict(1, ((lease.id, lease.version, None),)))
    assert (await client.request("PUT", "/v1/agent/check/pass/service:web-1")).status == 200
    assert len(check_leases(registry)) == 1


async def test_concurrent_reports_of_one_check_both_succeed(client: Any, registry: Any) -> None:
    await client.register_consul(**WEB, Check={"TTL": "10s"})
    write, others, outputs = registry.write, [], []

    async def interrupted(command: Any, **options: Any) -> Any:
        if not others and (isinstance(command, Batch) or (isinstance(command, Txn) and command.compare)):
            others.append(asyncio.create_task(client.request("PUT", "/v1/agent/check/warn/service:web-1?note=other")))
            await until(lambda: others[0].done() or any(write_locks._WAITERS.values()))
            outputs.append("one" if others[0].done() else "other")  # it may have to wait for its turn
        return await write(command, **options)

    registry.write = interrupted
    assert (await client.request("PUT", "/v1/agent/check/pass/service:web-1?note=one")).status == 200
    assert (await others[0]).status == 200
    assert [(await client.request("GET", "/v1/agent/checks")).json["service:web-1"]["Output"]] == outputs
