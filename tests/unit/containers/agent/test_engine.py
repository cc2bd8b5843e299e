"""Lines of an engine's stream of events."""

from __future__ import annotations

import json
from typing import Any

import pytest

from discovery.containers.agent.engine import Event, parse_event


def line(**fields: Any) -> bytes:
    return json.dumps(fields).encode()


def test_an_event_of_a_container_says_which_and_whether_it_is_ours() -> None:
    attributes = {"name": "web", "discovery.service": "web"}
    assert parse_event(line(Type="container", Action="start", Actor={"ID": "c1", "Attributes": attributes})) == Event(
        "start", "c1", True
    )
    assert parse_event(line(Type="container", Action="die", Actor={"ID": "c2", "Attributes": {"name": "x"}})) == Event(
        "die", "c2", False
    )


def test_a_signal_is_told_as_a_number() -> None:
    attributes = {"discovery.service": "web", "signal": "15"}
    found = parse_event(line(Type="container", Action="kill", Actor={"ID": "c1", "Attributes": attributes}))
    assert found == Event("kill", "c1", True, 15)


@pytest.mark.parametrize("signal", ["9" * 4301, "-1", "\u00b2", "SIGNONE"])
def test_a_label_that_is_named_signal_cuts_no_stream(signal: str) -> None:
    """Labels stand among the attributes of each event."""
    attributes = {"discovery.service": "web", "signal": signal}
    found = parse_event(line(Type="container", Action="start", Actor={"ID": "c1", "Attributes": attributes}))
    assert found == Event("start", "c1", True, 0)


@pytest.mark.parametrize(
    "actor",
    [
        {"ID": "n1", "Attributes": {"container": "c1", "name": "front", "type": "bridge"}},  # as Docker says it
        {"ID": "c1", "Attributes": {"name": "web", "image": "", "podId": ""}},  # as Podman does
    ],
)
@pytest.mark.parametrize("action", ["connect", "disconnect"])
def test_a_network_that_came_or_went_is_a_matter_of_its_container(actor: dict[str, Any], action: str) -> None:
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
def test_what_is_no_matter_of_a_container_is_none(text: bytes) -> None:
    assert parse_event(text) is None
