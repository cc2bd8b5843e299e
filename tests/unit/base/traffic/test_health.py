"""The health model, over all inputs of up to three checks."""

import itertools

import pytest

from discovery.base.traffic import health

CHECKS = [checks for count in range(4) for checks in itertools.product(health.CHECK_STATUSES, repeat=count)]


@pytest.mark.parametrize("hold", ["draining", "maintenance"])
def test_nothing_publishes_an_instance_on_hold(hold):
    for checks, agent_failed in itertools.product(CHECKS, (False, True)):
        state = health.state(checks, agent_failed=agent_failed, hold=hold)
        assert (state.status, health.as_check(*state)) == (hold, "critical")
        assert not health.is_published(state.status, publish_not_ready=True)


def test_consul_clients_and_dns_agree_with_the_worst_check():
    for checks in CHECKS:
        state = health.state(checks)
        assert health.as_check(*state) == health.worst(checks)
        assert health.is_published(state.status, publish_not_ready=False) == ("critical" not in checks)
        assert health.is_published(state.status, publish_not_ready=True)


def test_failed_agent_counts_as_a_critical_check():
    for checks in CHECKS:
        assert health.state(checks, agent_failed=True) == health.state([*checks, "critical"])


def test_only_draining_and_maintenance_are_holds():
    assert health.hold_of("draining") == "draining"
    assert health.hold_of("maintenance") == "maintenance"
    assert health.hold_of("ready") is None
    assert health.hold_of("not_ready") is None


def test_warning_outlasts_a_hold_and_a_failure():
    assert health.state(["warning"], hold="draining").warning
    assert health.state(["warning", "critical"]).warning
    assert not health.state(["passing"], hold="draining").warning
