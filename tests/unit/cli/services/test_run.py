"""``discovery run`` as a process: its command, its signals, its exit code."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from discovery.cli.services.run import NEVER, Shutdown
from harness.cluster import requirements
from harness.cluster.nodes import eventually
from harness.cluster.processes import alive, children

LEASE = {"lease": {"id": "00aa", "ttl": 1.0, "remaining": 1.0}, "ttl": 1.0}
SHOW_SIGNALS = """
import os, signal, sys
told, tell = os.pipe()  # not signal.pause(): a signal just before it is shown by the next one only
os.set_blocking(tell, False)
signal.set_wakeup_fd(tell)
def show(number, _):
    print("got", signal.Signals(number).name, flush=True)
    if number in (signal.SIGTERM, signal.SIGINT):
        sys.exit(5)
for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
    signal.signal(number, show)
print("up", flush=True)
while True:
    os.read(told, 1)
"""


class Wrapped:
    """A running ``discovery run``; what it and its command write goes to a file."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process = process
        self._output = output

    def output(self) -> str:
        return self._output.read_text()

    def wait_for(self, text: str) -> None:
        eventually(lambda: text in self.output(), 60, f"{text!r} in the output")

    def ended(self) -> int:
        return self.process.wait(60)


@pytest.fixture
def run(server, tmp_path: Path) -> Iterator[Callable[..., Wrapped]]:
    """Starts ``discovery run web … -- COMMAND`` against the server."""
    server.respond_with((200, LEASE))
    started: list[Wrapped] = []

    def start(*command: str, options: tuple[str, ...] = (), url: str = "", prefix: tuple[str, ...] = ()) -> Wrapped:
        output = tmp_path / f"output-{len(started)}"
        line = [
            *prefix,
            sys.executable,
            "-m",
            "discovery",
            "run",
            "web",
            "--address",
            "127.0.0.1",
            "--id",
            "web-0",
            "--ttl",
            "1",
        ]
        with output.open("wb") as out:
            process = subprocess.Popen(
                [*line, *options, "--server", url or server.url, "--", *command],
                stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True,
            )  # fmt: skip
        started.append(Wrapped(process, output))
        return started[-1]

    yield start
    for wrapped in started:
        with suppress(ProcessLookupError):
            os.killpg(wrapped.process.pid, signal.SIGKILL)
        wrapped.process.wait()


def requests(server: Any) -> list[str]:
    """What was asked, without repetitions of the heartbeat."""
    found: list[str] = []
    for asked in list(server.asked):
        line = f"{asked.method} {asked.path.rpartition('/web-0')[2]}"
        if line not in found[-1:]:
            found.append(line)
    return found


def show_signals(run: Callable[..., Wrapped], *options: str) -> Wrapped:
    wrapped: Wrapped = run(sys.executable, "-c", SHOW_SIGNALS, options=options)
    wrapped.wait_for("up\n")
    wrapped.wait_for("registered as web-0")
    return wrapped


def test_it_is_registered_while_the_command_runs(run, server) -> None:
    wrapped = run("sh", "-c", "read line < /dev/null; sleep 0.5; exit 3")
    assert wrapped.ended() == 3
    assert requests(server) == ["PUT ", "PUT /heartbeat?lease=00aa", "PUT /status?lease=00aa", "DELETE ?lease=00aa"]


def test_the_command_that_a_signal_killed_gives_128_and_the_number(run) -> None:
    assert run("sh", "-c", "kill -KILL $$").ended() == 128 + signal.SIGKILL


@pytest.mark.parametrize(("command", "code"), [("/nonexistent/program", 127), ("/etc/passwd", 126)])
def test_a_command_that_cannot_start_is_never_registered(run, server, command: str, code: int) -> None:
    wrapped = run(command)
    assert wrapped.ended() == code
    assert command in wrapped.output()
    assert server.asked == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_that_ends_the_command_drains_and_deregisters_first(run, server, number: signal.Signals) -> None:
    wrapped = show_signals(run)
    wrapped.process.send_signal(number)
    assert wrapped.ended() == 5
    assert f"got {number.name}" in wrapped.output()
    assert requests(server)[-2:] == ["PUT /status?lease=00aa", "DELETE ?lease=00aa"]


def test_other_signals_are_passed_on_and_change_nothing(run, server) -> None:
    wrapped = show_signals(run)
    for number in (signal.SIGHUP, signal.SIGUSR1):
        wrapped.process.send_signal(number)
        wrapped.wait_for(f"got {number.name}")
    assert "DELETE ?lease=00aa" not in requests(server)


def test_while_it_drains_it_stays_registered_and_the_command_is_not_told(run, server) -> None:
    wrapped = show_signals(run, "--drain", "60")
    wrapped.process.send_signal(signal.SIGTERM)
    eventually(lambda: requests(server)[-2:] == ["PUT /status?lease=00aa", "PUT /heartbeat?lease=00aa"], 60)
    assert "got SIGTERM" not in wrapped.output()
    wrapped.process.send_signal(signal.SIGTERM)  # the second one hastens
    assert wrapped.ended() == 5
    assert requests(server)[-1] == "DELETE ?lease=00aa"


# How it ends


def test_a_signal_waits_for_the_instance_to_leave_but_not_for_ever() -> None:
    ending = Shutdown(3, 10)
    assert ending.on_signal(signal.SIGTERM, False, 100) == (False, False)
    assert ending.release(False, 102.9) is None
    assert ending.timeout_s(101) < 1
    assert ending.release(False, 103) == signal.SIGTERM
    assert ending.release(True, 104) is None
    assert ending.kill_at == 113
    assert ending.timeout_s(103) == 10


def test_a_second_signal_is_passed_on_at_once_and_the_grace_runs_from_then() -> None:
    ending = Shutdown(60, 10)
    ending.on_signal(signal.SIGTERM, False, 100)
    assert ending.on_signal(signal.SIGINT, False, 101) == (True, True)
    assert ending.release(True, 105) == signal.SIGTERM
    assert ending.kill_at == 111


def test_the_grace_runs_from_ctrl_c_which_the_command_has_had() -> None:
    ending = Shutdown(60, 10)
    assert ending.on_signal(signal.SIGINT, True, 100) == (False, True)
    assert ending.release(True, 100) is None
    assert ending.kill_at == 110


def test_without_a_grace_nothing_is_killed() -> None:
    ending = Shutdown(3, NEVER)
    ending.on_signal(signal.SIGTERM, False, 100)
    ending.release(True, 100)
    assert ending.kill_at == NEVER
    assert 0 < ending.timeout_s(1e9) < NEVER


def test_after_the_grace_the_command_is_killed_with_all_that_it_started(run, server) -> None:
    stubborn = "trap '' TERM; sh -c 'trap \"\" TERM; echo left $$; while :; do sleep 60; done' & echo up; wait; wait"
    wrapped = run("sh", "-c", stubborn, options=("--grace", "0.2"))
    wrapped.wait_for("up")
    wrapped.wait_for("left ")
    wrapped.wait_for("registered as web-0")
    left = int(wrapped.output().split("left ")[1].split()[0])
    wrapped.process.send_signal(signal.SIGTERM)
    assert wrapped.ended() == 128 + signal.SIGKILL
    assert "killed" in wrapped.output()
    assert not alive(left)
    assert requests(server)[-1] == "DELETE ?lease=00aa"


@pytest.mark.parametrize("number", [signal.SIGALRM, signal.SIGPWR, signal.SIGRTMIN + 3])
def test_every_signal_that_is_for_the_command_comes_there(run, number: int) -> None:
    show = f"import signal; print('up', flush=True) or print('got', int(signal.sigwait([{int(number)}])))"
    blocked = f"import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [{int(number)}])\n{show}"
    wrapped = run(sys.executable, "-c", blocked)
    wrapped.wait_for("up")
    wrapped.process.send_signal(number)
    assert wrapped.ended() == 0
    assert f"got {int(number)}" in wrapped.output()


# Checks


def test_with_a_check_it_is_not_ready_before_the_check_passes_and_again_when_it_fails(
    run, server, second_server
) -> None:
    server.respond_with((200, LEASE | {"status": "ready"}))
    second_server.respond_with((503, {}))
    options = ("--check-http", f"{second_server.url}/healthz", "--check-interval", "0.05", "--check-fall", "2")
    wrapped = run("sleep", "60", options=options)
    wrapped.wait_for("not ready yet: " + second_server.url + "/healthz: 503")
    eventually(lambda: "PUT /heartbeat?lease=00aa" in requests(server), 30)
    assert server.asked[0].json()["status"] == "not_ready"
    assert "PUT /status?lease=00aa" not in requests(server)
    second_server.respond_with((200, {}))
    eventually(lambda: statuses(server) == ["ready"], 30)
    second_server.respond_with((302, {}, {"Location": "/elsewhere"}))
    eventually(lambda: statuses(server) == ["ready", "not_ready"], 30)
    wrapped.wait_for("302: a redirect, which is not followed")
    assert {asked.path for asked in second_server.asked} == {"/healthz"}


def statuses(server: Any) -> list[str]:
    return [asked.json()["status"] for asked in list(server.asked) if "/status" in asked.path]


def test_a_tcp_check_passes_as_soon_as_somebody_listens(run, server) -> None:
    server.respond_with((200, LEASE | {"status": "ready"}))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
        wrapped = run("sleep", "60", options=("--port", f"http={port}", "--check-tcp", "http"))
        wrapped.wait_for("the checks pass: ready")
    eventually(lambda: "ready" in [*(asked.json()["status"] for asked in server.asked[:1]), *statuses(server)], 60)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--check-http", "/healthz"), "no --port"),
        (("--check-tcp", "nothere"), "no --port nothere=N is given"),
        (("--check-tcp", "80", "--status", "maintenance"), "exclude each other"),
    ],
)
def test_a_check_that_makes_no_sense_ends_with_2_before_the_command_starts(run, server, options, said) -> None:
    wrapped = run("sh", "-c", "echo started", options=options)
    assert wrapped.ended() == 2
    assert said in wrapped.output()
    assert "started" not in wrapped.output()
    assert server.asked == []


# As the first process of a container

ORPHANS = """
import os, subprocess, sys, time
for _ in range(20):
    subprocess.run(["sh", "-c", "sleep 0.01 & exit 0"])  # its parent is gone before it
def zombies():
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/stat") as file:
                name, state, parent = file.read().replace("(", "").replace(")", "").split()[1:4]
        except OSError:
            continue
        if name == "sleep" and int(parent) == os.getppid():
            found.append(state)
    return found
deadline = time.monotonic() + 30
while zombies() and time.monotonic() < deadline:
    time.sleep(0.02)
print("parent", os.getppid(), "left", len(zombies()), flush=True)
sys.exit(9)
"""
PID_1 = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")


@pytest.mark.parametrize("first", [True, False], ids=["as PID 1", "below another process"])
def test_it_collects_the_orphans_of_its_command(run, first: bool) -> None:
    if first:
        requirements.require_root()
    wrapped = run(sys.executable, "-c", ORPHANS, prefix=PID_1 if first else ())
    assert wrapped.ended() == 9
    assert "left 0" in wrapped.output()
    assert ("parent 1 left" in wrapped.output()) == first


def test_orphans_come_to_it_and_not_to_pid_1(run) -> None:
    wrapped = run("sh", "-c", "sh -c 'sleep 60 & echo orphan $!'; echo up; exec sleep 60")
    wrapped.wait_for("up")
    orphan = int(wrapped.output().split("orphan ")[1].split()[0])
    assert orphan in children(wrapped.process.pid)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_as_pid_1_it_passes_signals_on_although_the_kernel_keeps_them_from_a_pid_1(run, server, number) -> None:
    requirements.require_root()
    wrapped = run(sys.executable, "-c", SHOW_SIGNALS, prefix=PID_1)
    wrapped.wait_for("up\n")
    wrapped.wait_for("registered as web-0")
    [inside] = eventually(lambda: children(wrapped.process.pid), 60)
    os.kill(inside, number)
    wrapped.wait_for(f"got {number.name}")
    if number != signal.SIGHUP:
        assert wrapped.ended() == 5
        assert requests(server)[-1] == "DELETE ?lease=00aa"


def test_the_command_starts_without_any_server_and_ends_in_time(run) -> None:
    wrapped = run(sys.executable, "-c", SHOW_SIGNALS, url="http://127.0.0.1:1")
    wrapped.wait_for("up\n")
    wrapped.wait_for("no server answered")
    wrapped.process.send_signal(signal.SIGTERM)
    assert wrapped.ended() == 5


def test_it_registers_as_soon_as_a_server_answers(run, server) -> None:
    server.respond_with((503, {"detail": "no leader"}), (503, {"detail": "no leader"}), (200, LEASE))
    wrapped = run("sleep", "60")
    wrapped.wait_for("no leader")
    wrapped.wait_for("registered as web-0")


def test_after_a_404_it_registers_again_by_itself(run, server) -> None:
    server.respond_with((200, LEASE), (404, {"detail": "no such instance"}), (200, LEASE))
    run("sleep", "60")
    heartbeat = "PUT /heartbeat?lease=00aa"
    eventually(lambda: requests(server)[:4] == ["PUT ", heartbeat, "PUT ?lease=00aa", heartbeat], 60)


def test_the_next_token_is_read_as_soon_as_its_file_has_it(run, server, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("first\n")
    run("sleep", "60", options=("--token-file", str(file)))
    eventually(lambda: server.asked, 60)
    assert server.asked[0].headers["Authorization"] == "Bearer first"
    file.write_text("next\n")
    eventually(lambda: server.asked[-1].headers["Authorization"] == "Bearer next", 60)


def test_the_command_does_not_outlive_a_killed_wrapper(run) -> None:
    wrapped = run("sh", "-c", "echo pid $$; exec sleep 60")
    wrapped.wait_for("pid ")
    command = int(wrapped.output().split("pid ")[1].split()[0])
    wrapped.process.kill()
    eventually(lambda: not alive(command), 60, "the end of the command")


def test_signals_that_the_wrapper_holds_back_are_not_blocked_in_the_command(run) -> None:
    wrapped = run("sh", "-c", "grep SigBlk /proc/self/status")
    assert wrapped.ended() == 0
    assert "SigBlk:\t0000000000000000" in wrapped.output()


PATIENT = SHOW_SIGNALS.replace("if number in (signal.SIGTERM, signal.SIGINT)", "if number == signal.SIGTERM")


@contextmanager
def on_terminal(server: Any, output: Path) -> Iterator[tuple[Wrapped, BinaryIO]]:
    """``discovery run`` as the leader of a terminal's session, and the end of that at which a person sits."""
    server.respond_with((200, LEASE))
    terminal, theirs = os.openpty()
    line = [sys.executable, "-m", "discovery", "run", "web", "-a", "127.0.0.1", "--id", "web-0", "--server", server.url]
    with output.open("wb") as out:
        process = subprocess.Popen(
            [*line, "--", sys.executable, "-c", PATIENT], stdin=theirs, stdout=out, stderr=theirs,
            start_new_session=True, preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )  # fmt: skip
    os.close(theirs)
    try:
        with open(terminal, "wb", buffering=0) as person:
            wrapped = Wrapped(process, output)
            wrapped.wait_for("up\n")
            eventually(lambda: len(server.asked) > 1, 60, "the first heartbeat")
            yield wrapped, person
    finally:
        process.kill()
        process.wait()


def test_ctrl_c_reaches_the_command_once(server, tmp_path: Path) -> None:
    """The terminal sends it to the whole foreground group, so it must not be passed on a second time."""
    with on_terminal(server, tmp_path / "output") as (wrapped, person):
        person.write(b"\x03")
        eventually(lambda: requests(server)[-1:] == ["DELETE ?lease=00aa"], 60)
        wrapped.process.send_signal(signal.SIGTERM)
        assert wrapped.ended() == 5
        assert wrapped.output().count("got SIGINT") == 1


def test_the_command_is_told_when_its_terminal_goes_away(server, tmp_path: Path) -> None:
    """The kernel tells the leader of the session alone. Who lives on without a terminal stays registered."""
    with on_terminal(server, tmp_path / "output") as (wrapped, person):
        person.close()
        wrapped.wait_for("got SIGHUP")
        server.respond_with((404, {"detail": "no such instance"}), (200, LEASE))  # of which it cannot tell anybody
        eventually(lambda: "PUT ?lease=00aa" in requests(server), 60)
