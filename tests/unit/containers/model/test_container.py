"""Parsing of container inspections. Missing and malformed fields are treated as empty."""

import signal
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.containers.model.container import (
    Binding,
    MalformedInspection,
    Network,
    format_exit,
    parse_inspection,
    signal_number,
)
from harness.containers.samples import ID, container, inspection

CHECKS = [{"End": "2026-01-01T00:00:00Z"}, {"End": "2026-01-01T01:00:01.234567891+01:00"}]


def test_all_fields_of_running_container_are_parsed() -> None:
    parsed = container(
        State={"Status": "running", "Pid": 5, "StartedAt": "t", "Health": {"Status": "Starting", "Log": CHECKS}},
        Config={"Labels": {"a": "b"}, "Hostname": "h", "StopSignal": "SIGQUIT", "StopTimeout": 30},
        HostConfig={"NetworkMode": "front"},
        NetworkSettings={
            "Networks": {"front": {"IPAddress": "10.1.0.2", "GlobalIPv6Address": "fd00::2"}},
            "Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}], "9000/tcp": None},
        },
    )
    assert (parsed.short_id, parsed.name, parsed.labels, parsed.incarnation) == (ID[:12], "web-1", {"a": "b"}, ("t", 5))
    assert parsed.alive
    assert not parsed.healthy
    assert parsed.checked_at == datetime(2026, 1, 1, 0, 0, 1, 234567, tzinfo=UTC).timestamp()
    assert parsed.networks == (Network("front", "10.1.0.2", "fd00::2"),)
    assert parsed.published == {"80/tcp": (Binding("0.0.0.0", 8080),), "9000/tcp": ()}
    assert (parsed.stop_signal, parsed.stop_timeout_s) == (signal.SIGQUIT, 30.0)


@pytest.mark.parametrize(
    ("state", "alive"),
    [
        ({"Status": "running", "Pid": 5}, True),
        ({"Status": "running", "Paused": True, "Pid": 5}, True),
        ({"Status": "stopping", "Pid": 5}, True),
        ({"Status": "running", "Pid": 0}, False),
        ({"Status": "restarting", "Running": True, "Pid": 0}, False),
        ({"Status": "exited", "Pid": 5}, False),
        ({"Status": "created"}, False),
        ({}, False),
    ],
)
def test_alive_requires_running_status_and_pid(state: dict[str, Any], alive: bool) -> None:
    assert container(State=state).alive is alive


def test_top_level_address_is_used_when_no_network_is_listed() -> None:
    assert container(NetworkSettings={"IPAddress": "172.17.0.9"}).networks == (Network("bridge", "172.17.0.9"),)
    assert container(NetworkSettings={"IPAddress": "", "Networks": None}).networks == ()


def test_pod_infra_container_is_recognized() -> None:
    assert container(Name="/8af012345678-infra").infra
    assert container(Name="/shop-infra", Config={"Entrypoint": ["/catatonit", "-P"]}).infra
    assert not container(Name="/shop-infra", Config={"Cmd": ["httpd"]}).infra
    assert container(IsInfra=True).infra
    assert not container().infra


def test_shared_network_owner_is_parsed() -> None:
    assert container(HostConfig={"NetworkMode": f"container:{ID}"}).network_owner == ID
    assert container().network_owner == ""


@pytest.mark.parametrize(
    ("code", "oom", "text"),
    [
        (137, True, "exit 137, OOM killed"),
        (137, False, "exit 137, SIGKILL"),
        (143, False, "exit 143, SIGTERM"),
        (1, False, "exit 1"),
        (0, False, "exit 0"),
        (255, False, "exit 255"),
        (None, False, "exit code unknown"),
        (None, True, "exit code unknown, OOM killed"),
    ],
)
def test_format_exit(code: int | None, oom: bool, text: str) -> None:
    assert format_exit(code, oom=oom) == text


@pytest.mark.parametrize(
    ("word", "number"),
    [("SIGTERM", 15), ("TERM", 15), ("term", 15), ("9", 9), (15, 15), ("", 0), ("SIGNAL", 0), (None, 0)],
)
def test_signal_number_accepts_names_and_numbers(word: Any, number: int) -> None:
    assert signal_number(word) == number


def test_inspection_without_id_is_rejected() -> None:
    with pytest.raises(MalformedInspection):
        parse_inspection("/run/d.sock", {"Name": "x"})


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)


@given(st.sampled_from(["Name", "State", "Config", "HostConfig", "NetworkSettings"]), JSON)
def test_malformed_section_is_tolerated(part: str, value: object) -> None:
    assert parse_inspection("/run/d.sock", inspection(**{part: value})).id == ID


@given(st.sampled_from(["Networks", "Ports"]), st.dictionaries(st.text(max_size=5), JSON, max_size=3))
def test_malformed_networks_and_ports_are_tolerated(part: str, value: object) -> None:
    assert parse_inspection("/run/d.sock", inspection(NetworkSettings={part: value})).id == ID
