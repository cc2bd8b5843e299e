"""The client of an engine: its requests, and the parsing of the event stream."""

import json
from typing import Any

import pytest

from discovery.containers.model.releases import Release
from discovery.containers.tracker.engine import Engine, Event, parse_event
from harness.containers import harmless
from harness.containers.samples import ID, inspection
from harness.fakes.container_engine import FakeEngine


@pytest.fixture
async def fake(tmp_path):
    async with FakeEngine(tmp_path / "engine.sock") as fake:
        yield fake


@pytest.mark.parametrize("release", [Release("Docker", "29.0.0"), Release("Podman", "5.4.2")], ids=str)
async def test_every_request_of_the_client_is_harmless(fake, release):
    """The fake checks the requests when it stops."""
    fake.pose_as(release)
    fake.containers[ID] = inspection()
    fake.overrides |= {"/networks": [], "/events": {}}

    async with Engine(fake.url) as engine:

        async def subscribe():
            async with engine.events() as events:
                return [event async for event in events]

        async def read_past_events():
            return [event async for event in engine.past_network_events()]

        calls = {
            "ping": engine.ping,
            "version": engine.version,
            "identify": engine.identify,
            "events": subscribe,
            "past_network_events": read_past_events,
            "list_containers": engine.list_containers,
            "list_networks": engine.list_networks,
            "inspect": lambda: engine.inspect(ID),
            "was_stopped_by_user": lambda: engine.was_stopped_by_user(ID),
        }
        for call in calls.values():
            await call()

    assert calls.keys() == {name for name in vars(Engine) if not name.startswith("_")}


@pytest.mark.parametrize(
    "request_line",
    [
        "GET /v1.41/containers/c1/archive?path=/etc/resolv.conf",
        "HEAD /v1.41/containers/c1/archive?path=/",
        "GET /v1.41/containers/c1/json?size=1",
        "POST /v1.41/containers/c1/exec",
        "DELETE /v1.41/networks",
    ],
)
def test_request_with_an_effect_is_not_listed_as_harmless(request_line):
    assert harmless.others([request_line]) == [request_line]


@pytest.mark.parametrize(
    ("reported", "backend"),
    [
        (Release("Docker", "29.1.0", "nftables"), "nftables"),
        (Release("Docker", "29.1.0", "nftables+firewalld"), "nftables"),
        (Release("Podman", "4.9.3", "cni"), "cni"),
    ],
)
async def test_engine_is_identified_with_its_backend(fake, reported, backend):
    fake.pose_as(reported)
    async with Engine(fake.url) as engine:
        assert await engine.identify() == Release(reported.product, reported.version, backend)


async def test_backend_stays_unknown_behind_a_proxy_that_refuses_the_request(fake):
    fake.pose_as(Release("Docker", "29.1.0", "nftables"))
    fake.error_statuses["/info"] = 403
    async with Engine(fake.url) as engine:
        assert await engine.identify() == Release("Docker", "29.1.0")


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
