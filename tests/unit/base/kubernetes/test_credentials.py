"""Credential plugins: caching, refresh, limits and errors."""

import json
from pathlib import Path
from typing import Any

import pytest

from discovery.base.kubernetes import credentials
from discovery.base.kubernetes.credentials import (
    PLUGIN_INTERVAL_S_MIN,
    PLUGIN_VERSIONS,
    CredentialError,
    ExecPlugin,
)
from harness.waiting import eventually

V1 = PLUGIN_VERSIONS[0]


def output(api_version: str = V1, **status: Any) -> str:
    return json.dumps({"kind": "ExecCredential", "apiVersion": api_version, "status": status})


class Plugin:
    """A plugin that prints a file, with a clock that the test sets."""

    def __init__(self, folder: Path) -> None:
        self.file, self.now = folder / "output", 0.0
        self.get = ExecPlugin(["cat", str(self.file)], V1, clock=lambda: self.now).get


def test_token_is_cached_until_shortly_before_it_expires(tmp_path: Path) -> None:
    plugin = Plugin(tmp_path)
    plugin.file.write_text(output(token="one", expirationTimestamp="1970-01-01T00:01:40Z"))
    assert plugin.get().token == "one"
    plugin.file.write_text(output(token="two"))
    plugin.now = 80
    assert plugin.get().token == "one"
    plugin.now = 95
    assert plugin.get().token == "two"


def test_rejected_token_is_renewed_once_for_all_requests(tmp_path: Path) -> None:
    plugin = Plugin(tmp_path)
    plugin.file.write_text(output(token="one"))
    first = plugin.get()
    plugin.file.write_text(output(token="two"))
    assert plugin.get(rejected=first).token == "one", "it has only just run"
    plugin.now += PLUGIN_INTERVAL_S_MIN
    assert plugin.get(rejected=first).token == "two"
    plugin.file.write_text(output(token="three"))
    plugin.now += 1000
    assert plugin.get(rejected=first).token == "two"


def test_failed_plugin_runs_again_after_a_pause(tmp_path: Path) -> None:
    plugin = Plugin(tmp_path)
    for _ in range(2):
        with pytest.raises(CredentialError, match="credential plugin cat failed: exit status 1"):
            plugin.get()
        plugin.file.write_text(output(token="one"))
    plugin.now += PLUGIN_INTERVAL_S_MIN
    assert plugin.get().token == "one"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("s3cr3t", "is not JSON"),
        ('"s3cr3t"', "is not an ExecCredential"),
        (output(token=["s3cr3t"]), "is not an ExecCredential: .*status.token"),
        (output(token="t", expirationTimestamp="s3cr3t"), "expirationTimestamp"),
        (output("s3cr3t", token="t"), "apiVersion"),
        (output(token="s3cr3t\nX: y"), "does not contain a valid token"),
        (output(clientKeyData="s3cr3t"), "both clientCertificateData and clientKeyData"),
        (output(), "must have a token"),
    ],
)
def test_invalid_output_is_not_quoted(tmp_path: Path, text: str, reason: str) -> None:
    plugin = Plugin(tmp_path)
    plugin.file.write_text(text)
    with pytest.raises(CredentialError, match=reason) as caught:
        plugin.get()
    assert "s3cr3t" not in str(caught.value)


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (["sh", "-c", "echo s3cr3t; echo s3cr3t >&2; exit 3"], "exit status 3; run kubectl"),
        (["yes", "s3cr3t"], "output exceeds"),
        (["/nowhere/plugin", "s3cr3t"], "No such file or directory: get it from the wiki"),
        (["true", "s3cr3t\0"], "invalid character"),
    ],
)
def test_failure_shows_no_secret(command: list[str], reason: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(CredentialError, match=reason) as caught:
        ExecPlugin(command, V1, install_hint="get it from the wiki").get()
    assert "s3cr3t" not in str(caught.value) + str(capfd.readouterr())


@pytest.mark.parametrize("prefix", ["", "exec >&-;"], ids=["output open", "output closed"])
def test_hung_plugin_is_killed_with_its_children(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: str) -> None:
    monkeypatch.setattr(credentials, "PLUGIN_S_MAX", 1.0)
    pid_file = tmp_path / "pid"

    def time_out() -> str:
        with pytest.raises(CredentialError, match="timed out after 1 s"):
            ExecPlugin(["sh", "-c", f"{prefix} sleep 600 & echo $! >{pid_file}; wait"], V1).get()
        return pid_file.read_text().strip() if pid_file.exists() else ""

    eventually(time_out)  # on a busy host, the plugin may be killed before it has a child

    def is_dead() -> bool:
        try:
            return ") Z " in Path("/proc", pid_file.read_text().strip(), "stat").read_text()
        except FileNotFoundError, ProcessLookupError:
            return True

    eventually(is_dead)
