"""The conditions of a host, from the components that raise them to the API, the metric and ``status``."""

import logging

from hypothesis import given
from hypothesis import strategies as st

from discovery.base import conditions, limits
from discovery.base.command import PutToken
from discovery.base.conditions import Condition
from discovery.base.credentials import tokens
from discovery.cluster.feed.frames import Sample
from discovery.containers.tracker import telemetry
from discovery.containers.tracker.telemetry import Telemetry
from harness.api.registry import MemoryRegistry
from harness.api.server import serving

ENGINE = Condition("engine", "cannot reach the engine of the container secret-plan", "start it")
ANY = st.builds(Condition, st.just("a"), st.text(max_size=600), st.text(), st.sampled_from(["problem", "advice"]))


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


@given(st.lists(ANY, max_size=30))
def test_list_is_bounded_printable_and_keeps_a_problem(raised):
    kept = conditions.bounded(raised)

    assert len(kept) <= limits.CONDITIONS_MAX
    assert all((each.what + each.remedy).isprintable() for each in kept)
    assert all(len(each.what) <= limits.CONDITION_CHARS_MAX for each in kept)
    assert any(each.kind == "problem" for each in kept) == any(each.kind == "problem" for each in raised)


async def test_raised_condition_is_in_the_api_and_the_metric_until_it_is_cleared():
    registry, raised = MemoryRegistry(), [ENGINE]
    registry.conditions.append(lambda: raised)
    registry.samples.append(lambda: [Sample("lease_expiry_paused", (), len(raised))])
    async with serving(registry) as api:
        listed = (await api.request("GET", "/api/v1/cluster")).json["conditions"]
        metrics = (await api.request("GET", "/metrics")).body
        raised.clear()
        cleared = (await api.request("GET", "/api/v1/cluster")).json["conditions"]

    assert [each["name"] for each in listed] == ["engine", "lease_expiry"]
    assert listed[0]["remedy"] == "start it"
    assert b'discovery_host_condition{condition="engine",host="n1",kind="problem"} 1' in metrics
    assert cleared == []


async def test_only_a_scrape_computes_the_metrics_of_other_hosts():
    """Each strong read at an edge asks a node for the cluster's status, so its cost must not grow with the fleet."""
    registry, calls = MemoryRegistry(), []
    registry.fleet_samples.append(lambda: calls.append("computed") or [Sample("agents_failed", (), 7)])
    async with serving(registry) as api:
        await api.request("GET", "/api/v1/cluster")
        assert calls == []

        metrics = (await api.request("GET", "/metrics")).body
        assert b"discovery_agents_failed 7" in metrics


async def test_client_that_may_read_one_service_gets_only_the_name_of_a_condition():
    registry = MemoryRegistry()
    registry.conditions.append(lambda: [ENGINE])
    text, token = tokens.generate("web", ("read:default/web",))
    registry.apply(PutToken(token))
    async with serving(registry, "none") as api:
        response = await api.request("GET", "/api/v1/cluster", headers={"Authorization": f"Bearer {text}"})

    assert [each["name"] for each in response.json["conditions"]] == ["engine"]
    assert b"secret-plan" not in response.body


def test_tracker_logs_each_new_reason_for_an_outage_once(caplog):
    tracker = Telemetry()
    caplog.set_level(logging.WARNING)

    for reason in ("Connection timeout", "Connection timeout", "not signed by a trusted CA"):
        tracker.registry_unreachable(reason)
        tracker.engine_status("/run/docker.sock", False, reason)

    assert [record.args[0] for record in caplog.records] == 2 * ["Connection timeout"] + 2 * [
        "not signed by a trusted CA"
    ]


def test_tracker_logs_alternating_reasons_once_per_outage(caplog):
    tracker = Telemetry()
    caplog.set_level(logging.WARNING)

    for _ in range(2):
        for reason in 3 * ["503 no leader", "504 queued"]:
            tracker.registry_unreachable(reason)
        tracker.registry_reachable()

    assert [record.args[0] for record in caplog.records] == 2 * ["503 no leader", "504 queued"]


def test_outage_of_the_registry_is_a_condition_only_while_it_lasts():
    clock = Clock()
    tracker = Telemetry(clock)

    tracker.registry_unreachable("401 invalid token")
    assert list(tracker.conditions()) == []

    clock.now += telemetry.OUTAGE_S_MIN
    tracker.registry_unreachable("401 invalid token")
    assert [each.what for each in tracker.conditions()] == ["cannot register its containers: 401 invalid token"]

    clock.now += telemetry.RETRY_S_MAX
    assert list(tracker.conditions()) == [], "no request is waiting any more"


def test_invalid_labels_are_advice_and_a_refusal_by_the_registry_is_a_problem():
    tracker = Telemetry()
    tracker.report_refusal("a", "shop-1", telemetry.INVALID_LABELS, "discovery.port must be a number")
    tracker.report_refusal("b", "shop-2", telemetry.INVALID_LABELS, "discovery.ttl must be a duration")
    tracker.report_refusal("c", "cart", telemetry.REJECTED_BY_REGISTRY, "403")

    refused, invalid = tracker.conditions()

    assert refused.kind == "problem"
    assert "journalctl" in refused.remedy
    assert "journalctl" in invalid.remedy
    assert invalid.kind == "advice"
    assert invalid.what == "has not registered the container shop-1 and 1 more: discovery.port must be a number"
