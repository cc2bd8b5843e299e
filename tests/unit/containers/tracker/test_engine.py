"""Parsing of an engine's event stream."""

from __future__ import annotations

import json
from typing import Any

import pytest

from discovery.containers.tracker.engine import Event, parse_event


def line(**fields: Any) -> bytes:
    return json.dumps(fields).encode()


def test_container_event_has_id_and_attributes() -> None:
    attributes = {"name": "web", "discovery.service": "web"}
    assert parse_event(line(Type="container", Action="start", Actor={"ID": "c1", "Attributes": attributes})) == Event(
        "start", "c1", attributes
    )
    assert parse_event(line(Type="container", Action="die", Actor={"ID": "c2", "Attributes": {"name": "x"}})) == Event(
        "die", "c2", {"name": "x"}
    )


def test_kill_event_has_signal_number() -> None:
    attributes = {"discovery.service": "web", "signal": "15"}
    event = parse_event(line(Type="container", Action="kill", Actor={"ID": "c1", "Attributes": attributes}))
    assert event == Event("kill", "c1", attributes, 15)


@pytest.mark.parametrize("signal", ["9" * 4301, "-1", "\u00b2", "SIGNONE"])
def test_label_named_signal_does_not_break_parsing(signal: str) -> None:
    """Labels appear among the attributes of every event."""
    attributes = {"discovery.service": "web", "signal": signal}
    event = parse_event(line(Type="container", Action="start", Actor={"ID": "c1", "Attributes": attributes}))
    assert event == Event("start", "c1", attributes, 0)


@pytest.mark.parametrize(
    "actor",
    [
        {"ID": "n1", "Attributes": {"container": "c1", "name": "front", "type": "bridge"}},  # Docker
        {"ID": "c1", "Attributes": {"name": "web", "image": "", "podId": ""}},  # Podman
    ],
)
@pytest.mark.parametrize("action", ["connect", "disconnect"])
def test_network_event_is_attributed_to_its_container(actor: dict[str, Any], action: str) -> None:
    assert parse_event(line(Type="network", Action=action, Actor=actor)) == Event(f"network {action}", "c1", None)


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"{",
        b"[]",
        b"3",
        b'{"Type": "image", "Action": "pull", "Actor": {"ID": "i1"}}',
        b'{"Type": "container"}',
        b"[" * 100_000,
    ],
)
def test_malformed_or_unrelated_line_is_ignored(text: bytes) -> None:
    assert parse_event(text) is None
