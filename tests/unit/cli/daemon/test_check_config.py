"""``discovery check-config``: effective values with their sources, and all errors at once."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from discovery.base.syntax.inputs import LISTEN_RULE
from discovery.cli.root import group
from discovery.cluster.raft.storage.data_dir import DataDirectory
from harness.cluster.certificates import Authority, options

INVALID = """
colour = 1
zone = 5
[dns]
workers = 99
listen = ["127.0.0.1:1", "example.com:2", "nobody"]
[log]
format = "xml"
level = "loud"
"""


def check(*arguments: str, **env: str) -> Result:
    defaults = {"STATE_DIRECTORY": "/nowhere"}
    return CliRunner().invoke(group, ["check-config", *arguments], env=defaults | env)


def json_report(*arguments: str, **env: str) -> dict[str, Any]:
    report: dict[str, Any] = json.loads(check(*arguments, "--json", **env).stdout)
    return report


def test_check_config_prints_each_value_with_its_source(tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text("[dns]\nttl = 3\nworkers = 2\n")
    result = check("--config", str(file), "--network", "blue=10.0.0.0/8", DISCOVERY_DNS_WORKERS="4")
    assert result.exit_code == 0, result.output
    rows = {line.split()[0]: line.split()[1:] for line in result.stdout.splitlines()}
    assert rows["dns.ttl"] == [str(file), "3"]
    assert rows["dns.workers"] == ["DISCOVERY_DNS_WORKERS", "4"]
    assert rows["networks"] == ["--network", "blue=10.0.0.0/8"]
    assert rows["dns.udp_max"] == ["default", "0"]
    assert result.stdout.endswith("\nthe configuration is valid\n")


def test_check_config_reports_all_errors_with_source_key_and_rule(tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text(INVALID)
    line = ("--config", str(file), "--id", "n1", "--peer", "n2=h:0", "--peer", "n3=x", "--tls-cert", "/no/a")
    result = check(*line, DISCOVERY_DNS_UDP_MAX="big")
    assert result.exit_code == 2
    errors = [line.removeprefix("error:  ") for line in result.stderr.splitlines()]
    prefixes = [
        f"{file}: colour: is not a known key",
        "DISCOVERY_DNS_UDP_MAX: must be an integer",
        f"{file}: zone: must be text",
        "--peer: must be HOST:PORT (n2)",
        "--peer: must be HOST:PORT (n3)",
        f"{file}: dns.listen: {LISTEN_RULE} (got 'example.com:2')",
        f"{file}: dns.listen: {LISTEN_RULE} (got 'nobody')",
        "--tls-key (key tls.key): is required",
        f"{file}: dns.workers: must be 1..64 (got 99)",
        f"{file}: log.format: must be one of text, json",
        f"{file}: log.level: must be one of debug, info, warning, error",
        "found 11 error(s)",
    ]
    assert len(errors) == len(prefixes), errors
    assert all(error.startswith(prefix) for error, prefix in zip(sorted(errors), sorted(prefixes), strict=True)), errors


def test_data_directory_of_another_node_is_an_error(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path / "data")
    directory.identity("n1", "cluster.local")
    assert json_report("--data-dir", str(tmp_path / "data"))["faults"] == []
    [error] = json_report("--data-dir", str(tmp_path / "data"), "--id", "n2")["faults"]
    directory.close()
    assert "was created with id n1" in error


@pytest.mark.parametrize(("days", "expected"), [(90, []), (9, ["expires on"])])
def test_expiring_certificate_is_a_note(tmp_path: Path, days: int, expected: list[str]) -> None:
    notes = json_report(*options(Authority(tmp_path).files("n1", days=days)))["notes"]
    assert [word in note for word, note in zip(expected, notes, strict=True)] == [True] * len(expected)


def test_misspelled_variable_is_a_note_but_kubernetes_variables_are_not() -> None:
    notes = json_report(DISCOVERY_DNS_WORKER="2", DISCOVERY_SERVICE_HOST="10.0.0.1")["notes"]
    assert notes == [
        "DISCOVERY_DNS_WORKER is not a known variable and is ignored (did you mean DISCOVERY_DNS_WORKERS?)"
    ]


def test_check_config_fails_beside_a_broken_file_of_init(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    file = tmp_path / "discovery/discovery.toml"
    file.parent.mkdir()
    file.write_text("[dns]\ntll = 3\n")
    result = check(STATE_DIRECTORY="")
    assert result.exit_code == 2
    assert f"{file}: dns.tll: is not a known key" in result.stderr
    assert "is valid" not in result.output


def test_check_config_fails_if_a_service_would_be_left_out(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text('service { name = "web" } check { name = "c" service_id = "front" ttl = "1s" }')
    [fault] = json_report("--services-dir", str(tmp_path))["faults"]
    assert fault.startswith(f"no new service can be added: {tmp_path}/a.hcl: check 'c' is for the service ID 'front'")
