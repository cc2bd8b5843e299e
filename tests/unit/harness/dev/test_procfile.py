"""The Procfile runner and the greeting of ``make run``."""

from __future__ import annotations

import io
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster.nodes import eventually
from harness.dev import playground, procfile

ROOT = Path(__file__).parents[4]


def test_parse_returns_commands_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WHO", "me")
    text = "# a comment\n\nn1: serve --id 'n 1'\nweb-1:  run $WHO -- x: y\n"
    assert procfile.parse(text) == {"n1": ["serve", "--id", "n 1"], "web-1": ["run", "me", "--", "x:", "y"]}


@pytest.mark.parametrize(
    ("text", "message"), [("just words", "line 1"), ("a: x\na: y", "line 2: duplicate process name a")]
)
def test_parse_error_names_the_line(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        procfile.parse(text)


def test_exit_of_one_process_is_reported_and_others_keep_running() -> None:
    out = io.StringIO()
    runner = procfile.Runner({"short": ["sh", "-c", "echo hello; exit 3"], "long": ["sleep", "60"]}, out)
    runner.start()
    eventually(lambda: "short | exited (code 3); the other processes keep running" in out.getvalue())
    assert runner.running() == ["long"]
    runner.stop()
    assert "short | hello" in out.getvalue()
    assert "long  | exited (SIGTERM)" in out.getvalue()


def test_process_that_ignores_sigterm_is_killed() -> None:
    out = io.StringIO()
    runner = procfile.Runner({"slow": ["sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.01; done"]}, out)
    runner.start()
    eventually(lambda: "up" in out.getvalue())
    runner.stop(timeout_s=0.1)
    assert "slow | exited (SIGKILL)" in out.getvalue()


def test_missing_program_is_reported() -> None:
    out = io.StringIO()
    runner = procfile.Runner({"a": ["/nonexistent"]}, out)
    runner.start()
    assert out.getvalue() == "a | cannot start /nonexistent: No such file or directory\n"
    assert runner.running() == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_sigint_and_sigterm_stop_all_processes(tmp_path: Path, number: signal.Signals) -> None:
    (tmp_path / "Procfile").write_text("a: sh -c 'echo up; exec sleep 60'\nb: sleep 60\n")
    argv = [sys.executable, "-m", "harness.dev.procfile", "Procfile"]
    process = subprocess.Popen(argv, cwd=tmp_path, stdout=subprocess.PIPE)
    assert process.stdout is not None
    with process.stdout:
        assert process.stdout.readline() == b"a | up\n"
        process.send_signal(number)
        assert set(process.stdout.read().splitlines()) == {
            b"a | exited (SIGTERM)",
            b"b | exited (SIGTERM)",
        }
    assert process.wait(10) == 0


def test_sigusr1_restarts_only_exited_processes(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text("a: sh -c 'echo once; exec sleep 60'\nb: sh -c 'echo up'\n")
    argv = [sys.executable, "-m", "harness.dev.procfile", "Procfile"]
    process = subprocess.Popen(argv, cwd=tmp_path, stdout=subprocess.PIPE)
    assert process.stdout is not None
    with process.stdout:
        # printed by two threads, in any order
        output_of_b = {b"b | up\n", b"b | exited (code 0); the other processes keep running\n"}
        assert {process.stdout.readline() for _ in range(3)} == {b"a | once\n", *output_of_b}
        process.send_signal(signal.SIGUSR1)
        assert {process.stdout.readline() for _ in range(2)} == output_of_b
        process.send_signal(signal.SIGTERM)
        assert b"once" not in process.stdout.read()
    assert process.wait(10) == 0


def test_exit_code_is_1_when_all_processes_have_exited(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text("a: true\n")
    argv = [sys.executable, "-m", "harness.dev.procfile"]
    assert subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, check=False).returncode == 1


def test_greeting_matches_the_repository_procfile() -> None:
    commands = procfile.parse((ROOT / "Procfile").read_text())
    assert playground.servers(commands, "--dns") == ["127.0.0.1:8600", "127.0.0.1:8601", "127.0.0.1:8602"]
    name = playground.sample_name(commands)
    assert name == "hello.default.svc.cluster.local"
    text = playground.greeting(commands, name)
    assert "Web UI: http://127.0.0.1:8500\n" in text
    assert "dig @127.0.0.1 -p 8600 hello.default.svc.cluster.local +short" in text
    assert "resolve hello.default.svc.cluster.local --server http://127.0.0.1:8500" in text
