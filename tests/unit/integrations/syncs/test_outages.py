"""Every part of a sync logs each reason once per outage, because the errors of one fault often alternate."""

import threading
import time
from collections.abc import Callable

import pytest

from discovery.integrations.syncs.cluster.remote import Remote
from discovery.integrations.syncs.consul.writer import _Changes
from discovery.integrations.syncs.engine.model import Owner
from discovery.integrations.syncs.engine.records import Scope
from discovery.integrations.syncs.engine.telemetry import Telemetry
from discovery.integrations.syncs.kubernetes.export.copies import Services

REASONS = ("reset", "closed", "reset", "closed")


@pytest.mark.parametrize(
    "create",
    [
        lambda: Scope("", Owner("old", kind="etcd"), threading.RLock(), lambda *changes: None),
        lambda: Services(Remote(["http://127.0.0.1:1"]), lambda *changes, **options: None),
        _Changes,
    ],
    ids=["adapter", "export", "consul"],
)
def test_follower_reports_each_reason_once(create: Callable[[], Scope | Services | _Changes]) -> None:
    receiver = create()
    failed = receiver.outage.failed if isinstance(receiver, Services) else receiver.failed
    assert [failed(reason) for reason in REASONS] == [True, True, False, False]
    receiver.replace([])
    assert failed("closed")


def test_each_failure_of_the_registry_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    telemetry = Telemetry(time.monotonic)
    for reason in REASONS:
        telemetry.registry_failed(reason)
    telemetry.registry_succeeded()
    telemetry.registry_failed("closed")
    assert (caplog.text.count("reset"), caplog.text.count("closed")) == (1, 2)
