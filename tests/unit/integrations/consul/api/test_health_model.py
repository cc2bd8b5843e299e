"""Both APIs show one state for a Consul service, whichever of them changes it."""

import pytest

from discovery.base import limits
from discovery.base.command import Evict
from discovery.base.traffic.health import WAS_FAILING
from discovery.cluster.catalog import parsing, service_plan
from discovery.cluster.catalog.check_reaper import CheckReaper
from discovery.cluster.catalog.planner import CatalogPlan
from harness.api.cluster_wide_ids import store_service
from harness.api.legacy_holds import store_legacy_hold

INSTANCE = "/api/v1/namespaces/default/services/m/instances/m"
SERVICE = {"Name": "m", "Address": "10.0.0.7", "Check": {"TTL": "10m", "Status": "passing"}}
HOLD_ID = "_service_maintenance:m"


class Host:
    """A host with an edge and the service ``m``, and an operator."""

    def __init__(self, client, local, registry):
        self.client, self.local, self.registry = client, local, registry
        self.reaper = CheckReaper(registry)

    async def agent(self, path, body=None, expected=200):
        response = await self.local.request("PUT", f"/v1/agent/{path}", body)
        assert response.status == expected, response.body

    async def set_status(self, status, headers=None):
        if self.has_legacy_holds and status in ("draining", "maintenance") and not headers:
            store_legacy_hold(self.registry, "m", "m", status)
            return status
        response = await self.client.request("PUT", f"{INSTANCE}/status", {"status": status}, headers)
        assert response.status == 200, response.body
        return response.json["status"]

    async def status(self):
        """Return the status once the leader is idle, and check that Consul clients agree."""
        while self.reaper._due:
            assert await self.reaper.try_work()
        status = (await self.client.request("GET", INSTANCE)).json["status"]
        passing = (await self.client.request("GET", "/v1/health/service/m?passing")).json
        balancer = await self.local.request("GET", "/v1/agent/health/service/name/m")
        assert (len(passing), balancer.status) == ((1, 200) if status == "ready" else (0, 503))
        return status

    async def critical(self):
        return [check["CheckID"] for check in (await self.client.request("GET", "/v1/health/state/critical")).json]

    def expire(self):
        leases = tuple((lease.id, lease.version, None) for lease in self.registry.store.leases())
        self.registry.apply(Evict(1, leases))

    def records(self):
        return [key for key, _ in self.registry.store.keys("consul/") if "serfHealth" not in key]


@pytest.fixture(params=["legacy holds", "holds"])
async def host(client, registry, request):
    registry.enable_agents()

    host = Host(client, await client.add_edge("e1", "10.0.0.7"), registry)
    host.has_legacy_holds = request.param == "legacy holds"
    host.without_service = host.records()
    await host.agent("service/register", SERVICE)
    return host


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
async def test_hold_has_the_check_id_that_fabio_honours(host, hold):
    assert await host.set_status(hold) == await host.status() == hold
    assert await host.critical() == [HOLD_ID]
    assert await host.set_status("ready") == await host.status() == "ready"
    assert await host.critical() == []


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
async def test_hold_lasts_until_the_operator_ends_it(host, hold):
    await host.set_status(hold)
    for path, body in (
        ("service/register", SERVICE),
        ("service/register?replace-existing-checks", SERVICE),
        ("check/fail/service:m", None),
        ("check/pass/service:m", None),
        ("service/maintenance/m?enable=false", None),
    ):
        await host.agent(path, body)
        assert await host.status() == hold, path
    await host.reaper.start_term()
    assert await host.status() == hold
    host.expire()
    assert await host.status() == hold
    await host.client.add_edge("e1", "10.0.0.7")
    await host.agent("check/pass/service:m")
    assert await host.status() == hold
    assert await host.set_status("ready") == await host.status() == "ready"


@pytest.mark.parametrize("path", ["service/maintenance/m", "maintenance"])
@pytest.mark.parametrize("operator_ends_first", [False, True])
async def test_operator_and_consul_maintenance_end_independently(host, path, operator_ends_first):
    await host.agent(f"{path}?enable=true")
    await host.set_status("maintenance")
    critical = await host.critical()
    assert critical.count(HOLD_ID) == 1
    if operator_ends_first:
        assert await host.set_status("ready") == await host.status() == "maintenance"
    await host.agent(f"{path}?enable=false")
    if not operator_ends_first:
        assert await host.status() == "maintenance"
        await host.set_status("ready")
    assert await host.status() == "ready"


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
async def test_end_of_a_hold_never_publishes_a_failing_service(host, hold):
    await host.set_status(hold)
    await host.agent("check/fail/service:m")
    assert await host.set_status("ready") == "not_ready"


@pytest.mark.parametrize("api", ["consul", "native"])
@pytest.mark.parametrize(
    "hold", ["draining", "maintenance", "service/maintenance/m?enable=true", "maintenance?enable=true"]
)
@pytest.mark.parametrize(("result", "detail"), [("warn", ""), ("fail", WAS_FAILING)])
async def test_deregistration_reports_a_failure_that_a_hold_has_hidden(host, api, hold, result, detail):
    if hold in ("draining", "maintenance"):
        await host.set_status(hold)
    else:
        await host.agent(hold)
    await host.agent(f"check/{result}/service:m")
    if api == "consul":
        await host.agent("service/deregister/m")
    else:
        assert (await host.client.request("DELETE", INSTANCE)).status == 204
    event = (await host.client.request("GET", "/api/v1/events?service=m")).json["events"][-1]
    assert (event["kind"], event["detail"] or "") == ("deregistered", detail)


@pytest.mark.parametrize("api", ["consul", "native"])
async def test_operator_cannot_publish_a_failing_instance(host, api):
    path = INSTANCE if api == "consul" else "/api/v1/namespaces/default/services/n/instances/n"
    await host.agent("check/fail/service:m")
    if api == "native":
        body = {"address": "10.0.0.7", "ports": {"db": 80}, "checks": [{"type": "tcp"}], "status": "not_ready"}
        assert (await host.local.request("PUT", path, body)).status == 201
    revision = host.registry.store.revision
    response = await host.client.request("PUT", f"{path}/status", {"status": "ready"})
    assert (response.json["status"], host.registry.store.revision) == ("not_ready", revision)
    assert "because of its checks" in response.json["notes"][0]


async def test_not_ready_reaches_consul_clients(host):
    assert await host.set_status("not_ready") == await host.status() == "not_ready"


async def test_repeated_maintenance_request_does_not_undo_its_end(host):
    key = {"Idempotency-Key": "on"}
    await host.set_status("maintenance", key)
    await host.set_status("ready")
    await host.set_status("maintenance", key)
    assert await host.status() == "ready"


async def test_maintenance_starts_although_the_idempotency_table_is_full(host, monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_KEYS_MAX", 0)
    await host.set_status("maintenance", {"Idempotency-Key": "on"})
    await host.agent("service/register", SERVICE)
    assert await host.status() == "maintenance"


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
async def test_new_service_gets_a_hold_in_the_same_plan(host, registry, hold):
    await host.agent("service/deregister/m")
    catalog = CatalogPlan(registry.store)
    service_plan.put_service(
        catalog, parsing.service("discovery", {"name": "m", "address": "10.0.0.7"}, datacenter="dc1")
    )
    service_plan.set_legacy_hold(catalog, catalog.service("discovery", "m"), hold)
    catalog.instances.finish()
    await registry.write(catalog.plan.batch())
    assert registry.store.instance("default", "m", "m").spec.status == hold
    await host.reaper.start_term()
    assert await host.reaper.try_work()
    assert registry.store.instance("default", "m", "m").spec.status == hold


@pytest.mark.parametrize("cause", ["deregistration", "expiry", "earlier version"])
async def test_removed_instance_leaves_no_records(host, registry, cause):
    await host.agent("service/maintenance/m?enable=true")
    registry.lead.ready = cause != "earlier version"
    if cause == "expiry":
        lease = (await host.client.request("PUT", INSTANCE, {"address": "10.0.0.7", "ttl": 5})).json["lease"]["id"]
        registry.apply(Evict(1, ((int(lease, 16), 1, None),)))
    else:
        assert (await host.client.request("DELETE", INSTANCE)).status == 204
    await host.agent("check/pass/service:m", expected=404)
    if cause == "earlier version":
        host.reaper._due.clear()
        await host.reaper.start_term()
    assert await host.reaper.try_work()
    assert host.records() == host.without_service


async def test_registration_does_not_inherit_the_records_of_a_removed_instance(host):
    await host.agent("service/maintenance/m?enable=true")
    await host.agent("check/fail/service:m")
    await host.client.request("DELETE", INSTANCE)
    await host.agent("service/register", SERVICE)
    assert await host.status() == "ready"


@pytest.mark.parametrize("node", ["x", "discovery"])
async def test_registration_hides_a_cached_mirror_with_any_instance_id(client, registry, node):
    async def mirrors():
        return [entry["Service"].get("Mirror") for entry in (await client.request("GET", "/v1/health/service/m")).json]

    catalog = {"Node": "x", "Address": "10.0.0.4"}
    assert (await client.request("PUT", "/v1/catalog/register", catalog)).status == 200
    mirror = {"address": "10.0.0.4", "mirror": {"sync": "consul/old", "node": node, "id": "w"}}
    assert (await client.request("PUT", f"{INSTANCE}1", mirror)).status == 201
    assert await mirrors() == ["consul/old"]
    if node == "x":
        await client.request("PUT", "/v1/catalog/register", {**catalog, "Service": {"ID": "w", "Service": "m"}})
    else:
        await store_service(registry, ID="w", Name="m", Address="10.0.0.4")
    assert await mirrors() == [None]
