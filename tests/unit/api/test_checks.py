"""Active checks through both APIs: registration, secrets, and the results that edges send."""

import base64
from unittest import mock

import msgspec
import pytest

from discovery.base.command import Delete
from discovery.base.model import Verdict
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import Caller, liveness_key
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.checks import custody
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.checks.results import ConsulResult, ProbeResult, ResultBatch
from discovery.host.checks.evaluator import Evaluator
from discovery.host.checks.scheduler import Scheduler
from harness.api.cluster_wide_ids import store_service

pytestmark = pytest.mark.usefixtures("agent_scope")
SERVICE = "/api/v1/namespaces/default/services/web"
TCP = {"TCP": "10.0.0.7:80", "Interval": "1s"}
SOURCE = StoredChecks()


@pytest.fixture
async def edge(client):
    return await client.add_edge("e1", "203.0.113.1")


async def native(client, id="a", address="10.0.0.7", ttl=None, **check):
    body = {"address": address, "checks": [{"type": "tcp", "port": 80} | check]} | ({"ttl": ttl} if ttl else {})
    body["checks"][0] = {name: value for name, value in body["checks"][0].items() if value is not None}
    return await client.request("PUT", f"{SERVICE}/instances/{id}", body)


async def consul(client, id="a", name="web", **check):
    body = {"ID": id, "Name": name, "Address": "10.0.0.7", "Check": check}
    return await client.request("PUT", "/v1/agent/service/register", body)


def active(registry, id="a"):
    (key,) = (key for key, _ in registry.store.keys(catalog_names.CHECKS) if key.endswith(f"/service:{id}"))
    return SOURCE.load(registry.store, key)


def result(registry, id, status, output="probed", **more):
    check = active(registry, id)
    return ConsulResult(check.key, check.revision, status, output, **more)


async def post(client, agent="e1", **parts):
    return await client.request("POST", f"/api/v1/agents/{agent}/checks", msgspec.json.encode(ResultBatch(**parts)))


def ready(registry):
    return registry.store.counts("default", "web")[1]


# Registration


@pytest.mark.parametrize(("locality", "status"), [("host", 200), ("container", 400), ("remote", 400)])
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_loopback_target_needs_a_client_on_the_host(client, edge, registry, locality, status, host):
    caller = client.via("e1", "127.0.0.1" if locality == "host" else "172.17.0.2", locality)
    responses = [await native(caller, "n", target=host), await consul(caller, TCP=f"{host}:80", Interval="1s")]
    assert [response.status // 100 * 100 for response in responses] == [status] * 2
    assert (registry.store.instance("default", "web", "n") is not None) == (status == 200)
    assert status == 200 or all(b"register through the agent" in response.body for response in responses)


async def test_privileges_are_stored_only_if_a_target_needs_them(client, registry):
    await native(client, "plain")
    await native(client, "local", target="127.0.0.1")
    checks = [registry.store.instance("default", "web", id).spec.checks for id in ("plain", "local")]
    assert [(item.loopback, item.local) for item in checks] == [(False, False), (True, True)]


async def test_registration_from_another_host_does_not_use_loopback_of_first_agent(client, edge, registry):
    await native(client, target="127.0.0.1")
    await native(edge, target="127.0.0.1")
    assert registry.store.instance("default", "web", "a").spec.checks.node == "e1"


async def test_script_check_stays_critical_and_is_not_loaded(client, registry):
    for _ in range(2):
        assert (await consul(client, Args=["/bin/true"], Interval="1s", Status="passing")).status == 200
    check = (await client.request("GET", "/v1/agent/checks")).json["service:a"]
    assert (check["Status"], ready(registry), active(registry)) == ("critical", 0, None)
    assert "never run" in check["Output"]


async def test_native_options_are_shown(client):
    options = {"method": "POST", "warning_statuses": [429], "tls_server_name": "db.test", "target": "db.test"}
    (shown,) = (await native(client, type="https", **options)).json["checks"]
    assert shown.items() >= (options | {"path": "/"}).items()
    alias = {"namespace": "default", "service": "db"}
    (shown,) = (await native(client, "b", type="alias", port=None, alias=alias)).json["checks"]
    assert (shown["alias"], "port" in shown, "address" in shown) == (alias, False, False)


@pytest.mark.parametrize(
    "check", [{"headers": {"A": "secret\r\nB: c"}}, {"headers": {"A": "<hidden>"}}, {"method": "GET /"}, {"tls": True}]
)
async def test_invalid_native_option_is_refused(client, check):
    response = await native(client, type="http", **check)
    assert (response.status, b"secret" in response.body) == (400, False)


async def test_readers_do_not_see_headers_or_bodies(client, registry):
    async with client.watch() as instances, client.watch("?key_prefix=consul/check/web") as keys:
        responses = [await native(client, "n", type="http", headers={"X-Key": "secret"}, body="secret")]
        await consul(
            client, HTTP="http://u:secret@10.0.0.7/", Header={"X-Key": ["secret"]}, Body="secret", Interval="1s"
        )
        streamed = [(await watch.until("put"))[-1] for watch in (instances, keys)]
    key = active(registry).key
    assert ("X-Key", "secret") in active(registry).check.headers
    paths = (
        f"{SERVICE}/instances",
        "/api/v1/events",
        f"/api/v1/kv/{key}",
        "/v1/agent/checks",
        "/v1/health/service/web",
    )
    responses += [await client.request("GET", path) for path in paths]
    assert [response.status // 100 for response in responses] == [2] * 6
    texts = [response.body for response in responses] + [msgspec.json.encode(streamed[0])]
    listed = (await client.request("GET", "/api/v1/kv/consul/check/web?prefix=true")).json["items"]
    texts += [base64.b64decode(item["value_base64"]) for item in (*listed, streamed[1])]
    assert not any(b"secret" in text or b"Basic" in text for text in texts)
    assert all(b"<hidden>" in text for text in (texts[0], texts[3], *texts[6:]))


# Results


async def test_consul_result_changes_check_and_instance(client, edge, registry):
    await consul(edge, **TCP)
    states = [(active(registry).status, ready(registry))]
    for status in ("passing", "warning", "critical"):
        assert (await post(client, consul=(result(registry, "a", status),))).json == {"ignored": 0}
        states.append((active(registry).status, ready(registry)))
    assert states == [("critical", 0), ("passing", 1), ("warning", 1), ("critical", 0)]


async def test_failing_node_check_takes_out_the_services_of_its_agent(client, edge, registry):
    await consul(edge)
    await consul(client, "b")
    assert (
        await edge.request("PUT", "/v1/agent/check/register", {"Name": "ssh", "Status": "passing", **TCP})
    ).status == 200
    check = SOURCE.load(registry.store, core_keys.key(catalog_names.CHECKS, "", "e1", "ssh"))
    assert ready(registry) == 2
    await post(client, consul=(ConsulResult(check.key, check.revision, "critical", "refused"),))
    assert ready(registry) == 1


async def test_repeated_or_outdated_result_and_repeated_registration_write_nothing(client, edge, registry):
    await consul(edge, **TCP)
    outdated = result(registry, "a", "critical")
    await post(client, consul=(result(registry, "a", "passing"),))
    index = registry.index
    await post(client, consul=(outdated, result(registry, "a", "passing")))
    await consul(edge, **TCP)
    assert (registry.index, active(registry).status) == (index, "passing")


async def test_edge_cannot_report_checks_of_other_agents(client, edge, registry):
    await consul(client, **TCP)
    await native(client, "theirs", ttl=60)
    await native(edge, "own", ttl=60)
    records = [registry.store.instance("default", "web", id) for id in ("theirs", "own")]
    verdicts = [Verdict("default", "web", item.spec.id, item.mod_revision, "ready") for item in records]
    verdicts.insert(0, msgspec.structs.replace(verdicts[1], to="gone"))
    renewals = tuple(("default", "web", item.spec.id, item.lease) for item in records)
    parts = {"verdicts": tuple(verdicts), "renewals": renewals, "consul": (result(registry, "a", "passing"),)}
    assert (await post(client, **parts)).json == {"ignored": 4}
    assert (await post(client, "n1", **parts)).status == 404
    assert [registry.store.instance("default", "web", id).spec.status for id in ("theirs", "own")] == [
        "not_ready",
        "ready",
    ]
    assert active(registry).status == "critical"


@pytest.mark.parametrize(
    "body",
    [
        {"verdicts": [["default", "web", "a", 2**70, "ready"]]},
        {"verdicts": [["default", "web", "a", 1, "ready", "x" * 501]]},
        {"consul": [{"key": "\ud800", "revision": 1, "status": "passing", "output": ""}]},
        {"renewals": [["default"]]},
    ],
)
async def test_malformed_report_is_refused(client, edge, body):
    assert (await client.request("POST", "/api/v1/agents/e1/checks", body)).status == 400


async def test_brake_holds_consul_checks_until_overdue(client, edge, registry):
    await client.request("PUT", SERVICE, {"min_healthy": 0.5})
    for id in "abcd":
        await consul(edge, id, **TCP, Status="passing")
    for id in "abcd":
        await post(client, consul=(result(registry, id, "critical"),))
    assert ([active(registry, id).status for id in "abcd"], ready(registry)) == (["critical"] * 2 + ["passing"] * 2, 2)
    await post(client, consul=(result(registry, "c", "critical", overdue=True),))
    assert (active(registry, "c").status, ready(registry)) == ("critical", 1)


async def test_consul_alias_follows_service_without_revealing_its_output(client, edge, registry):
    await consul(edge, "proxy", "proxy", AliasService="a")
    key = active(registry, "proxy").key
    assert SOURCE.alias(registry.store, key).status == "critical"
    await consul(edge, **TCP)
    for status in ("passing", "warning", "critical"):
        await post(client, consul=(result(registry, "a", status, "private"),))
        outcome = SOURCE.alias(registry.store, key)
        assert (outcome.status, "private" in outcome.output) == (status, False)
    for node, status in (("e1", "passing"), ("unknown", "critical")):
        await consul(edge, "proxy", "proxy", AliasNode=node)
        assert SOURCE.alias(registry.store, key).status == status


# Which agent may connect where


class FakeProber:
    """A prober that applies the allowlist to IP addresses, and passes without connecting."""

    def __init__(self, allowlist):
        self.allowlist = allowlist

    async def attempt(self, check, host, privileges, *, redirects=False, same_host=False):
        rule = self.allowlist.violation(host, privileges)
        return ProbeResult("critical", rule, forbidden=True) if rule else ProbeResult("passing")


async def status_on(agent, registry, *, loopback_only=False):
    """Return the status that an agent finds for the only check, or ``None`` if it abstains."""
    scheduler, allowlist = Scheduler(agent), Allowlist(loopback=loopback_only)
    scheduler.set_live_agents([agent])
    if (record := registry.store.instance("default", "web", "n")) is not None:
        scheduler.put(record, 0, 0.0)
    else:
        scheduler.put_consul(active(registry), 0.0)
    (probe,) = scheduler.due(100.0, 10)
    evaluator = Evaluator(agent, lambda: "203.0.113.1", allowlist, SOURCE.alias, FakeProber(allowlist))
    outcome = await evaluator.run(probe, registry.store)
    return outcome and outcome.status


@pytest.mark.parametrize("target", ["127.0.0.1", "203.0.113.1"])
@pytest.mark.parametrize("api", ["native", "consul"])
async def test_local_target_is_probed_only_by_its_agent_and_fails_with_it(edge, registry, api, target):
    if api == "native":
        await native(edge, "n", target=target)
    else:  # only a service with a cluster-wide ID outlives the agent of its local client
        caller = Caller("e1", "203.0.113.1", "127.0.0.1", "host")
        await store_service(
            registry, caller, ID="a", Address="10.0.0.7", Check={"TCP": f"{target}:80", "Interval": "1s"}
        )
    assert await status_on("e1", registry) == "passing"
    assert await status_on("n2", registry, loopback_only=True) is None
    await registry.write(Delete(liveness_key("e1")))
    assert await status_on("n2", registry, loopback_only=True) == "critical"


async def test_remote_client_gets_no_privileges_at_probe_time(client, edge, registry):
    await consul(client.via("e1", "10.0.0.9", "remote"), TCP="203.0.113.1:80", Interval="1s")
    assert await status_on("e1", registry) == "critical"


async def test_native_alias_follows_instances(client, registry):
    await native(client, "n", type="alias", port=None, alias={"namespace": "default", "service": "db"})
    statuses = [await status_on("n1", registry)]
    for status in ("ready", "draining"):
        body = {"address": "10.0.0.8", "status": status}
        await client.request("PUT", "/api/v1/namespaces/default/services/db/instances/a", body)
        statuses.append(await status_on("n1", registry))
    assert statuses == ["critical", "passing", "critical"]


async def test_check_with_placeholders_has_no_result(client, registry):
    assert (await native(client, type="http", path="/?secret")).status == 201
    scheduler = Scheduler(registry.node_id)
    scheduler.set_live_agents([registry.node_id])
    scheduler.put(custody.keeping(custody.nobody).instance(registry.store.instance("default", "web", "a")), 0, 0.0)
    [probe] = scheduler.due(60.0, 1)
    prober = mock.AsyncMock()
    evaluator = Evaluator(registry.node_id, lambda: "10.0.0.1", Allowlist(()), SOURCE.alias, prober)
    assert await evaluator.run(probe, registry.store) is None
    prober.attempt.assert_not_called()


async def test_consul_check_with_a_placeholder_is_refused(client):
    assert (await consul(client, HTTP="http://10.0.0.7/", Header={"X-Key": ["<hidden>"]}, Interval="1s")).status == 400


@pytest.mark.parametrize("path", ["/v1/agent/checks", "/v1/health/service/web"])
async def test_command_of_a_script_check_is_hidden(client, registry, path):
    assert (await consul(client, Args=["mysqladmin", "-psecret"], Interval="1s")).status == 200
    assert b"secret" not in (await client.request("GET", path)).body
    assert b"-psecret" not in b"".join(registry.store.snapshot().chunks(convert=custody.keeping(custody.nobody)))
