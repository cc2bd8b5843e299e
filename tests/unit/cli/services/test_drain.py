"""``drain`` and ``maintenance on`` show the effect that the real API computes."""

import asyncio
import json
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from discovery.api.schema.responses.holds import Holds
from discovery.api.schema.responses.instances import InstanceView
from discovery.base import feature_levels
from discovery.base.command import MarkHost
from discovery.base.model import Instance, Mirror
from discovery.base.traffic.calls import CallerName, Tally, Update
from discovery.base.traffic.projects import CallerGroup, PrivateContainer
from harness.api.filled import filled
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.cluster.cli import run_cli

NO_DB = "warning: no ready instance is left in default/db\n"
NO_WEB = "warning: no ready instance is left in default/web\n"


@pytest.fixture
def registry():
    registry = MemoryRegistry()
    registry.enable_agents()
    registry.level = registry.apply_level = feature_levels.LEVEL
    calls = SimpleNamespace(gather=mock.AsyncMock(return_value={}))
    lags = mock.AsyncMock(return_value={})
    registry.agents = SimpleNamespace(calls=calls, claims=None, lags=lags, refusals=mock.Mock())
    return registry


@pytest.fixture
async def api(registry):
    """Serve the only ``db`` on h1, and one ``web`` on each of h1 and h2."""
    async with serving(registry) as client:
        for number in (1, 2):
            await client.request("PUT", f"/api/v1/agents/h{number}", {"address": f"10.0.0.{number}"})
            registry.register(Instance("default", "web", f"w{number}", (f"10.0.0.{number}",), host=f"h{number}"))
        registry.register(Instance("default", "db", "d1", ("10.0.0.1",), host="h1"))
        yield client


async def run(api, line, code=0):
    return await asyncio.to_thread(run_cli, *line.split(), "--server", f"http://127.0.0.1:{api.port}", code=code)


@pytest.mark.parametrize(
    ("line", "warnings"),
    [
        ("drain --host h1", NO_DB),
        ("drain --address 10.0.0.1", NO_DB),
        ("drain db d1", NO_DB),
        ("maintenance on default/db/d1", NO_DB),
        ("drain web --all", NO_WEB),
        ("drain web w1", ""),
        ("drain web --host h1", ""),
        ("drain --host h2", ""),
        ("undrain --host h1", ""),
    ],
)
async def test_warning_names_only_the_emptied_services(api, line, warnings):
    assert (await run(api, line)).stderr == warnings


async def test_host_maintenance_warns_and_keeps_its_standard_output(api):
    result = await run(api, "maintenance on --host h1")

    assert result.stderr.startswith(NO_DB)
    assert result.stdout == "default/db/d1: ready -> maintenance\ndefault/web/w1: ready -> maintenance\n"


async def test_suspect_does_not_count_as_remaining(api, registry):
    registry.apply(MarkHost("h2", True, registry.store.revision))

    assert (await run(api, "drain web w2 --dry-run")).stderr == ""
    assert "default/web, apart from 1 suspect" in (await run(api, "drain web w1")).stderr


async def test_drained_instance_does_not_count_as_remaining(api):
    await run(api, "drain web w2")

    assert (await run(api, "drain web w1")).stderr == NO_WEB


async def test_dry_run_shows_the_effect_and_changes_nothing(api, registry):
    registry.register(Instance("default", "copy", "c1", ("10.0.0.1",), host="h1", mirror=Mirror("consul/dc1")))
    revision = registry.store.revision

    result = await run(api, "maintenance on --host h1 --dry-run")

    rows = [line.split() for line in result.stdout.splitlines()[1:]]
    assert rows == [["default/db", "d1", "1", "0"], ["default/web", "w1", "2", "1"]]
    assert result.stderr == NO_DB
    assert registry.store.revision == revision


@pytest.mark.parametrize("host", ["h11", "10.0.0.1"])
@pytest.mark.parametrize("flags", ["", "--dry-run"])
async def test_maintenance_needs_the_name_of_a_known_host(api, host, flags):
    result = await run(api, f"maintenance on --host {host} {flags}", code=1)

    assert f"no agent or instance has the host {host}" in result.stderr


async def test_dry_run_of_a_maintenance_succeeds_for_a_host_without_instances(api):
    await api.request("PUT", "/api/v1/agents/idle", {"address": "10.0.0.9"})

    result = await run(api, "maintenance on --host idle --dry-run --json")

    assert json.loads(result.stdout) == {"services": []}


@pytest.mark.parametrize("option", ["--host=", "--address="])
async def test_empty_place_is_a_usage_error(api, option):
    assert "must not be empty" in (await run(api, f"drain {option} --dry-run", code=2)).stderr


async def test_namespace_limits_the_effect(api, registry):
    registry.register(Instance("shop", "cart", "c1", ("10.0.0.1",), host="h1"))

    result = await run(api, "drain --host h1 -n shop --dry-run --json")

    assert [each["service"] for each in json.loads(result.stdout)["services"]] == ["cart"]


@pytest.mark.parametrize("query", ["", "host=h1&id=w1", "service=web&host_maintenance=true", "host="])
async def test_effect_needs_a_selection(api, query):
    assert (await api.request("GET", f"/api/v1/holds/effect?{query}")).status == 400


def test_drain_works_with_a_server_that_cannot_tell_the_effect(server, cli):
    instance = filled(InstanceView, {"namespace": "default", "service": "web", "id": "a", "status": "ready"})
    reads = [(200, filled(Holds, {})), (200, instance), (403, {})]
    server.respond_with(*reads, (200, instance | {"status": "draining"}))
    result = cli("drain", "web", "a")
    assert result.exit_code == 0
    assert result.stdout == "default/web/a: ready -> draining\n"
    assert "did not tell which services" in result.stderr

    server.respond_with(*reads)
    assert cli("drain", "web", "a", "--dry-run").exit_code == 1


def count_calls(registry, *services):
    """Let the host h2 report that blog/app called these services a minute ago, and return the mock that is asked."""
    caller = CallerName("service", "blog", "app", "blog")
    seen_ms = int(time.time() - 61) * 1000
    tallies = [Tally("default", name, "80/tcp", caller, connections=7, last_seen_ms=seen_ms) for name in services]
    registry.agents.calls.gather.return_value = {"h2": Update("run", 0, 1, tallies=tuple(tallies))}
    return registry.agents.calls.gather


@pytest.mark.parametrize(
    ("line", "services"),
    [
        ("drain --host h1", ["db", "web"]),
        ("drain web w1 --dry-run", ["web"]),
        ("maintenance on db d1", ["db"]),
        ("maintenance on --host h1", ["db", "web"]),
        ("maintenance on --host h2 --dry-run", ["web"]),
        ("service promote web --host h2 --force", ["web"]),
        ("undrain --host h1", []),
        ("maintenance off --host h1", []),
        ("weight set 5 web w1", []),
    ],
)
async def test_change_names_the_callers_of_its_services_after_one_request(api, registry, line, services):
    gather = count_calls(registry, "db", "other", "web")

    result = await run(api, line)

    notes = [each for each in result.stderr.splitlines() if "affects" in each]
    assert notes == [f"note: this affects the callers of default/{name}: blog/app (1 min ago)" for name in services]
    assert gather.await_count == (1 if services else 0)
    assert "blog" not in result.stdout


@pytest.mark.parametrize("line", ["maintenance on --host h2", "maintenance on --host h2 --dry-run", "drain web w2"])
@pytest.mark.parametrize("setting", ["promote web --host h1 --force", "set web --use-priority"])
async def test_hold_of_a_standby_affects_no_caller(api, registry, line, setting):
    registry.register(Instance("default", "web", "w2", ("10.0.0.2",), host="h2", priority=1))
    await run(api, f"service {setting}")
    count_calls(registry, "web")

    assert "affects" not in (await run(api, line)).stderr


@pytest.mark.parametrize("line", ["maintenance on shop/db/db --dry-run", "maintenance on shop/db/db"])
async def test_hold_names_the_neighbors_whose_calls_are_not_counted(api, registry, line):
    members = [("db", "h1", "back"), ("worker", "h1", "back"), ("proxy", "h1", "front"), ("web", "h2", "back")]
    for name, host, network in members:
        meta = PrivateContainer(name, CallerGroup("shop", (network,))).to_meta()
        registry.register(Instance("shop", name, name, ("172.18.0.2",), host=host, meta=tuple(sorted(meta.items()))))

    result = await run(api, line)

    assert "bare names on the same host are not counted, so this may also affect shop/worker\n" in result.stderr


async def test_long_list_of_services_is_cut_short(api, registry):
    names = [f"s{number:02}" for number in range(17)]
    for name in names:
        registry.register(Instance("default", name, "a", ("10.0.0.2",), host="h2"))
    count_calls(registry, *names)

    lines = (await run(api, "drain --host h2 --dry-run")).stderr.splitlines()

    assert sum("blog/app" in line for line in lines) == 10
    assert lines[-2].endswith("default/s14 and 2 more")


async def test_undrain_says_what_ends_a_drain_by_the_client(api):
    path = "/api/v1/namespaces/default/services/app/instances/a"
    lease = (await api.request("PUT", path, {"address": "10.0.0.9", "ttl": 60})).json["lease"]["id"]
    await api.request("PUT", f"{path}/status?lease={lease}", {"status": "draining"})

    assert "set the status ready" in (await run(api, "undrain app a")).stdout
    assert "set the status ready" in (await run(api, "explain app --skip-resolver", code=None)).stdout

    response = await api.request("PUT", f"{path}/status?lease={lease}", {"status": "ready"})
    assert response.json["status"] == "ready"


async def test_weight_after_the_service_gets_the_right_order(api):
    assert "the weight comes first" in (await run(api, "weight set web w1 0", code=2)).stderr
