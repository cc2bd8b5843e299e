"""Services and checks as Consul's clients register, report and remove them; what is refused, what moves no index."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery.command import Evict, Txn, encode

pytestmark = pytest.mark.usefixtures("level")

WEB = {"Name": "web", "ID": "web-1", "Address": "10.0.0.7", "Port": 8080, "Tags": ["v1"], "Meta": {"version": "2"}}
NATIVE = "/api/v1/namespaces/default/services/web/instances"


async def register(client: Any, **fields: Any) -> Any:
    return await client.ask("PUT", "/v1/agent/service/register", {**WEB, **fields})


async def health(client: Any, name: str = "web", query: str = "") -> Any:
    return (await client.ask("GET", f"/v1/health/service/{name}{query}")).json


async def status(client: Any, id: str = "web-1") -> Any:
    return (await client.ask("GET", f"{NATIVE}/{id}")).json["status"]


@pytest.fixture
def waiters(client: Any) -> Callable[[int], Awaitable[None]]:
    """Waits until so many requests wait for changes."""

    async def waited(count: int) -> None:
        async with asyncio.timeout(30):
            while client.server.errors.followers.count != count:
                await asyncio.sleep(0.002)

    return waited


async def test_a_registered_service_is_an_instance_and_seen_by_every_list(client: Any) -> None:
    answer = await register(client)
    assert (answer.status, answer.body) == (200, b"")
    native = (await client.ask("GET", f"{NATIVE}/web-1")).json
    assert (native["addresses"], native["ports"][0]["port"], native["status"]) == (["10.0.0.7"], 8080, "ready")
    assert (native["tags"], native["meta"], native["lease"]) == (["v1"], {"version": "2"}, None)
    assert (await client.ask("GET", "/v1/catalog/services")).json == {"consul": [], "web": ["v1"]}
    [one] = (await client.ask("GET", "/v1/catalog/service/web")).json
    assert (one["ServiceID"], one["ServiceName"], one["ServiceTags"]) == ("web-1", "web", ["v1"])
    assert (one["ServiceAddress"], one["ServicePort"], one["ServiceMeta"]) == ("10.0.0.7", 8080, {"version": "2"})
    assert one["ServiceWeights"] == {"Passing": 1, "Warning": 1}
    assert (one["Datacenter"], one["Node"]) == ("dc1", "discovery")
    own = (await client.ask("GET", "/v1/agent/services")).json
    assert list(own) == ["web-1"]
    assert own["web-1"]["Service"] == "web"
    [found] = await health(client)
    assert found["Service"]["Port"] == 8080
    assert [check["CheckID"] for check in found["Checks"]] == ["serfHealth"]


async def test_names_may_be_written_in_any_case_and_an_id_may_be_left_out(client: Any) -> None:
    body = {"name": "db", "port": 5432, "address": "10.0.0.9", "enable_tag_override": True, "unknown": 1}
    await client.ask("PUT", "/v1/agent/service/register", body)
    one = (await client.ask("GET", "/v1/agent/services")).json["db"]
    assert (one["EnableTagOverride"], one["Port"]) == (True, 5432)


async def test_a_name_that_is_no_label_is_kept_for_clients(client: Any) -> None:
    await register(client, Name="My_Service", ID="a#b/c")
    assert "My_Service" in (await client.ask("GET", "/v1/catalog/services")).json
    assert [one["Service"]["ID"] for one in await health(client, "My_Service")] == ["a#b/c"]
    assert (await client.ask("PUT", "/v1/agent/service/deregister/a%23b%2Fc")).status == 200
    assert await health(client, "My_Service") == []


async def test_a_service_without_an_address_is_at_the_address_of_who_registers(client: Any) -> None:
    await register(client, Address="")
    assert (await health(client))[0]["Service"]["Address"] == "127.0.0.1"


async def test_a_ttl_check_begins_critical_is_passed_fails_and_is_passed_again(client: Any) -> None:
    await register(client, Check={"TTL": "10s"})
    assert await status(client) == "not_ready"
    for verb, said, shown in (
        ("pass", "passing", "ready"),
        ("warn", "warning", "ready"),
        ("fail", "critical", "not_ready"),
    ):
        assert (await client.ask("PUT", f"/v1/agent/check/{verb}/service%3Aweb-1?note=n-{verb}")).status == 200
        check = (await client.ask("GET", "/v1/agent/checks")).json["service:web-1"]
        assert (check["Status"], check["Output"], await status(client)) == (said, f"n-{verb}", shown)
    body = {"Status": "passing", "Output": "fine"}
    await client.ask("PUT", "/v1/agent/check/update/service:web-1", body)
    [check] = (await client.ask("GET", "/v1/health/checks/web")).json
    assert (check["Status"], check["Output"], check["ServiceTags"]) == ("passing", "fine", ["v1"])


async def test_an_image_on_a_foreign_page_reports_no_check(client: Any) -> None:
    """A browser sends a GET for it, to a node that is not on loopback without a word of where it comes from."""
    await register(client, Check={"TTL": "10s"})
    for verb in ("pass", "warn", "fail"):
        refused = await client.ask("GET", f"/v1/agent/check/{verb}/service:web-1")
        assert (refused.status, refused.headers["Allow"]) == (405, "OPTIONS, PUT")
    assert (await client.ask("GET", "/v1/agent/checks")).json["service:web-1"]["Status"] == "critical"


async def test_passing_again_moves_no_index_and_writes_nothing(client: Any, registry: Any) -> None:
    await register(client, Check={"TTL": "10s"})
    await client.ask("PUT", "/v1/agent/check/pass/service:web-1")
    before = (await client.ask("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    written = registry.index
    for _ in range(3):
        await client.ask("PUT", "/v1/agent/check/pass/service:web-1")
    assert registry.index == written
    assert (await client.ask("GET", "/v1/health/service/web")).headers["X-Consul-Index"] == before


@pytest.mark.parametrize("verb", ["pass", "warn", "fail"])
@pytest.mark.parametrize("of", [{"ServiceID": "web-1"}, {}])
async def test_a_heartbeat_that_says_something_else_each_time_wakes_nobody(
    client: Any, registry: Any, of: Any, verb: str
) -> None:
    await register(client)
    await client.ask("PUT", "/v1/agent/check/register", {"Name": "c", "TTL": "10s", **of})
    await client.ask("PUT", f"/v1/agent/check/{verb}/c?note=first")
    before = (await client.ask("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    for note in ("12:01", "12:02", ""):
        await client.ask("PUT", f"/v1/agent/check/{verb}/c?note={note}")
        assert (await client.ask("GET", "/v1/agent/checks")).json["c"]["Output"] == note
        await client.ask("PUT", "/v1/agent/check/register", {"Name": "c", "TTL": "10s", **of})
        assert (await client.ask("GET", "/v1/agent/checks")).json["c"]["Output"] == note
    assert (await client.ask("GET", "/v1/health/service/web")).headers["X-Consul-Index"] == before
    other = "warn" if verb == "pass" else "pass"
    await client.ask("PUT", f"/v1/agent/check/{other}/c?note=new")
    assert (await client.ask("GET", "/v1/agent/checks")).json["c"]["Output"] == "new"
    await client.ask("PUT", "/v1/agent/check/deregister/c")
    assert registry.store.keys("consul/check/") == registry.store.keys("consul/says/") == []


async def test_registering_again_keeps_how_it_is_and_moves_no_index(client: Any) -> None:
    await register(client, Check={"TTL": "10s"})
    await client.ask("PUT", "/v1/agent/check/pass/service:web-1")
    before = (await client.ask("GET", "/v1/health/service/web")).headers["X-Consul-Index"]
    await register(client, Check={"TTL": "10s"})
    after = await client.ask("GET", "/v1/health/service/web?passing")
    assert (len(after.json), after.headers["X-Consul-Index"]) == (1, before)


@pytest.mark.parametrize("alone", [False, True])
async def test_registering_a_check_again_revives_none_that_failed(client: Any, registry: Any, alone: bool) -> None:
    """Clients register every few seconds, with the status to begin with."""

    async def again() -> None:
        if alone:
            body = {"CheckID": "c", "Name": "c", "ServiceID": "web-1", "TTL": "10s", "Status": "passing"}
            await client.ask("PUT", "/v1/agent/check/register", body)
        else:
            await register(client, Check={"CheckID": "c", "TTL": "10s", "Status": "passing"})

    await register(client)
    await again()
    assert await status(client) == "ready"
    before, leases = registry.store.revision, list(registry.store.leases())
    await again()
    assert (registry.store.revision, list(registry.store.leases())) == (before, leases)
    await client.ask("PUT", "/v1/agent/check/fail/c?note=disk")
    before = registry.store.revision
    await again()
    check = (await client.ask("GET", "/v1/agent/checks")).json["c"]
    assert (check["Status"], check["Output"], await status(client)) == ("critical", "disk", "not_ready")
    assert registry.store.revision == before


async def test_registering_again_is_a_sign_of_life(client: Any, registry: Any) -> None:
    """Consul begins the time of its checks anew, and there are clients that never pass them."""
    renewed = []
    renew = registry.renew_lease

    async def noted(id: int) -> Any:
        renewed.append(id)
        return await renew(id)

    registry.renew_lease = noted
    for _ in range(2):
        await register(client, Check={"TTL": "10s", "Status": "passing"})
    assert renewed == [lease.id for lease in registry.store.leases()]


MAINTENANCE = "_service_maintenance:web-1"


async def test_registering_a_service_again_leaves_it_the_checks_that_it_does_not_name(client: Any) -> None:
    await register(client, Check={"TTL": "10s", "Status": "passing"})
    body = {"CheckID": "extra", "Name": "extra", "ServiceID": "web-1", "TTL": "5s", "Status": "passing"}
    await client.ask("PUT", "/v1/agent/check/register", body)
    await client.ask("PUT", "/v1/agent/service/maintenance/web-1?enable=true")
    session = (await client.ask("PUT", "/v1/session/create", {"Checks": ["extra"]})).json["ID"]
    await register(client, Tags=["v2"])
    assert await status(client) == "maintenance"
    assert (await client.ask("PUT", "/v1/agent/check/pass/extra")).status == 200
    assert len((await client.ask("GET", f"/v1/session/info/{session}")).json) == 1
    again = "/v1/agent/service/register?replace-existing-checks=true"
    assert (await client.ask("PUT", again, {**WEB, "Check": {"TTL": "10s"}})).status == 200
    assert set((await client.ask("GET", "/v1/agent/checks")).json) == {MAINTENANCE, "service:web-1"}
    assert await status(client) == "maintenance"
    await client.ask("PUT", "/v1/agent/service/maintenance/web-1?enable=false")
    assert await status(client) == "ready"


async def test_a_service_goes_with_however_many_checks_it_has(client: Any, registry: Any) -> None:
    await register(client)
    for number in range(45):
        body = {"Name": f"c{number}", "ServiceID": "web-1", "TTL": "5s"}
        assert (await client.ask("PUT", "/v1/agent/check/register", body)).status == 200
    assert (await client.ask("PUT", "/v1/agent/service/deregister/web-1")).status == 200
    assert registry.store.keys("consul/") == []


async def test_registering_an_id_under_another_name_replaces_it_and_its_checks(client: Any) -> None:
    await register(client, Checks=[{"TTL": "10s"}, {"TTL": "20s", "Name": "second"}])
    assert list((await client.ask("GET", "/v1/agent/checks")).json) == ["service:web-1:1", "service:web-1:2"]
    await register(client, Name="api", Check={"TTL": "10s", "CheckID": "mine", "Status": "passing"})
    assert list((await client.ask("GET", "/v1/agent/checks")).json) == ["mine"]
    assert await health(client) == []
    assert len(await health(client, "api", "?passing=1")) == 1


async def test_what_is_deregistered_leaves_nothing_behind(client: Any, registry: Any) -> None:
    await register(client, Check={"TTL": "10s", "Status": "passing"})
    await client.ask("PUT", "/v1/agent/service/deregister/web-1")
    assert registry.store.keys("consul/") == []
    assert (await client.ask("PUT", "/v1/agent/service/deregister/web-1")).status == 404
    assert (await client.ask("PUT", "/v1/agent/check/pass/service:web-1")).status == 404


async def test_maintenance_takes_it_out_of_dns_and_says_why(client: Any) -> None:
    await register(client)
    await client.ask("PUT", "/v1/agent/service/maintenance/web-1?enable=True&reason=disk")
    assert await status(client) == "maintenance"
    check = (await client.ask("GET", "/v1/agent/checks")).json["_service_maintenance:web-1"]
    assert (check["Status"], check["Notes"]) == ("critical", "disk")
    assert await health(client, query="?passing") == []
    await client.ask("PUT", "/v1/agent/service/maintenance/web-1?enable=false")
    assert await status(client) == "ready"


async def test_a_check_of_its_own_counts_for_its_service(client: Any) -> None:
    await register(client)
    body = {"Name": "extra", "ServiceID": "web-1", "TTL": "5s", "Notes": "n"}
    await client.ask("PUT", "/v1/agent/check/register", body)
    assert await status(client) == "not_ready"
    await client.ask("PUT", "/v1/agent/check/deregister/extra")
    assert await status(client) == "ready"


async def test_a_check_of_the_agent_is_listed_and_takes_no_service_with_it(client: Any) -> None:
    await register(client)
    await client.ask("PUT", "/v1/agent/check/register", {"Name": "host", "TTL": "5s"})
    assert "host" in (await client.ask("GET", "/v1/agent/checks")).json
    assert len(await health(client, query="?passing")) == 1


async def test_the_times_of_a_check_are_shown_as_durations_of_go(client: Any) -> None:
    """A client in Go refuses the whole list for one that is none."""
    await register(client, Checks=[{"TTL": "10s", "Interval": None, "Timeout": 1_500_000_000}])
    assert (await client.ask("GET", "/v1/agent/checks")).json["service:web-1"]["Definition"] == {
        "ttl": "10s",
        "timeout": "1500ms",
    }
    await register(client, Checks=[{"TTL": "10s", "Interval": "1m30s"}])
    [check] = (await client.ask("GET", "/v1/health/checks/web")).json
    assert check["Definition"] == {"ttl": "10s", "interval": "90000ms"}


async def test_who_knows_a_service_by_its_hash_hears_when_it_is_another(client: Any, waiters: Any) -> None:
    """As ``consul watch -type=agent_service`` asks."""
    await register(client, Check={"TTL": "10s"})
    path = "/v1/agent/service/web-1"
    first = await client.ask("GET", path)
    known = first.json["ContentHash"]
    assert first.headers["X-Consul-ContentHash"] == known
    assert (await client.ask("GET", f"{path}?hash={known}&wait=10ms")).json == first.json
    waiting = asyncio.create_task(client.ask("GET", f"{path}?hash={known}&wait=60s"))
    await waiters(1)
    await client.ask("PUT", "/v1/agent/check/pass/service:web-1")
    await register(client, ID="web-2")
    await waiters(1)
    assert not waiting.done()
    await register(client, Port=9090)
    answer = (await waiting).json
    assert (answer["Port"], answer["ContentHash"] == known) == (9090, False)
    waiting = asyncio.create_task(client.ask("GET", f"{path}?hash={answer['ContentHash']}&wait=60s"))
    await waiters(1)
    await client.ask("PUT", "/v1/agent/service/deregister/web-1")
    assert (await waiting).status == 404


async def test_who_knows_a_service_by_its_index_waits_for_a_change_of_it(client: Any, waiters: Any) -> None:
    await register(client)
    await register(client, Name="db", ID="db")
    index = (await client.ask("GET", "/v1/agent/service/web-1")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(client.ask("GET", f"/v1/agent/service/web-1?index={index}&wait=60s"))
    await waiters(1)
    await register(client, Port=9090)
    assert (await waiting).json["Port"] == 9090


async def test_a_script_is_listed_and_never_run(client: Any) -> None:
    await register(client, Check={"Args": ["touch", "/tmp/x"], "Interval": "1s", "Status": "passing"})
    check = (await client.ask("GET", "/v1/agent/checks")).json["service:web-1"]
    assert (check["Type"], check["Status"]) == ("script", "passing")
    assert (await client.ask("PUT", "/v1/agent/check/pass/service:web-1")).status == 400


async def test_a_service_says_by_its_status_code_how_it_is(client: Any) -> None:
    await register(client, Check={"TTL": "10s"})
    for verb, code in (("pass", 200), ("warn", 429), ("fail", 503)):
        await client.ask("PUT", f"/v1/agent/check/{verb}/service:web-1")
        assert (await client.ask("GET", "/v1/agent/health/service/id/web-1")).status == code
        assert (await client.ask("GET", "/v1/agent/health/service/name/web")).status == code


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        (b"", 400, "Missing service name"),
        (b"[]", 400, "must be a JSON object"),
        (b'{"Name": ', 400, "Request decode failed"),
        (b'{"Name": [' + b"{}," * 200_000 + b"{}]}", 400, "more than 50000 values"),
        ({"Name": "web", "Port": 70000}, 400, "Port: must be a whole number 0..65535"),
        ({"Name": "web", "Port": "80"}, 400, "Port: must be a whole number"),
        ({"Name": "web", "Tags": "v1"}, 400, "Tags must be a list"),
        ({"Name": "web", "Tags": [1]}, 400, "Tags: must hold strings"),
        ({"Name": "web", "Meta": {"a": 1}}, 400, "Meta must hold strings"),
        ({"Name": "web", "Meta": {"a": "x" * 2000}}, 400, "Meta: must be at most 1024"),
        ({"Name": "web", "Address": "web.example.com"}, 400, "is no IP address"),
        ({"Name": "web", "Address": "0.0.0.0"}, 400, "unspecified"),
        ({"Name": "w" * 200}, 400, "must be 1..128"),
        ({"Name": "web\n"}, 400, "printable"),
        ({"Name": "web", "Check": {"HTTP": "http://10.0.0.7", "Interval": "10s"}}, 400, "kind http is not run here"),
        ({"Name": "web", "Check": {"TTL": "soon"}}, 400, "Invalid TTL"),
        ({"Name": "web", "Check": {"TTL": "1s", "Interval": ""}}, 400, "Invalid Interval"),
        ({"Name": "web", "Check": {"TTL": "1s", "Timeout": "10"}}, 400, "Invalid Timeout"),
        ({"Name": "web", "Check": {"TTL": "1s", "Timeout": "3000000h"}}, 400, "Invalid Timeout"),
        ({"Name": "web", "Check": {"TTL": "48h"}}, 400, "Invalid TTL: must be at most 24h"),
        ({"Name": "web", "Check": {"TTL": "1s", "Status": "fine"}}, 400, "Invalid check status"),
        ({"Name": "web", "Checks": [{"TTL": "1s", "CheckID": "a"}] * 2}, 400, "stands twice"),
        ({"Name": "web", "Checks": [{"TTL": "1s"}] * 40}, 400, "at most 32"),
        ({"Name": "web", "Kind": "connect-proxy"}, 400, "kind is not supported"),
        ({"Name": "web", "Connect": {"Native": True}}, 400, "connect is not supported"),
        ({"Name": "web", "Namespace": "team"}, 400, "namespace must be default"),
        ({"Name": "web", "Weights": {"Passing": -1}}, 400, "Weights.Passing"),
    ],
)
async def test_what_cannot_be_honoured_is_refused_and_changes_nothing(
    client: Any, registry: Any, body: Any, status: int, text: str
) -> None:
    written = registry.index
    answer = await client.ask("PUT", "/v1/agent/service/register", body)
    assert (answer.status, answer.headers["Content-Type"]) == (status, "text/plain; charset=utf-8")
    assert text in answer.body.decode()
    assert registry.index == written


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("PUT", "/v1/agent/service/deregister/none", 404),
        ("PUT", "/v1/agent/service/maintenance/none?enable=true", 404),
        ("PUT", "/v1/agent/service/maintenance/none", 400),
        ("GET", "/v1/agent/service/none", 404),
        ("PUT", "/v1/agent/check/pass/none", 404),
        ("PUT", "/v1/agent/check/deregister/none", 404),
        ("PUT", "/v1/agent/maintenance?enable=true", 400),
        ("GET", "/v1/agent/services?filter=Foo+%3D%3D+1", 400),
        ("GET", "/v1/health/state/odd", 400),
        ("GET", "/v1/health/service/web?passing=maybe", 400),
        ("GET", "/v1/agent/health/service/id/none", 404),
    ],
)
async def test_what_is_not_there_or_makes_no_sense(client: Any, method: str, path: str, status: int) -> None:
    assert (await client.ask(method, path)).status == status


async def test_an_unknown_service_of_a_check_is_404_and_nothing_is_made(client: Any, registry: Any) -> None:
    answer = await client.ask("PUT", "/v1/agent/check/register", {"Name": "x", "ServiceID": "none", "TTL": "1s"})
    assert (answer.status, registry.store.keys("consul/")) == (404, [])


async def test_a_pass_whose_lease_has_just_ended_gets_another(client: Any, registry: Any) -> None:
    await register(client, Check={"TTL": "10s"})
    await client.ask("PUT", "/v1/agent/check/pass/service:web-1")
    [lease] = registry.store.leases()
    registry._apply(encode(Evict(1, ((lease.id, lease.version, None),))))
    assert (await client.ask("PUT", "/v1/agent/check/pass/service:web-1")).status == 200
    assert len(list(registry.store.leases())) == 1


async def test_two_who_write_the_same_check_at_once_both_come_through(client: Any, registry: Any) -> None:
    await register(client, Check={"TTL": "10s"})
    write, others = registry.write, []

    async def interrupted(command: Any, **more: Any) -> Any:
        if isinstance(command, Txn) and command.compare and not others:
            others.append(1)
            await client.ask("PUT", "/v1/agent/check/warn/service:web-1?note=other")
        return await write(command, **more)

    registry.write = interrupted
    assert (await client.ask("PUT", "/v1/agent/check/pass/service:web-1?note=one")).status == 200
    assert (await client.ask("GET", "/v1/agent/checks")).json["service:web-1"]["Output"] == "one"
