"""Script checks: results, limits, what a command inherits, and that none of its processes is left behind."""

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.base.model import Check
from discovery.cluster.catalog.checks.results import SCRIPT_OUTPUT_BYTES_MAX, ConsulCheck, Outcome, Script
from discovery.host.checks import scripts
from harness.waiting import eventually

SCHEDULE = Check("alias", 0, timeout_ms=60_000)
STORED = ConsulCheck("consul/check//n1/c", "", Check("alias", 0, timeout_ms=10), "n1", "host", script_id="c")


def run(*args, timeout_s=60.0):
    return scripts.execute(args, timeout_s, threading.Event())


def wait_dead(pid):
    def is_dead():
        try:
            return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
        except OSError:
            return True

    eventually(is_dead, what=f"the end of process {pid}")


@pytest.mark.parametrize(
    ("command", "status", "output"),
    [
        ("echo ok; echo also >&2", "passing", "ok\nalso\n"),
        ("exit 1", "warning", "Exit code 1"),
        ("echo down; exit 2", "critical", "down\n"),
        ("kill -9 $$", "critical", "Killed by signal 9"),
        ("cat", "passing", "Exit code 0"),
        (r"printf '\033[2J\377'", "passing", "\ufffd[2J\ufffd"),
    ],
)
def test_exit_code_decides_the_status(command, status, output):
    assert run("sh", "-c", command) == Outcome(status, output)


def test_arguments_are_not_interpreted_by_a_shell():
    assert run("echo", "$HOME; *").output == "$HOME; *\n"
    assert run("echo hi") == Outcome("critical", "Cannot run echo hi: No such file or directory")


@pytest.mark.parametrize("source", ["yes", "cat /dev/zero"])
def test_output_is_truncated_without_blocking_the_command(source):
    outcome = run("sh", "-c", f"{source} | head -c 1000000")
    assert outcome.status == "passing"
    assert SCRIPT_OUTPUT_BYTES_MAX - 3 < len(outcome.output.encode()) <= SCRIPT_OUTPUT_BYTES_MAX


def test_command_inherits_no_secret_and_no_descriptor(monkeypatch):
    monkeypatch.setenv("DISCOVERY_TOKEN", "secret")
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", "secret")
    assert "secret" not in run("env").output
    with Path(os.devnull).open() as file:
        os.set_inheritable(file.fileno(), True)
        assert run("ls", "/proc/self/fd").output.split() == ["0", "1", "2", "3"]  # 3 is the listed directory


def test_timeout_kills_the_process_group():
    outcome = run("sh", "-c", "sleep 600 & echo $!; wait", timeout_s=2)
    assert (outcome.status, outcome.output.splitlines()[0]) == ("critical", "Timed out (2s) running check")
    wait_dead(outcome.output.split()[-1])


def test_background_process_neither_delays_the_result_nor_survives():
    outcome = run("sh", "-c", "sleep 600 & echo $!")
    assert outcome.status == "passing"
    wait_dead(outcome.output.strip())


def test_process_group_dies_when_the_daemon_is_killed(tmp_path):
    pid = tmp_path / "pid"
    program = (
        "import sys, threading, discovery.host.checks.scripts as s; s.execute(sys.argv[1:], 600, threading.Event())"
    )
    command = f"sleep 0.5; sleep 600 & echo $! >{pid}; wait"
    with subprocess.Popen([sys.executable, "-c", program, "sh", "-c", command]) as daemon:
        try:
            grandchild = eventually(lambda: pid.exists() and pid.read_text().strip())
        finally:
            daemon.kill()
    wait_dead(grandchild)


async def test_only_a_command_from_the_files_runs_and_only_if_enabled(tmp_path):
    script = Script(("touch", str(tmp_path / "ran")), SCHEDULE)
    disabled, enabled = scripts.Scripts(), scripts.Scripts(enabled=True)
    assert await enabled.run(enabled.bind(STORED)) == Outcome("critical", scripts.UNDEFINED)
    enabled.complete = False
    assert await enabled.run(enabled.bind(STORED)) is None
    assert await enabled.run(replace(STORED, args=script.args)) is None
    disabled.replace({"c": script})
    assert "--checks-scripts" in (await disabled.run(disabled.bind(STORED))).output
    assert not (tmp_path / "ran").exists()
    enabled.replace({"c": script})
    assert enabled.bind(STORED).check == SCHEDULE
    assert (await enabled.run(enabled.bind(STORED))).status == "passing"
    assert (tmp_path / "ran").exists()


async def test_concurrency_is_bounded_and_cancellation_kills(tmp_path, monkeypatch):
    monkeypatch.setattr(scripts, "RUNNING_MAX", 2)
    pids, runner = tmp_path / "pids", scripts.Scripts(enabled=True)
    runner.replace({"c": Script(("sh", "-c", f"echo $$ >>{pids}; sleep 600"), SCHEDULE)})
    tasks = [asyncio.create_task(runner.run(runner.bind(STORED))) for _ in range(5)]
    await asyncio.to_thread(eventually, lambda: pids.exists() and len(pids.read_text().split()) >= 2)
    await asyncio.sleep(0.2)
    started = pids.read_text().split()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert len(started) == 2
    for pid in started:
        wait_dead(pid)
