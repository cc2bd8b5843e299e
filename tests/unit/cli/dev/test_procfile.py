"""The Procfile runner and the greeting of ``discovery dev``."""

import io
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from discovery.cli.admin.dev import dev
from discovery.cli.dev import cluster, greeting, procfile
from discovery.cli.dev.console import Console
from harness.waiting import eventually

ROOT = Path(__file__).parents[4]


def test_parse_returns_commands_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WHO", "me")
    text = "# a comment\n\nn1: serve --id 'n 1'\nweb-1:  run $WHO -- x: y\n"
    assert procfile.parse(text) == {"n1": ["serve", "--id", "n 1"], "web-1": ["run", "me", "--", "x:", "y"]}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("just words", "line 1"),
        ("a: x\na: y", "line 2: duplicate process name a"),
        ("\na: 'x", "line 2: No closing"),
        ("", "no processes"),
    ],
)
def test_parse_error_names_the_line(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        procfile.parse(text)


def runner_of(commands: dict[str, list[str]], out: io.StringIO, log_dir: Path | None = None) -> procfile.Runner:
    return procfile.Runner(commands, Console(commands, out, log_dir))


def test_exit_of_one_process_is_reported_and_others_keep_running() -> None:
    out = io.StringIO()
    runner = runner_of({"short": ["sh", "-c", "echo hello; exit 3"], "long": ["sleep", "60"]}, out)
    runner.start()
    eventually(lambda: "short | exited (code 3); the other processes keep running" in out.getvalue())
    assert runner.running() == ["long"]
    runner.stop()
    assert "short | hello" in out.getvalue()
    assert "long  | exited (SIGTERM)" in out.getvalue()


def test_process_that_ignores_sigterm_is_killed() -> None:
    out = io.StringIO()
    runner = runner_of({"slow": ["sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.01; done"]}, out)
    runner.start()
    eventually(lambda: "up" in out.getvalue())
    runner.stop(timeout_s=0.1)
    assert "slow | exited (SIGKILL)" in out.getvalue()


def test_missing_program_is_reported() -> None:
    out = io.StringIO()
    runner = runner_of({"a": ["/nonexistent"]}, out)
    runner.start()
    assert out.getvalue() == "a | cannot start /nonexistent: No such file or directory\n"
    assert runner.running() == []


def test_failed_process_shows_why_and_requested_stop_is_quiet(tmp_path: Path) -> None:
    out = io.StringIO()
    commands = {"a": ["sh", "-c", "echo no such file; exit 3"], "b": ["sh", "-c", "echo up; exec sleep 60"]}
    runner = runner_of(commands, out, tmp_path)
    runner.start()
    eventually(lambda: "exited" in out.getvalue() and (tmp_path / "b.log").read_text())
    runner.stop()
    assert out.getvalue() == "a | no such file\na | exited (code 3); the other processes keep running\n"
    assert (tmp_path / "b.log").read_text() == "up\nexited (SIGTERM)\n"


def with_service(node_script: str) -> dict[str, list[str]]:
    """Return shell commands that look like a service and a node. The shell ignores the words after its script."""
    return {
        "web": ["sh", "-c", "exec sleep 60", "discovery", "run", "web"],
        "n1": ["sh", "-c", node_script, "discovery", "serve"],
    }


def test_service_starts_after_the_nodes_are_ready(tmp_path: Path) -> None:
    out, go = io.StringIO(), tmp_path / "go"
    runner = runner_of(with_service(f"until [ -e {go} ]; do sleep 0.01; done; echo ready id=n1; exec sleep 60"), out)
    runner.start()
    assert runner.running() == ["n1"]
    go.touch()
    eventually(lambda: not runner.starting_nodes())
    runner.start_pending()
    assert runner.running() == ["n1", "web"]
    runner.stop()


def test_service_does_not_wait_for_a_node_that_has_exited() -> None:
    runner = runner_of(with_service("exit 1"), io.StringIO())
    runner.start()
    eventually(lambda: not runner.starting_nodes())
    runner.start_pending()
    assert runner.running() == ["web"]
    runner.stop()


def test_unusable_log_directory_is_named_before_anything_starts(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text(f"a: touch {tmp_path}/started\n")
    result = CliRunner().invoke(dev, ["--procfile", f"{tmp_path}/Procfile", "--log-dir", f"{tmp_path}/Procfile/logs"])
    assert result.exit_code == 1
    assert f"cannot write to {tmp_path}/Procfile/logs: Not a directory; choose another --log-dir" in result.stderr
    assert not (tmp_path / "started").exists()


def undo_nohup() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_termination_signals_stop_all_processes(tmp_path: Path, number: signal.Signals) -> None:
    (tmp_path / "Procfile").write_text("a: sh -c 'echo up; exec sleep 60'\nb: sleep 60\n")
    argv = [sys.executable, "-m", "discovery", "dev", "--procfile", "Procfile"]
    process = subprocess.Popen(argv, cwd=tmp_path, stdout=subprocess.PIPE, preexec_fn=undo_nohup)
    assert process.stdout is not None
    with process.stdout:
        assert process.stdout.readline() == b"a | up\n"
        process.send_signal(number)
        assert set(process.stdout.read().splitlines()) == {
            b"a | exited (SIGTERM)",
            b"b | exited (SIGTERM)",
        }
    assert process.wait(10) == 0


def test_signals_that_arrive_together_stop_all_processes(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text("a: sh -c 'echo up; exec sleep 60'\n")
    argv = [sys.executable, "-m", "discovery", "dev", "--procfile", "Procfile"]
    with subprocess.Popen(argv, cwd=tmp_path, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"a | up\n"
        for _ in range(20_000):
            process.send_signal(signal.SIGTERM)
        try:
            output, _ = process.communicate(timeout=30)
        finally:
            process.kill()
    assert output == b"a | exited (SIGTERM)\n"


def test_sigusr1_restarts_only_exited_processes(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_text("a: sh -c 'echo once; exec sleep 60'\nb: sh -c 'echo up'\n")
    argv = [sys.executable, "-m", "discovery", "dev", "--procfile", "Procfile"]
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
    argv = [sys.executable, "-m", "discovery", "dev", "--procfile", "Procfile"]
    assert subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, check=False).returncode == 1


def test_greeting_matches_the_repository_procfile() -> None:
    commands = procfile.parse((ROOT / "Procfile").read_text())
    assert greeting.servers(commands, "--dns") == ["127.0.0.1:8600", "127.0.0.1:8601", "127.0.0.1:8602"]
    name = greeting.sample_name(commands)
    assert name == "hello.default.svc.cluster.local"
    text = "\n".join([*greeting.greeting(commands, name), ""])
    assert "Web UI: http://127.0.0.1:8500\n" in text
    assert "dig @127.0.0.1 -p 8600 hello.default.svc.cluster.local +short" in text
    assert "resolve hello.default.svc.cluster.local --server http://127.0.0.1:8500" in text


def test_default_cluster_is_the_one_in_the_repository_procfile() -> None:
    def own_arguments(commands):
        lines = (" ".join(command) for command in commands.values())
        return [line.partition("discovery ")[2].partition(" -- ")[0] for line in lines]

    expected = procfile.parse((ROOT / "Procfile").read_text())
    assert own_arguments(cluster.commands(Path(".run"), 0)) == own_arguments(expected)


def test_procfile_may_have_crlf_a_byte_order_mark_and_stray_whitespace(tmp_path: Path) -> None:
    (tmp_path / "Procfile").write_bytes(b"\xef\xbb\xbf \ta:  echo up \r\n\r\n")
    argv = [sys.executable, "-m", "discovery", "dev", "--procfile", "Procfile"]
    assert b"a | up\n" in subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, check=False).stdout


def test_port_in_use_is_named_before_anything_starts() -> None:
    with socket.create_server((cluster.HOST, 0)) as listener:
        port = listener.getsockname()[1]
        result = CliRunner().invoke(dev, ["--port-offset", str(port - cluster.DNS_PORT)])
    assert result.exit_code == 1
    assert re.search(rf"ports are in use: .*{port}.*--port-offset", result.stderr)


def test_greeting_waits_until_every_node_resolves_the_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = procfile.parse((ROOT / "Procfile").read_text())
    for silent, is_greeted in (("127.0.0.1:8602", False), ("", True)):
        monkeypatch.setattr(greeting, "resolves", lambda server, name, silent=silent: server != silent)
        out = io.StringIO()
        greeting.greet(runner_of(commands, out), commands, "")
        assert bool(out.getvalue()) is is_greeted


def test_slow_start_names_the_nodes_and_the_logs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    commands, out = procfile.parse((ROOT / "Procfile").read_text()), io.StringIO()
    polls = iter([["n2"], ["n2"], []])
    runner = Mock(console=Console(commands, out, tmp_path), running=lambda: next(polls), starting_nodes=lambda: ["n2"])
    monkeypatch.setattr(greeting, "PATIENCE_S", 0)
    monkeypatch.setattr(greeting, "resolves", lambda server, name: False)
    greeting.greet(runner, commands, "")
    assert out.getvalue() == f"Still waiting for n2. The logs are in {tmp_path}.\n"
