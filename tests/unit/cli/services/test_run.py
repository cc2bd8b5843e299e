"""``discovery run`` as a process: its command, signals and exit code."""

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
from harness.cluster.processes import alive, children
from harness.waiting import eventually

LEASE = {"lease": {"id": "00aa", "ttl": 1.0, "remaining": 1.0}, "ttl": 1.0}
FREE = (404, {"detail": "no such instance"})  # the response to the read before the first registration
REGISTER = ["GET ", "PUT ?if_revision=0"]
SHOW_SIGNALS = """
import os, signal, sys
reader, writer = os.pipe()  # signal.pause() would miss a signal that arrives just before it
os.set_blocking(writer, False)
signal.set_wakeup_fd(writer)
def show(number, _):
    print("got", signal.Signals(number).name, flush=True)
    if number in (signal.SIGTERM, signal.SIGINT):
        sys.exit(5)
for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
    signal.signal(number, show)
print("up", flush=True)
while True:
    os.read(reader, 1)
"""


class Wrapped:
    """A running ``discovery run``. Its output and that of its command go to a file."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process = process
        self._output = output

    def output(self) -> str:
        return self._output.read_text()

    def wait_for(self, text: str) -> None:
        eventually(lambda: text in self.output(), 60, f"{text!r} in the output")

    def exit_code(self) -> int:
        return self.process.wait(60)


@pytest.fixture
def run(server, tmp_path: Path) -> Iterator[Callable[..., Wrapped]]:
    """Return a function that starts ``discovery run web … -- COMMAND`` against the server."""
    server.respond_with(FREE, (200, LEASE))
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
    """Return the requests received, with consecutive duplicates removed."""
    lines: list[str] = []
    for request in list(server.requests):
        line = f"{request.method} {request.path.rpartition('/web-0')[2]}"
        if line not in lines[-1:]:
            lines.append(line)
    return lines


@pytest.mark.parametrize("locale", [(), ("LC_CTYPE=C",), ("LC_CTYPE=C.UTF-8",)])
def test_command_gets_the_locale_of_the_caller(run, locale: tuple[str, ...]) -> None:
    wrapped = run("env", prefix=("env", "-u", "LANG", "-u", "LC_ALL", "-u", "LC_CTYPE", *locale))
    assert wrapped.exit_code() == 0
    assert [line for line in wrapped.output().splitlines() if line.startswith("LC_CTYPE=")] == list(locale)


def show_signals(run: Callable[..., Wrapped], *options: str) -> Wrapped:
    wrapped: Wrapped = run(sys.executable, "-c", SHOW_SIGNALS, options=options)
    wrapped.wait_for("up\n")
    wrapped.wait_for("registered as web-0")
    return wrapped


def test_instance_is_registered_while_the_command_runs(run, server) -> None:
    wrapped = run("sh", "-c", "read line < /dev/null; sleep 0.5; exit 3")
    assert wrapped.exit_code() == 3
    delete = "DELETE ?detail=the+command+failed%3A+exit+status+3&planned=false&lease=00aa"
    assert requests(server) == [*REGISTER, "PUT /heartbeat?lease=00aa", "PUT /status?lease=00aa", delete]


def test_exit_code_is_128_plus_the_fatal_signal(run) -> None:
    assert run("sh", "-c", "kill -KILL $$").exit_code() == 128 + signal.SIGKILL


@pytest.mark.parametrize(("command", "code"), [("/nonexistent/program", 127), ("/etc/passwd", 126)])
def test_command_that_cannot_start_is_never_registered(run, server, command: str, code: int) -> None:
    wrapped = run(command)
    assert wrapped.exit_code() == code
    assert command in wrapped.output()
    assert server.requests == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_termination_signal_drains_and_deregisters_first(run, server, number: signal.Signals) -> None:
    wrapped = show_signals(run)
    wrapped.process.send_signal(number)
    assert wrapped.exit_code() == 5
    assert f"got {number.name}" in wrapped.output()
    assert requests(server)[-2:] == ["PUT /status?lease=00aa", "DELETE ?lease=00aa"]


def test_other_signals_are_forwarded_without_deregistering(run, server) -> None:
    wrapped = show_signals(run)
    for number in (signal.SIGHUP, signal.SIGUSR1):
        wrapped.process.send_signal(number)
        wrapped.wait_for(f"got {number.name}")
    assert "DELETE ?lease=00aa" not in requests(server)


def test_signal_is_deferred_during_the_drain(run, server) -> None:
    wrapped = show_signals(run, "--drain", "60")
    wrapped.process.send_signal(signal.SIGTERM)
    eventually(lambda: requests(server)[-2:] == ["PUT /status?lease=00aa", "PUT /heartbeat?lease=00aa"], 60)
    assert "got SIGTERM" not in wrapped.output()
    wrapped.process.send_signal(signal.SIGTERM)  # the second signal skips the drain
    assert wrapped.exit_code() == 5
    assert requests(server)[-1] == "DELETE ?lease=00aa"


@pytest.mark.parametrize(
    ("number", "detail"),
    [
        (signal.SIGKILL, "detail=the+command+failed%3A+exit+status+137&planned=false&"),
        (signal.SIGTERM, ""),  # systemd signals all processes of a unit
    ],
)
def test_crash_during_the_drain_is_reported(run, server, number: signal.Signals, detail: str) -> None:
    wrapped = run("sleep", "600", options=("--drain", "600"))
    wrapped.wait_for("registered as web-0")
    wrapped.process.send_signal(signal.SIGTERM)
    eventually(lambda: "PUT /status?lease=00aa" in requests(server), 60)
    [command] = children(wrapped.process.pid)
    os.kill(command, number)
    assert wrapped.exit_code() == 128 + number
    assert requests(server)[-1] == f"DELETE ?{detail}lease=00aa"
    assert ("KillMode=mixed" in wrapped.output()) == (number == signal.SIGTERM)


def test_check_that_fails_during_maintenance_is_reported_at_the_end(run, server, second_server) -> None:
    server.respond_with(FREE, (200, LEASE | {"status": "ready"}))
    second_server.respond_with((200, {}))
    wrapped = run("sleep", "600", options=("--check-http", f"{second_server.url}/", "--check-interval", "0.05"))
    eventually(lambda: "PUT /heartbeat?lease=00aa" in requests(server), 60)
    server.respond_with((200, LEASE | {"status": "maintenance"}))
    second_server.respond_with((503, {}))
    eventually(lambda: "keep_drain" in "".join(requests(server)) and statuses(server)[-1] == "not_ready", 60)
    wrapped.process.send_signal(signal.SIGTERM)
    wrapped.exit_code()
    assert requests(server)[-1] == "DELETE ?detail=its+check+was+failing&lease=00aa"


# Shutdown


def test_shutdown_defers_the_signal_until_a_timeout() -> None:
    shutdown = Shutdown(3, 10)
    assert shutdown.on_signal(signal.SIGTERM, False, 100) == (False, False)
    assert shutdown.release(False, 102.9) is None
    assert shutdown.timeout_s(101) < 1
    assert shutdown.release(False, 103) == signal.SIGTERM
    assert shutdown.release(True, 104) is None
    assert shutdown.kill_at == 113
    assert shutdown.timeout_s(103) == 10


def test_shutdown_forwards_a_second_signal_and_starts_the_grace_period() -> None:
    shutdown = Shutdown(60, 10)
    shutdown.on_signal(signal.SIGTERM, False, 100)
    assert shutdown.on_signal(signal.SIGINT, False, 101) == (True, True)
    assert shutdown.release(True, 105) == signal.SIGTERM
    assert shutdown.kill_at == 111


def test_shutdown_grace_period_starts_at_ctrl_c() -> None:
    shutdown = Shutdown(60, 10)
    assert shutdown.on_signal(signal.SIGINT, True, 100) == (False, True)
    assert shutdown.release(True, 100) is None
    assert shutdown.kill_at == 110


def test_shutdown_without_grace_never_kills() -> None:
    shutdown = Shutdown(3, NEVER)
    shutdown.on_signal(signal.SIGTERM, False, 100)
    shutdown.release(True, 100)
    assert shutdown.kill_at == NEVER
    assert 0 < shutdown.timeout_s(1e9) < NEVER


def test_grace_expiry_kills_the_command_and_its_descendants(run, server) -> None:
    stubborn = "trap '' TERM; sh -c 'trap \"\" TERM; echo left $$; while :; do sleep 60; done' & echo up; wait; wait"
    wrapped = run("sh", "-c", stubborn, options=("--grace", "0.2"))
    wrapped.wait_for("up")
    wrapped.wait_for("left ")
    wrapped.wait_for("registered as web-0")
    descendant = int(wrapped.output().split("left ")[1].split()[0])
    wrapped.process.send_signal(signal.SIGTERM)
    assert wrapped.exit_code() == 128 + signal.SIGKILL
    assert "killed" in wrapped.output()
    assert not alive(descendant)
    assert requests(server)[-1] == "DELETE ?lease=00aa"


@pytest.mark.parametrize("number", [signal.SIGALRM, signal.SIGPWR, signal.SIGRTMIN + 3])
def test_uncommon_signals_are_forwarded(run, number: int) -> None:
    show = f"import signal; print('up', flush=True) or print('got', int(signal.sigwait([{int(number)}])))"
    blocked = f"import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [{int(number)}])\n{show}"
    wrapped = run(sys.executable, "-c", blocked)
    wrapped.wait_for("up")
    wrapped.process.send_signal(number)
    assert wrapped.exit_code() == 0
    assert f"got {int(number)}" in wrapped.output()


# Checks


def test_http_check_controls_readiness(run, server, second_server) -> None:
    server.respond_with(FREE, (200, LEASE | {"status": "ready"}))
    second_server.respond_with((503, {}))
    options = ("--check-http", f"{second_server.url}/healthz", "--check-interval", "0.05", "--check-fall", "2")
    wrapped = run("sleep", "60", options=options)
    wrapped.wait_for("not ready yet: " + second_server.url + "/healthz: 503")
    eventually(lambda: "PUT /heartbeat?lease=00aa" in requests(server), 30)
    assert server.requests[1].json()["status"] == "not_ready"
    assert "PUT /status?lease=00aa" not in requests(server)
    second_server.respond_with((200, {}))
    eventually(lambda: statuses(server) == ["ready"], 30)
    second_server.respond_with((302, {}, {"Location": "/elsewhere"}))
    eventually(lambda: statuses(server) == ["ready", "not_ready"], 30)
    wrapped.wait_for("302: redirects are not followed")
    assert {request.path for request in second_server.requests} == {"/healthz"}


def statuses(server: Any) -> list[str]:
    return [request.json()["status"] for request in list(server.requests) if "/status" in request.path]


def test_tcp_check_passes_once_the_port_listens(run, server) -> None:
    server.respond_with(FREE, (200, LEASE | {"status": "ready"}))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
        wrapped = run("sleep", "60", options=("--port", f"http={port}", "--check-tcp", "http"))
        wrapped.wait_for("checks passed: ready")
    eventually(
        lambda: "ready" in [*(request.json()["status"] for request in server.requests[1:2]), *statuses(server)], 60
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--check-http", "/healthz"), "there is no TCP port to check"),
        (("--check-tcp", "nothere"), "unknown port name: add --port nothere=N"),
        (("--check-tcp", "80", "--status", "maintenance"), "cannot be combined with a check"),
    ],
)
def test_invalid_check_exits_2_before_the_command_starts(run, server, options, message) -> None:
    wrapped = run("sh", "-c", "echo started", options=options)
    assert wrapped.exit_code() == 2
    assert message in wrapped.output()
    assert "started" not in wrapped.output()
    assert server.requests == []


# As PID 1 of a container

ORPHANS = """
import os, subprocess, sys, time
leave_orphan = ["sh", "-c", "sleep 0.01 >/dev/null & echo $!"]  # sleep outlives its parent
orphans = [int(subprocess.check_output(leave_orphan)) for _ in range(20)]
deadline = time.monotonic() + 30
while orphans and time.monotonic() < deadline:
    time.sleep(0.02)
    orphans = [pid for pid in orphans if os.path.exists(f"/proc/{pid}")]  # a process is there until it is reaped
print("parent", os.getppid(), "left", len(orphans), flush=True)
sys.exit(9)
"""
PID_1 = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")


@pytest.mark.parametrize(
    "first", [pytest.param(True, marks=pytest.mark.system), False], ids=["as PID 1", "below another process"]
)
def test_orphans_are_reaped(run, first: bool) -> None:
    if first:
        requirements.require_root()
    wrapped = run(sys.executable, "-c", ORPHANS, prefix=PID_1 if first else ())
    assert wrapped.exit_code() == 9
    assert "left 0" in wrapped.output()
    assert ("parent 1 left" in wrapped.output()) == first


def test_orphans_are_adopted_as_subreaper(run) -> None:
    wrapped = run("sh", "-c", "sh -c 'sleep 60 & echo orphan $!'; echo up; exec sleep 60")
    wrapped.wait_for("up")
    orphan = int(wrapped.output().split("orphan ")[1].split()[0])
    assert orphan in children(wrapped.process.pid)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
@pytest.mark.system
def test_signals_are_forwarded_as_pid_1(run, server, number) -> None:
    requirements.require_root()
    wrapped = run(sys.executable, "-c", SHOW_SIGNALS, prefix=PID_1)
    wrapped.wait_for("up\n")
    wrapped.wait_for("registered as web-0")
    [inside] = eventually(lambda: children(wrapped.process.pid), 60)
    os.kill(inside, number)
    wrapped.wait_for(f"got {number.name}")
    if number != signal.SIGHUP:
        assert wrapped.exit_code() == 5
        assert requests(server)[-1] == "DELETE ?lease=00aa"


def test_command_starts_and_stops_without_a_server(run) -> None:
    wrapped = run(sys.executable, "-c", SHOW_SIGNALS, url="http://127.0.0.1:1")
    wrapped.wait_for("up\n")
    wrapped.wait_for("no server answered")
    wrapped.process.send_signal(signal.SIGTERM)
    assert wrapped.exit_code() == 5


def test_registration_is_retried_until_a_server_accepts_it(run, server) -> None:
    server.respond_with((503, {"detail": "no leader"}), (503, {"detail": "no leader"}), (200, LEASE))
    wrapped = run("sleep", "60")
    wrapped.wait_for("no leader")
    wrapped.wait_for("registered as web-0")


def test_heartbeat_404_registers_again(run, server) -> None:
    server.respond_with(FREE, (200, LEASE), (404, {"detail": "no such instance"}), (200, LEASE))
    run("sleep", "60")
    heartbeat = "PUT /heartbeat?lease=00aa"
    eventually(lambda: requests(server)[:5] == [*REGISTER, heartbeat, "PUT ?lease=00aa", heartbeat], 60)


def test_rotated_token_file_is_used(run, server, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("first\n")
    run("sleep", "60", options=("--token-file", str(file)))
    eventually(lambda: server.requests, 60)
    assert server.requests[0].headers["Authorization"] == "Bearer first"
    file.write_text("next\n")
    eventually(lambda: server.requests[-1].headers["Authorization"] == "Bearer next", 60)


def test_command_dies_when_the_wrapper_is_killed(run) -> None:
    wrapped = run("sh", "-c", "echo pid $$; exec sleep 60")
    wrapped.wait_for("pid ")
    command = int(wrapped.output().split("pid ")[1].split()[0])
    wrapped.process.kill()
    eventually(lambda: not alive(command), 60, "the end of the command")


def test_command_starts_with_no_blocked_signals(run) -> None:
    wrapped = run("sh", "-c", "grep SigBlk /proc/self/status")
    assert wrapped.exit_code() == 0
    assert "SigBlk:\t0000000000000000" in wrapped.output()


SURVIVES_SIGINT = SHOW_SIGNALS.replace("if number in (signal.SIGTERM, signal.SIGINT)", "if number == signal.SIGTERM")


@contextmanager
def on_terminal(server: Any, output: Path) -> Iterator[tuple[Wrapped, BinaryIO]]:
    """Start ``discovery run`` as a terminal's session leader, and yield it with the terminal's master side."""
    server.respond_with(FREE, (200, LEASE))
    terminal, slave = os.openpty()
    line = [sys.executable, "-m", "discovery", "run", "web", "-a", "127.0.0.1", "--id", "web-0", "--server", server.url]
    with output.open("wb") as out:
        process = subprocess.Popen(
            [*line, "--", sys.executable, "-c", SURVIVES_SIGINT], stdin=slave, stdout=out, stderr=slave,
            start_new_session=True, preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )  # fmt: skip
    os.close(slave)
    try:
        with open(terminal, "wb", buffering=0) as master:
            wrapped = Wrapped(process, output)
            wrapped.wait_for("up\n")
            eventually(lambda: len(server.requests) > 1, 60, "the first heartbeat")
            yield wrapped, master
    finally:
        process.kill()
        process.wait()


def test_ctrl_c_reaches_the_command_once(server, tmp_path: Path) -> None:
    """The terminal signals the entire foreground process group, so the wrapper must not forward the signal."""
    with on_terminal(server, tmp_path / "output") as (wrapped, master):
        master.write(b"\x03")
        eventually(lambda: requests(server)[-1:] == ["DELETE ?lease=00aa"], 60)
        wrapped.process.send_signal(signal.SIGTERM)
        assert wrapped.exit_code() == 5
        assert wrapped.output().count("got SIGINT") == 1


def test_sighup_is_forwarded_when_the_terminal_closes(server, tmp_path: Path) -> None:
    """The kernel signals only the session leader. A command that survives without a terminal stays registered."""
    with on_terminal(server, tmp_path / "output") as (wrapped, master):
        master.close()
        wrapped.wait_for("got SIGHUP")
        server.respond_with((404, {"detail": "no such instance"}), (200, LEASE))  # the wrapper can no longer log this
        eventually(lambda: "PUT ?lease=00aa" in requests(server), 60)


def test_empty_token_file_prints_a_warning(run, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.touch()
    wrapped = run("true", options=("--token-file", str(file)))
    assert wrapped.exit_code() == 0
    assert f"warning: the token file {file} is empty" in wrapped.output()
