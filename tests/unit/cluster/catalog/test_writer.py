"""Agent and catalog writes are validated and authorized first, decided on current state, and committed together."""

import asyncio

import pytest
from msgspec.structs import replace

from discovery.base import errors, limits
from discovery.base.command import Batch, PutToken, Revoke
from discovery.base.credentials import tokens
from discovery.cluster.catalog import check_plan
from discovery.cluster.catalog.instance_plan import InstancePlan
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.store import Store
from harness.api.server import serving

REGISTER = "agent/service/register"
PASSING = {"CheckID": "c", "TTL": "30s", "Status": "passing"}
PAYMENTS = {"Name": "payments", "ID": "p1", "Address": "10.0.0.7", "Tags": ["v1"], "Check": PASSING}
HOST = {"Node": "host", "Address": "10.0.0.9"}
EXTERNAL = {**HOST, "Service": {"Service": "ledger", "ID": "e1"}, "Check": {**PASSING, "ServiceID": "e1"}}


@pytest.fixture
async def client(registry):
    """A client of a node that requires tokens. It sends the operator's by default."""
    secret, token = tokens.generate("operator@n1", ("operate",))
    async with serving(registry, "none", token) as client:
        client.session.headers["Authorization"] = f"Bearer {secret}"
        yield client


@pytest.fixture
async def put(client, registry):
    """Register ``payments`` and ``ledger``; return a function that sends a PUT and checks its status."""

    async def put(path, body=None, status=200, rules=()):
        headers = {}
        if rules:
            secret, token = tokens.generate(f"t{registry.index}", rules)
            headers["Authorization"] = f"Bearer {secret}"
            await registry.write(PutToken(token))
        response = await client.request("PUT", f"/v1/{path}", body, headers)
        assert response.status == status, response.body
        return response.body.decode()

    await put(REGISTER, PAYMENTS)
    await put("catalog/register", EXTERNAL)
    return put


def record_calls(registry, method):
    """Collect the first argument of each call. Calls take a moment, so that concurrent requests interleave."""
    calls, original = [], getattr(registry, method)

    async def recorded(argument, **options):
        calls.append(argument)
        await asyncio.sleep(0.001)
        return await original(argument, **options)

    setattr(registry, method, recorded)
    return calls


def state(registry):
    return registry.store.revision, list(registry.store.leases())


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        (REGISTER, {"Name": "new", "ID": "p1", "Address": "no address"}, 400),
        (REGISTER, {**PAYMENTS, "Tags": ["v2", 2]}, 400),
        (REGISTER, {**PAYMENTS, "Name": "alias"}, 409),
        (REGISTER, {"Name": "new", "Check": {**PASSING, "Notes": "x" * limits.CONSUL_STORED_VALUE_BYTES_MAX}}, 400),
        ("catalog/register", {"Node": "new", "Address": "no address", "Service": {"Service": "new"}}, 400),
    ],
)
async def test_invalid_registration_has_no_effect(client, registry, put, path, body, status):
    alias = {"type": "external", "external_name": "example.org"}
    assert (await client.request("PUT", "/api/v1/namespaces/default/services/alias", alias)).status == 201
    before, renewals = state(registry), record_calls(registry, "renew_lease")
    await put(path, body, status)
    assert (state(registry), renewals) == (before, [])


@pytest.mark.parametrize("rules", [("register:team-a",), ("register:default/web",), ("read", "register:default/web")])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        (REGISTER, PAYMENTS),
        (REGISTER, {"Name": "db", "Check": {**PASSING, "CheckID": "new"}}),
        (REGISTER, {"Name": "web", "ID": "p1"}),
        (REGISTER, {"Name": "web", "Check": PASSING}),
        ("agent/check/register", PASSING),
        ("catalog/register", EXTERNAL),
        ("catalog/register", {**HOST, "Service": {"Service": "web", "ID": "e1"}}),
        ("catalog/deregister", {"Node": "host"}),
        ("catalog/deregister", {"Node": "host", "ServiceID": "e1"}),
        ("catalog/deregister", {"Node": "host", "CheckID": "c"}),
    ],
)
async def test_forbidden_write_has_no_effect_and_reveals_no_name(registry, put, rules, path, body):
    before, renewals = state(registry), record_calls(registry, "renew_lease")
    message = await put(path, body, 403, rules)
    assert (state(registry), renewals) == (before, [])
    assert not [name for name in ("payments", "ledger") if name in message and name not in str(body)]


@pytest.mark.parametrize("subject", [{}, {"ServiceID": "e1"}, {"CheckID": "c"}])
async def test_catalog_deregister_treats_hidden_and_absent_alike(put, subject):
    request = ("catalog/deregister", {"Node": "host", **subject})
    hidden = await put(*request, 403, ("register:default/web",))
    await put(*request)
    assert await put(*request, 403, ("register:default/web",)) == hidden
    assert await put(*request, 200, ("register:default",)) == "true"


async def test_service_token_can_use_an_existing_catalog_node(put):
    rules = ("register:default/web",)
    await put("catalog/register", {**HOST, "Service": {"Service": "web"}}, rules=rules)
    await put("catalog/deregister", {"Node": "host", "ServiceID": "web"}, rules=rules)


@pytest.mark.parametrize(
    ("path", "body", "service"),
    [
        ("catalog/deregister", {"Node": "host", "ServiceID": "e1"}, "ledger"),
        ("catalog/deregister", {"Node": "host"}, "ledger"),
        ("agent/check/fail/c", None, "payments"),
        ("agent/service/deregister/late", None, "late"),
        ("agent/service/maintenance/late?enable=true", None, "late"),
        ("agent/check/register", {"Name": "x", "ServiceID": "late", "TTL": "30s"}, "late"),
    ],
)
async def test_lagging_node_catches_up_before_it_decides(registry, put, path, body, service):
    await put("agent/check/fail/c")
    await put("catalog/deregister", {"Node": "host"})
    stale = Store.load(registry.store.snapshot().chunks())
    await put("agent/check/pass/c")
    await put(REGISTER, {"Name": "late"})
    await put("catalog/register", EXTERNAL)
    current, registry.store = registry.store, stale
    registry.failure = errors.Unavailable("no quorum")
    await put(path, body, 500)

    async def barrier():
        registry.store = current

    registry.failure, registry.barrier = None, barrier
    await put(path, body)
    assert current.counts("default", service)[1] == 0


async def test_pass_renews_even_if_the_node_cannot_catch_up(registry, put):
    renewals = record_calls(registry, "renew_lease")
    registry.failure = errors.Unavailable("this node is behind")
    await put("agent/check/pass/c", status=500)
    assert len(renewals) == 1


@pytest.mark.parametrize(
    ("path", "body"), [(REGISTER, PAYMENTS), ("catalog/register", EXTERNAL), ("agent/check/pass/c", None)]
)
async def test_repeated_request_only_renews(registry, put, path, body):
    commands, renewals = record_calls(registry, "write"), record_calls(registry, "renew_lease")
    await put(path, body)
    assert (commands, len(renewals)) == ([], 1)


async def test_pass_replaces_a_lease_that_expires_during_the_request(registry, put):
    renew = registry.renew_lease

    async def expired(lease):
        await registry.write(Revoke(lease))
        return await renew(lease)

    registry.renew_lease = expired
    await put("agent/check/pass/c")
    assert registry.store.keys("consul/alive/payments/")


async def test_registration_does_not_revive_an_expired_check(registry, put):
    [(_, alive)] = registry.store.keys("consul/alive/payments/")
    await registry.write(Revoke(alive.lease))
    await put(REGISTER, PAYMENTS)
    assert registry.store.counts("default", "payments") == (1, 0)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (REGISTER, {**PAYMENTS, "Name": "renamed"}),
        (REGISTER, {"Name": "other", "Check": PASSING}),
        (f"{REGISTER}?replace-existing-checks", {**PAYMENTS, "Check": {"TTL": "5s"}}),
        ("agent/service/deregister/p1", None),
        ("agent/service/maintenance/p1?enable=true", None),
        ("agent/check/fail/c", None),
        ("agent/check/deregister/c", None),
        ("catalog/register", {**EXTERNAL, "Node": "new", "Checks": [{"Name": "disk"}]}),
        ("catalog/register", {**HOST, "Check": {"Name": "disk"}}),
        ("catalog/deregister", {"Node": "host"}),
    ],
)
async def test_request_is_one_command_and_leaves_no_unused_lease(registry, put, path, body):
    commands = record_calls(registry, "write")
    await put(path, body)
    assert list(map(type, commands)) == [Batch]
    assert len(list(registry.store.leases())) == len(registry.store.keys("consul/alive/"))


async def test_concurrent_writes_to_one_service_all_succeed(registry, put, monkeypatch):
    monkeypatch.setattr(limits, "WRITE_TIMEOUT_S", 60)
    record_calls(registry, "write")
    checks = [{"Name": f"c{number}", "ServiceID": "p1", "TTL": "30s"} for number in range(40)]
    await asyncio.gather(*(put("agent/check/register", check) for check in checks))
    assert registry.store.counts("default", "payments") == (1, 0)
    await asyncio.gather(*(put(f"agent/check/pass/{check['Name']}") for check in checks))
    assert registry.store.counts("default", "payments") == (1, 1)


async def test_concurrent_renames_leave_one_service(registry, put):
    record_calls(registry, "write")
    await asyncio.gather(*(put(REGISTER, {**PAYMENTS, "Name": f"name-{number}"}) for number in range(8)))
    assert [instance.spec.id for instance in registry.store.all_instances()].count("p1") == 1


async def test_work_larger_than_a_command_is_completed(registry, put, monkeypatch):
    await put("catalog/register", {**HOST, "Node": "host.a", "Service": {"Service": "neighbor"}})
    for number in range(100):
        await put("catalog/register", {**HOST, "Service": {"Service": "big", "ID": f"b{number}"}})
        await put("agent/check/register", {"Name": f"c{number}", "ServiceID": "p1", "TTL": "30s"})
    monkeypatch.setattr(limits, "COMMAND_BYTES_MAX", 8_000)
    await put("catalog/register", {**HOST, "Check": {"Name": "disk"}})
    assert registry.store.counts("default", "big") == (100, 0)
    await put("catalog/deregister", {"Node": "host"})
    await put("agent/service/deregister/p1")
    assert [(instance.spec.service, instance.spec.status) for instance in registry.store.all_instances()] == [
        ("neighbor", "ready")
    ]
    assert [key for key, _ in registry.store.keys("") if "host.a" not in key and "n1" not in key.split("/")] == []


async def test_large_node_is_changed_in_short_steps(registry, put):
    """Planning does not pause, so one command for thousands of services would delay Raft's heartbeats."""
    for number in range(600):
        await put("catalog/register", {**HOST, "Service": {"Service": "big", "ID": f"b{number}"}})
    commands = record_calls(registry, "write")
    await put("catalog/register", {**HOST, "Check": {"Name": "disk"}})
    assert registry.store.counts("default", "big") == (600, 0)
    await put("catalog/deregister", {"Node": "host"})
    assert registry.store.counts("default", "big") == (0, 0)
    assert [len(batch.instances) for batch in commands] == [256, 256, 89] * 2


async def test_each_step_of_a_node_check_continues_after_the_previous_one(registry, put, monkeypatch):
    for number in range(100):
        await put("catalog/register", {**HOST, "Service": {"Service": "big", "ID": f"b{number}"}})
    examined, original = [], InstancePlan._instance_change
    monkeypatch.setattr(InstancePlan, "_instance_change", lambda *args: examined.append(args) or original(*args))
    monkeypatch.setattr(limits, "COMMAND_BYTES_MAX", 4_000)
    await put("catalog/register", {**HOST, "Check": {"Name": "disk"}})
    assert registry.store.counts("default", "big") == (100, 0)
    assert len(examined) < 500


@pytest.mark.parametrize(
    ("path", "body", "service"),
    [
        ("agent/check/fail/c", None, "payments"),
        ("agent/service/maintenance/p1?enable=true", None, "payments"),
        ("agent/check/register", {"Name": "x", "ServiceID": "p1", "TTL": "30s"}, "payments"),
        ("catalog/register", {**HOST, "Check": {"Name": "disk"}}, "ledger"),
    ],
)
async def test_repeating_an_interrupted_request_takes_the_instance_out(registry, put, path, body, service):
    write = registry.write

    async def write_once(command, **options):
        """Leave the state of a write in several steps: the checks have changed, but not the instances."""
        await write(replace(command, instances=()), **options)
        raise errors.Unavailable("no quorum")

    registry.write = write_once
    await put(path, body, 500)
    registry.write = write
    await put(path, body)
    assert registry.store.counts("default", service) == (1, 0)


@pytest.mark.parametrize(
    "body",
    [{"Node": "discovery", "ServiceID": "db:i:1"}, {"Node": "discovery", "CheckID": "service:db:i:1"}, {"Node": "n1"}],
)
async def test_catalog_deregister_refuses_native_instances_and_members(client, registry, put, body):
    instance = "/api/v1/namespaces/default/services/db/instances/i:1"
    assert (await client.request("PUT", instance, {"address": "10.0.0.1"})).status == 201
    before = state(registry)
    await put("catalog/deregister", body, 400)
    await put("catalog/deregister", body, 403, ("register:default/web",))
    assert state(registry) == before


@pytest.mark.parametrize("fills_during_request", [False, True])
@pytest.mark.parametrize(
    ("path", "body", "service"),
    [
        ("agent/check/update/c", {"Status": "critical", "Output": "x" * 999}, "payments"),
        (
            "catalog/register",
            {**EXTERNAL, "Check": {**EXTERNAL["Check"], "Status": "critical", "Output": "x" * 999}},
            "ledger",
        ),
        ("agent/service/deregister/p1", None, "payments"),
        ("catalog/deregister", {"Node": "host"}, "ledger"),
    ],
)
async def test_full_store_accepts_failures_and_deregistrations(
    registry, put, monkeypatch, path, body, service, fills_during_request
):
    write = registry.write

    def fill():
        for limit in ("KEYS_BYTES_MAX", "CONSUL_RECORDS_BYTES_MAX", "CATALOG_BYTES_MAX"):
            monkeypatch.setattr(limits, limit, 1)

    async def fill_and_write(command, **options):
        fill()
        return await write(command, **options)

    registry.write = fill_and_write
    if not fills_during_request:
        fill()
    await put(path, body)
    assert registry.store.counts("default", service)[1] == 0


@pytest.mark.parametrize("limit", ["INSTANCES_MAX", "SERVICES_MAX", "LEASES_MAX"])
async def test_registration_over_a_limit_has_no_effect(registry, put, monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 2)
    before = state(registry)
    await put(REGISTER, {"Name": "new", "Check": PASSING}, 500)
    assert state(registry) == before


async def test_failure_after_the_write_does_not_claim_that_nothing_changed(registry, put):
    async def renew_lease(id):
        raise errors.NotApplied("no leader")

    def operation(catalog):
        check_plan.report(catalog, catalog.check("n1", "c"), "warning", "")

    registry.renew_lease = renew_lease
    with pytest.raises(errors.OutcomeUnknown):
        await CatalogWriter(registry, "test").run(operation)
