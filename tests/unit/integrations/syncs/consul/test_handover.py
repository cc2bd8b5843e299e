"""When a handover counts a service as healthy at its new agent."""

import pytest

from discovery.base.reserved_keys import mirrored
from discovery.integrations.syncs.consul.handover import _is_as_healthy
from discovery.integrations.syncs.consul.handover_plan import Registrations
from discovery.integrations.syncs.consul.objects import Check, HealthEntry, Node, Service


@pytest.mark.parametrize(("name", "is_healthy"), [(mirrored.NO_TRAFFIC, True), ("HTTP", False)])
def test_instance_without_traffic_has_not_failed(name: str, is_healthy: bool) -> None:
    entry = HealthEntry(Node("n1", "10.0.0.1"), Service("web", "web"), (Check("c", name, "critical"),))
    assert _is_as_healthy(entry, Registrations({}, {})) == is_healthy
