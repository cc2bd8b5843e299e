"""Which observations confirm a fault."""

from typing import Any

import pytest

from discovery.cli.drill.faults import Fault
from harness.api import cluster_views

NODES = ("n1", "n2", "n3")
CONNECTED = cluster_views.cluster(members=[cluster_views.member("n1", alive=True, last_contact_ms=20)])
SILENT = cluster_views.cluster(members=[cluster_views.member("n1", alive=True, last_contact_ms=1500)])
CLOSED = cluster_views.cluster(members=[cluster_views.member("n1", alive=False, last_contact_ms=None)])


@pytest.mark.parametrize(
    ("action", "views", "reasons"),
    [
        ("kill", (None, CLOSED, CLOSED), ""),
        ("pause", (None, SILENT, SILENT), ""),
        ("partition", (CONNECTED, SILENT, CLOSED), ""),
        ("stop", (CONNECTED, CLOSED, CLOSED), "n1 still responds to HTTP requests"),
        ("kill", (None, CONNECTED, SILENT), "n2 is still in contact with n1"),
        ("partition", (CONNECTED, SILENT, CONNECTED), "n3 is still in contact with n1"),
        ("kill", (None, None, None), "n2 does not respond, n3 does not respond"),
    ],
)
def test_fault_needs_confirmation_from_every_observer(action: str, views: tuple[Any, ...], reasons: str) -> None:
    fault = Fault(action, "n1", NODES)
    for node, view in zip(NODES, views, strict=True):
        assert not fault.confirmed
        fault.observe(node, view)
    assert (fault.confirmed, fault.unconfirmed_reasons) == (not reasons, reasons)


def test_fault_stays_confirmed_after_an_automatic_restart() -> None:
    fault = Fault("kill", "n1", NODES)
    for node, view in zip(NODES, (None, CLOSED, CLOSED), strict=True):
        fault.observe(node, view)
        fault.observe(node, CONNECTED)
    assert fault.confirmed
