"""The CNI plugin's protocol behavior: results, errors, and a DEL that never fails."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.cli.cni import dispatch
from discovery.containers.hooks import cni_config, notify
from discovery.containers.hooks.records import Record, RecordDirectory

PREVIOUS = {
    "cniVersion": "1.0.0",
    "interfaces": [{"name": "eth0", "sandbox": "/run/netns/a"}],
    "ips": [{"interface": 0, "address": "10.0.0.7/24", "gateway": "10.0.0.1"}],
    "routes": [{"dst": "0.0.0.0/0"}],
    "dns": {},
}
ENVIRONMENT = {"CNI_CONTAINERID": "c1", "CNI_IFNAME": "eth0", "CNI_NETNS": "/proc/self/ns/net", "CNI_PATH": "/x"}


class Plugin:
    """A caller of the plugin, with its own record directory."""

    def __init__(self, records: RecordDirectory) -> None:
        self.records = records

    def __call__(self, command: str, environment: dict[str, str] | None = None, **config: Any) -> tuple[int, Any]:
        full_config = {"cniVersion": "1.0.0", "name": "pods", "type": "discovery-cni", "service": "web", "wait": 0}
        full_config |= {"directory": self.records.path, "prevResult": PREVIOUS} | config
        return dispatch(command, ENVIRONMENT | (environment or {}), json.dumps(full_config).encode())


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> Iterator[Plugin]:
    monkeypatch.setattr("discovery.cli.cni.DEL_WAIT_S", 0)
    with tempfile.TemporaryDirectory() as path:
        records = RecordDirectory(path)
        with records.listen():
            yield Plugin(records)


def test_version_needs_no_input() -> None:
    assert dispatch("VERSION", {}, b"") == (0, {"cniVersion": "1.0.0", "supportedVersions": ["0.4.0", "1.0.0"]})


@pytest.mark.parametrize("version", ["0.4.0", "1.0.0"])
def test_add_writes_record_and_passes_result_through(plugin: Plugin, version: str) -> None:
    args = {"CNI_ARGS": "IgnoreUnknown=1;K8S_POD_NAME=web-0"}
    assert plugin("ADD", args, cniVersion=version, servers=["http://n1:8500"], ports={"http": 8080}) == (0, PREVIOUS)
    record = plugin.records.read("cni-c1-eth0")
    assert record is not None
    assert (record.id, record.addresses, record.servers) == ("web-0", ("10.0.0.7",), ["http://n1:8500"])
    assert record.labels == {"discovery.service": "web", "discovery.port.http": "8080"}
    space = os.stat("/proc/self/ns/net")
    assert record.space == (space.st_dev, space.st_ino)


def test_add_without_service_or_address_writes_no_record(plugin: Plugin) -> None:
    empty = PREVIOUS | {"ips": []}
    assert plugin("ADD", prevResult=empty) == (0, empty)
    config = {"cniVersion": "1.0.0", "name": "pods", "type": "discovery-cni", "prevResult": PREVIOUS}
    assert dispatch("ADD", ENVIRONMENT, json.dumps(config).encode()) == (0, PREVIOUS)
    assert list(plugin.records.keys()) == []


@pytest.mark.parametrize(
    ("config", "code"),
    [
        ({"cniVersion": "0.2.0"}, cni_config.ERR_INCOMPATIBLE_VERSION),
        ({"prevResult": None}, cni_config.ERR_INVALID_CONFIG),
        ({"service": "not a name"}, cni_config.ERR_INVALID_CONFIG),
        ({"required": "maybe"}, cni_config.ERR_INVALID_CONFIG),
    ],
)
@pytest.mark.parametrize("command", ["ADD", "CHECK"])
def test_invalid_config_returns_cni_error(plugin: Plugin, command: str, config: dict[str, Any], code: int) -> None:
    exit_code, result = plugin(command, **config)
    assert exit_code == 1
    assert result["code"] == code
    assert result["msg"]
    assert list(plugin.records.keys()) == []


@pytest.mark.parametrize(
    ("command", "environment", "data", "code"),
    [
        ("ADD", {}, b"{", cni_config.ERR_DECODING_FAILURE),
        ("ADD", {}, b"[]", cni_config.ERR_DECODING_FAILURE),
        ("ADD", {}, b" " * (2**20 + 1), cni_config.ERR_DECODING_FAILURE),
        ("ADD", {"CNI_CONTAINERID": ""}, b'{"cniVersion": "1.0.0"}', cni_config.ERR_INVALID_ENVIRONMENT),
        ("GC", {}, b"{}", cni_config.ERR_INVALID_ENVIRONMENT),
        ("", {}, b"{}", cni_config.ERR_INVALID_ENVIRONMENT),
    ],
)
def test_malformed_input_returns_cni_error(command: str, environment: dict[str, str], data: bytes, code: int) -> None:
    exit_code, result = dispatch(command, ENVIRONMENT | environment, data)
    assert (exit_code, result["code"]) == (1, code)


def test_add_rejects_missing_network_namespace(plugin: Plugin) -> None:
    assert plugin("ADD", {"CNI_NETNS": "/nonexistent"})[1]["code"] == cni_config.ERR_INVALID_ENVIRONMENT


def test_required_add_fails_when_not_registered_in_time(plugin: Plugin) -> None:
    exit_code, result = plugin("ADD", required=True, wait="10ms")
    assert (exit_code, result["code"]) == (1, cni_config.ERR_TRY_AGAIN_LATER)
    assert plugin.records.is_gone("cni-c1-eth0")


def test_add_returns_as_soon_as_registered(plugin: Plugin, monkeypatch: pytest.MonkeyPatch) -> None:
    def registered(records: RecordDirectory, key: str, record: Record) -> None:
        records.write_leases(key, {"/p": "00aa"}, record.began)

    monkeypatch.setattr("discovery.cli.cni.report_started", registered)
    assert plugin("ADD", required=True, wait="10s") == (0, PREVIOUS)


def test_repeated_add_keeps_record_and_add_after_del_replaces_it(plugin: Plugin) -> None:
    def add() -> Record:
        plugin("ADD")
        record = plugin.records.read("cni-c1-eth0")
        assert record is not None
        return record

    first = add()
    assert add() == first
    plugin.records.write_leases("cni-c1-eth0", {"/p": "00aa"}, first.began)
    plugin("DEL")
    assert add() != first
    _, result = plugin("ADD", required=True, wait="10ms")
    assert result["code"] == cni_config.ERR_TRY_AGAIN_LATER  # the stored lease belongs to the previous container


def test_del_marks_container_gone_and_succeeds_for_unknown_container(plugin: Plugin) -> None:
    plugin("ADD")
    plugin.records.remove("cni-c1-eth1")
    assert plugin("DEL", {"CNI_IFNAME": "eth1"}) == (0, None)
    assert not plugin.records.is_gone("cni-c1-eth0")
    assert plugin("DEL", {"CNI_NETNS": ""}, prevResult=None) == (0, None)
    assert plugin.records.is_gone("cni-c1-eth0")


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"directory": "/proc/1"}', b'{"directory": 3}', b"\xff" * 10])
def test_del_never_fails(data: bytes) -> None:
    assert dispatch("DEL", ENVIRONMENT, data) == (0, None)
    assert dispatch("DEL", {}, data) == (0, None)


def test_check_verifies_record_and_addresses(plugin: Plugin) -> None:
    assert plugin("CHECK")[1]["code"] == cni_config.ERR_PLUGIN
    plugin("ADD")
    assert plugin("CHECK") == (0, None)
    other = PREVIOUS | {"ips": [{"address": "10.0.0.8/24"}]}
    exit_code, result = plugin("CHECK", prevResult=other)
    assert exit_code == 1
    assert "ADD recorded the addresses 10.0.0.7, but the container has 10.0.0.8" in result["msg"]
    plugin("DEL")
    assert plugin("CHECK")[0] == 1


def test_check_starts_missing_hook_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[str] = []
    monkeypatch.setattr(notify, "start_agent", lambda records: started.append(records.path))
    with tempfile.TemporaryDirectory() as path:
        plugin = Plugin(RecordDirectory(path))
        plugin("ADD")
        assert plugin("CHECK") == (0, None)
    assert started == [path, path]


def test_add_clears_gone_marker_and_rewrites_corrupt_record(plugin: Plugin) -> None:
    plugin("ADD")
    plugin("DEL")
    plugin("ADD")
    assert not plugin.records.is_gone("cni-c1-eth0")
    Path(plugin.records.file("cni-c1-eth0.json")).write_text("{")
    assert plugin("ADD") == (0, PREVIOUS)
    assert plugin.records.read("cni-c1-eth0") is not None


def test_unwritable_directory_fails_add_only_if_required(plugin: Plugin) -> None:
    assert plugin("ADD", directory="/proc/1/nothere") == (0, PREVIOUS)
    assert plugin("ADD", directory="/proc/1/nothere", required=True)[1]["code"] == cni_config.ERR_PLUGIN
