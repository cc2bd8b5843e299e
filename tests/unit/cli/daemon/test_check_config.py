"""``discovery check-config``: what would hold and where it is from, or every fault at once."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from discovery.cli.root import group
from discovery.config.validation import LISTEN_RULE
from discovery.raft.storage.data_dir import DataDirectory
from harness.cluster.certificates import Authority, options

FAULTY = """
colour = 1
zone = 5
[dns]
workers = 99
listen = ["127.0.0.1:1", "localhost:2", "nobody"]
[log]
format = "xml"
level = "loud"
"""


def check(*arguments: str, **env: str) -> Result:
    known = {"STATE_DIRECTORY": "/nowhere", "DISCOVERY_CI": None}  # the latter is these tests' own
    return CliRunner().invoke(group, ["check-config", *arguments], env=known | env)


def told(*arguments: str, **env: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(check(*arguments, "--json", **env).stdout)
    return found


def test_it_says_what_would_hold_and_where_each_value_is_from(tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text("[dns]\nttl = 3\nworkers = 2\n")
    result = check("--config", str(file), "--network", "blue=10.0.0.0/8", DISCOVERY_DNS_WORKERS="4")
    assert result.exit_code == 0, result.output
    rows = {line.split()[0]: line.split()[1:] for line in result.stdout.splitlines()}
    assert rows["dns.ttl"] == [str(file), "3"]
    assert rows["dns.workers"] == ["DISCOVERY_DNS_WORKERS", "4"]
    assert rows["networks"] == ["--network", "blue=10.0.0.0/8"]
    assert rows["dns.udp_max"] == ["default", "1232"]
    assert result.stdout.endswith("\nit would start\n")


def test_every_fault_is_named_at_once_with_its_place_key_and_rule(tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text(FAULTY)
    line = ("--config", str(file), "--id", "n1", "--peer", "n2=h:0", "--peer", "n3=x", "--tls-cert", "/no/a")
    result = check(*line, DISCOVERY_DNS_UDP_MAX="big")
    assert result.exit_code == 2
    faults = [line.removeprefix("fault:  ") for line in result.stderr.splitlines()]
    beginnings = [
        f"{file}: colour: is no known key",
        "DISCOVERY_DNS_UDP_MAX: must be an integer",
        f"{file}: zone: must be text",
        "--peer: must be HOST:PORT (n2)",
        "--peer: must be HOST:PORT (n3)",
        f"{file}: dns.listen: {LISTEN_RULE} (got 'localhost:2')",
        f"{file}: dns.listen: {LISTEN_RULE} (got 'nobody')",
        "--tls-key (key tls.key): is required",
        f"{file}: dns.workers: must be 1..64 (got 99)",
        f"{file}: log.format: must be text or json",
        f"{file}: log.level: must be debug or info",
        "11 at fault",
    ]
    assert len(faults) == len(beginnings), faults
    assert all(fault.startswith(begin) for fault, begin in zip(faults, beginnings, strict=True)), faults


def test_the_data_directory_of_another_node_is_a_fault(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path / "data")
    directory.identity("n1", "cluster.local")
    assert told("--data-dir", str(tmp_path / "data"))["faults"] == []
    [fault] = told("--data-dir", str(tmp_path / "data"), "--id", "n2")["faults"]
    directory.close()
    assert "belongs to id n1" in fault


@pytest.mark.parametrize(("days", "said"), [(90, []), (9, ["expires on"])])
def test_a_certificate_that_ends_soon_is_noted(tmp_path: Path, days: int, said: list[str]) -> None:
    notes = told(*options(Authority(tmp_path).files("n1", days=days)))["notes"]
    assert [word in note for word, note in zip(said, notes, strict=True)] == [True] * len(said)


def test_a_misspelt_variable_is_noted_and_those_of_kubernetes_are_not() -> None:
    notes = told(DISCOVERY_DNS_WORKER="2", DISCOVERY_SERVICE_HOST="10.0.0.1")["notes"]
    assert notes == ["DISCOVERY_DNS_WORKER is no option and is ignored (did you mean DISCOVERY_DNS_WORKERS?)"]
