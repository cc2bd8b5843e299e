"""Verification of the Procfile runner's nodes, using a fake ``/proc``. Every check must pass."""

import os
from pathlib import Path

import pytest

from discovery.cli.drill.faults import InjectionError
from discovery.cli.drill.local_injector import LocalInjector, ProcessTable, is_node, is_runner

RUNNER = ("/venv/bin/python", "/venv/bin/discovery", "dev")
NODE = ("/venv/bin/python", "/venv/bin/discovery", "serve", "--id", "n1", "--http", "127.0.0.1:8500")
URL = "http://127.0.0.1:8500"
LISTEN, ESTABLISHED = "0A", "01"
CATCHES_USR1 = 1 << 9


class Proc:
    """A fake ``/proc`` directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "net").mkdir(parents=True)
        self.sockets: list[str] = []
        self.table()

    def table(self) -> None:
        lines = ["  sl  local_address rem_address   st", *self.sockets]
        (self.root / "net/tcp").write_text("\n".join(lines) + "\n")

    def socket(self, address: str, inode: int, state: str = LISTEN) -> None:
        number = len(self.sockets)
        self.sockets.append(f"{number}: {address} 00000000:0000 {state} 0:0 00:0 0 0 0 {inode} 1 0")
        self.table()

    def process(
        self, pid: int, parent: int, arguments: tuple[str, ...], *inodes: int, state: str = "S", caught: int = 0
    ) -> None:
        directory = self.root / str(pid)
        (directory / "fd").mkdir(parents=True)
        after = " ".join([state, str(parent), *["0"] * 17, str(1000 + pid)])
        (directory / "stat").write_text(f"{pid} (a (strange) name) {after} 0 0\n")
        (directory / "cmdline").write_bytes("\0".join(arguments).encode() + b"\0")
        (directory / "status").write_text(f"Name:\tx\nSigCgt:\t{caught:016x}\n")
        for inode in inodes:
            (directory / "fd" / str(inode)).symlink_to(f"socket:[{inode}]")


@pytest.fixture
def proc(tmp_path: Path) -> Proc:
    proc = Proc(tmp_path / "proc")
    proc.socket("0100007F:2134", 77)
    proc.process(10, 1, RUNNER, caught=CATCHES_USR1)
    return proc


def test_verified_node_is_found_with_its_children(proc: Proc) -> None:
    proc.process(11, 10, NODE, 76, 77)
    proc.process(12, 11, ("python", "-m", "discovery.node"))
    proc.process(13, 11, ("python", "-m", "discovery.dns.worker"), state="Z")
    processes = ProcessTable(proc.root)
    supervisor = processes.supervisor("n1", URL)
    assert supervisor.pid == 11
    assert [process.pid for process in processes.with_children(supervisor)] == [11, 12]
    assert "kill" in LocalInjector({"n1": URL}, processes).actions("n1")


@pytest.mark.parametrize(
    ("arguments", "inode", "parent", "url", "message"),
    [
        (NODE, 99, 10, URL, "no `discovery serve --id n1` process of this user is listening"),
        (("vim", "serve", "--id", "n1"), 77, 10, URL, "no `discovery serve"),
        ((*NODE[:4], "n2"), 77, 10, URL, "no `discovery serve"),
        (NODE, 77, 1, URL, "was not started by `discovery dev`"),
        (NODE, 77, 10, "http://127.0.0.1:8501", "listening at http://127.0.0.1:8501"),
        (NODE, 77, 10, "http://10.0.0.1:8500", "not a loopback address"),
        (NODE, 77, 10, "http://localhost:8500", "not a loopback address"),
    ],
    ids=["another socket", "another program", "another id", "another parent", "another port", "another host", "a name"],
)
def test_node_is_rejected_if_any_check_fails(
    proc: Proc, arguments: tuple[str, ...], inode: int, parent: int, url: str, message: str
) -> None:
    proc.process(11, parent, arguments, inode)
    with pytest.raises(InjectionError, match=message):
        ProcessTable(proc.root).supervisor("n1", url)


def test_established_socket_does_not_count_as_listening(proc: Proc) -> None:
    proc.sockets.clear()
    proc.socket("0100007F:2134", 77, ESTABLISHED)
    proc.process(11, 10, NODE, 77)
    with pytest.raises(InjectionError):
        ProcessTable(proc.root).supervisor("n1", URL)


def test_process_of_another_user_is_ignored(proc: Proc, monkeypatch: pytest.MonkeyPatch) -> None:
    proc.process(11, 10, NODE, 77)
    other_user = os.getuid() + 1
    monkeypatch.setattr(os, "getuid", lambda: other_user)
    with pytest.raises(InjectionError):
        ProcessTable(proc.root).supervisor("n1", URL)


def test_runner_without_sigusr1_handler_is_rejected(proc: Proc) -> None:
    (proc.root / "10/status").write_text("SigCgt:\t0000000000000000\n")
    proc.process(11, 10, NODE, 77)
    with pytest.raises(InjectionError, match="cannot restart nodes"):
        LocalInjector({"n1": URL}, ProcessTable(proc.root))


def test_nodes_of_different_runners_are_rejected(proc: Proc) -> None:
    proc.process(20, 1, RUNNER, caught=CATCHES_USR1)
    proc.process(11, 10, NODE, 77)
    proc.socket("0100007F:2135", 78)
    proc.process(12, 20, (*NODE[:4], "n2"), 78)
    with pytest.raises(InjectionError, match="not all started by the same `discovery dev`"):
        LocalInjector({"n1": URL, "n2": "http://127.0.0.1:8501"}, ProcessTable(proc.root))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (NODE, True),
        (("discovery", "serve", "--id", "n1"), True),
        (("strace", "-f", "discovery", "serve", "--id", "n1"), True),
        (("discovery", "drill", "serve", "--id", "n1"), False),
        (("discovery", "serve", "--peer", "n1=127.0.0.1:8300"), False),
        ((), False),
    ],
)
def test_is_node_matches_command_line(arguments: tuple[str, ...], expected: bool) -> None:
    assert is_node(arguments, "n1") is expected


def test_is_runner_matches_command_line() -> None:
    assert is_runner(RUNNER)
    assert not is_runner(("vim", "discovery/dev"))


def test_process_table_finds_this_process() -> None:
    process = ProcessTable().find(os.getpid())
    assert process is not None
    assert process.parent == os.getppid()
    assert ProcessTable().find(1 << 30) is None
