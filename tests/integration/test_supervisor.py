"""The real supervisor with fake children: restarts, shutdown and cleanup."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from discovery.supervisor.child import RESTART_S_MAX, STABLE_UPTIME_S, Child
from discovery.supervisor.main import FORCE_STOP_AFTER_S
from harness.cluster.processes import alive, children
from harness.waiting import eventually

STAND_INS = Path(__file__).with_name("stand_ins")
PYTHONPATH = os.pathsep.join([str(STAND_INS), *filter(None, [os.environ.get("PYTHONPATH")])])


class Supervised:
    """A running supervisor, with its stdout, its stderr and its children's notes in files."""

    def __init__(self, folder: Path, mode: str, http: str) -> None:
        self.folder = folder
        environment = os.environ | {
            "MODE": mode,
            "NOTES": str(folder / "notes"),
            "PYTHONPATH": PYTHONPATH,
            "RUNTIME_DIRECTORY": str(folder),
        }
        (folder / "notes").touch()
        with (folder / "out").open("wb") as out, (folder / "err").open("wb") as err:
            self.process = subprocess.Popen(
                [sys.executable, "-P", str(STAND_INS / "supervise.py"), http], env=environment, stdout=out, stderr=err
            )

    def text(self, name: str) -> str:
        return (self.folder / name).read_text()

    def notes(self, start: str) -> list[str]:
        return [line for line in self.text("notes").splitlines() if line.startswith(start)]

    def pids(self, start: str) -> list[int]:
        return [int(line.split()[-1]) for line in self.notes(start)]

    def until(self, condition: Callable[[], object]) -> None:
        eventually(condition, 30, f"the condition; {self.text('notes')} {self.text('err')}")

    def until_noted(self, start: str, times: int = 1) -> None:
        self.until(lambda: len(self.notes(start)) >= times)

    def until_ready(self) -> None:
        self.until(lambda: "ready " in self.text("out"))
        self.until_noted("worker ", 2)

    def exit_code(self) -> int:
        return self.process.wait(20)


Start = Callable[..., Supervised]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started: list[Supervised] = []

    def make(mode: str = "ready", http: str = "127.0.0.1:0") -> Supervised:
        started.append(Supervised(tmp_path, mode, http))
        return started[-1]

    yield make
    for supervised in started:
        if supervised.process.poll() is None:
            supervised.process.kill()
            supervised.process.wait()


def test_ready_line_is_printed_once_across_node_restarts(start: Start) -> None:
    supervised = start()
    supervised.until_ready()
    os.kill(supervised.pids("node starts")[0], signal.SIGKILL)
    supervised.until_noted("node workers 0 1", 2)
    (line,) = supervised.text("out").splitlines()
    assert line.startswith("ready id=n1 http=http://127.0.0.1:")
    assert " dns=127.0.0.1:" in line
    assert " raft=127.0.0.1:" in line


def test_log_reports_what_the_node_waits_for_until_ready(start: Start) -> None:
    supervised = start("waits")
    supervised.until(lambda: "not ready yet: waiting for a leader" in supervised.text("err"))
    assert supervised.text("out") == ""


def test_only_the_first_worker_binds_before_it_is_synced(start: Start) -> None:
    """Otherwise slow workers would answer SERVFAIL to some queries while others already serve data."""
    supervised = start()
    supervised.until_ready()
    supervised.until_noted("worker 1 synced")
    assert not supervised.notes("worker 1 first")
    os.kill(supervised.pids("worker 0 first")[0], signal.SIGKILL)
    supervised.until_noted("worker 0 synced")
    supervised.until(lambda: "node workers 1" in supervised.notes("node workers"))
    supervised.until(lambda: supervised.notes("node workers")[-1] == "node workers 0 1")
    assert len(supervised.notes("node starts")) == 1


def test_helper_is_restarted_and_stops_with_the_daemon(start: Start) -> None:
    supervised = start("helper")
    supervised.until_ready()
    supervised.until_noted("worker watcher")
    os.kill(supervised.pids("worker watcher")[0], signal.SIGKILL)
    supervised.until_noted("worker watcher", 2)
    supervised.process.terminate()
    assert supervised.exit_code() == 0
    assert not any(map(alive, supervised.pids("worker watcher")))


def test_crashing_node_is_restarted_with_backoff(start: Start) -> None:
    supervised = start("crashes")
    supervised.until(lambda: "restarting it in 0.4 s" in supervised.text("err"))
    waits = [line.rpartition(" in ")[2] for line in supervised.text("err").splitlines() if "node exited" in line]
    assert waits[:4] == ["0.0 s", "0.1 s", "0.2 s", "0.4 s"]


def test_backoff_is_capped_and_resets_after_stable_uptime() -> None:
    child = Child("node", lambda child: pytest.fail("it is never started"))
    assert [child._restart_delay_s(0.0) for _ in range(2000)][-1] == RESTART_S_MAX
    assert child._restart_delay_s(STABLE_UPTIME_S) == 0.0
    assert child._restart_delay_s(0.0) > 0.0


def test_children_die_with_a_killed_supervisor_and_the_next_removes_its_directory(start: Start, tmp_path: Path) -> None:
    killed = start()
    killed.until_ready()
    (leftover,) = tmp_path.glob("discovery-feed-*")
    child_pids = children(killed.process.pid)
    assert len(child_pids) == 3
    killed.process.kill()
    killed.process.wait()
    killed.until(lambda: not any(map(alive, child_pids)))
    os.utime(leftover, (0, 0))
    start().until(lambda: not leftover.exists())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_draining_node_refuses_new_connections_and_keeps_its_workers(
    start: Start, number: signal.Signals, tmp_path: Path
) -> None:
    supervised = start("slow drain")
    supervised.until_ready()
    supervised.process.send_signal(number)
    supervised.until_noted("node drains")
    assert all(map(alive, supervised.pids("worker")))
    address = supervised.text("out").split("http=http://")[1].split()[0].split(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((address[0], int(address[1])), timeout=5)
    (tmp_path / "go").touch()
    assert supervised.exit_code() == 0
    assert supervised.notes("node drained")
    assert not any(map(alive, supervised.pids("worker")))
    assert list(tmp_path.glob("discovery-feed-*")) == []


def test_second_signal_forces_the_stop(start: Start) -> None:
    supervised = start("ignores sigterm")
    supervised.until_ready()
    supervised.process.terminate()
    supervised.process.send_signal(signal.SIGINT)  # an immediate duplicate of the first signal is ignored
    supervised.until(lambda: "draining" in supervised.text("err"))
    first = time.monotonic()
    supervised.until(lambda: time.monotonic() > first + 2 * FORCE_STOP_AFTER_S)
    assert "again" not in supervised.text("err")
    supervised.process.terminate()
    assert supervised.exit_code() == 0


def test_child_is_not_restarted_while_draining(start: Start) -> None:
    supervised = start("slow drain")
    supervised.until_ready()
    supervised.process.terminate()
    supervised.until_noted("node drains")
    os.kill(supervised.pids("worker 0")[0], signal.SIGKILL)
    os.kill(supervised.pids("node starts")[0], signal.SIGKILL)
    assert supervised.exit_code() == 0
    assert (len(supervised.notes("node starts")), len(supervised.notes("worker"))) == (1, 2)


@pytest.mark.parametrize(
    ("mode", "code", "text"),
    [
        ("refused", 2, "--id n1: the data directory belongs to n2"),
        ("corrupt", 1, "the log is damaged"),
        ("usage", 2, "rejected its configuration"),
    ],
)
def test_fatal_node_error_stops_the_daemon_with_the_reason(start: Start, mode: str, code: int, text: str) -> None:
    supervised = start(mode)
    assert supervised.exit_code() == code
    assert text in supervised.text("err")
    assert len(supervised.notes("node starts")) == 1
    assert supervised.text("out") == ""


def test_orphans_are_reaped(start: Start) -> None:
    supervised = start("orphans")
    supervised.until_ready()
    (orphan,) = supervised.pids("node orphan")
    supervised.until(lambda: not Path(f"/proc/{orphan}").exists())


def test_invalid_control_messages_and_sighup_do_not_stop_the_supervisor(start: Start) -> None:
    supervised = start("garbage")
    supervised.until_ready()
    supervised.process.send_signal(signal.SIGHUP)
    supervised.until(lambda: "SIGHUP" in supervised.text("err"))
    assert supervised.process.poll() is None
    supervised.process.terminate()
    assert supervised.exit_code() == 0


@pytest.mark.parametrize("closed", ["<&- >&- 2>&-", ">&-", "2>&-"])
def test_supervisor_runs_with_closed_standard_streams(closed: str, tmp_path: Path) -> None:
    environment = os.environ | {"MODE": "ready", "NOTES": str(tmp_path / "notes"), "PYTHONPATH": PYTHONPATH}
    line = f"exec {sys.executable} -P {STAND_INS / 'supervise.py'} 127.0.0.1:0 {closed}"
    with subprocess.Popen(["sh", "-c", line], env=environment | {"RUNTIME_DIRECTORY": str(tmp_path)}) as supervised:
        try:
            eventually(lambda: "node workers 0 1" in (tmp_path / "notes").read_text(), 30)
        finally:
            supervised.terminate()
    assert supervised.returncode == 0
    assert (tmp_path / "notes").read_text().count("node starts") == 1


def test_port_in_use_exits_2_and_names_the_option(start: Start) -> None:
    with socket.create_server(("127.0.0.1", 0)) as foreign:
        port = foreign.getsockname()[1]
        supervised = start(http=f"127.0.0.1:{port}")
        assert supervised.exit_code() == 2
    assert f"--http (key http.listen): 127.0.0.1:{port}: TCP port {port} is in use" in supervised.text("err")


@pytest.mark.parametrize(
    ("mode", "wait_s", "status"),
    [("serves DNS", 3600, "a leader"), ("waits", 0.2, "a leader"), ("crashes", 0.2, "the node process to start")],
)
def test_start_ends_for_the_service_manager_although_the_node_is_not_ready(
    start: Start, monkeypatch: pytest.MonkeyPatch, mode: str, wait_s: float, status: str
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")  # an abstract address
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{manager.getsockname()[1:].decode()}")
        monkeypatch.setenv("START_WAIT_S", str(wait_s))
        supervised = start(mode)
        manager.settimeout(30)
        deadline = time.monotonic() + 30
        while "READY=1" not in (lines := manager.recv(4096).decode().splitlines()):
            assert time.monotonic() < deadline
    assert f"STATUS=waiting for {status}" in lines
    assert supervised.text("out") == ""
