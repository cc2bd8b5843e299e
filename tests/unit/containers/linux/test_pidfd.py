"""Exit detection with pidfds, pid reuse, and the OOM kill counter."""

import asyncio
import os
import socket
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from discovery.base.system import syscalls
from discovery.containers.linux import pidfd
from harness.cluster.requirements import require_root


def process(code: str = "import signal; signal.pause()") -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", code])


async def test_watch_reports_exit() -> None:
    child, exited = process(), asyncio.Event()
    watch = pidfd.ProcessWatch(child.pid, exited.set)
    child.kill()
    async with asyncio.timeout(30):
        await exited.wait()
    child.wait()
    watch.close()
    watch.close()


async def test_closed_watch_reports_nothing() -> None:
    child, exited = process(), asyncio.Event()
    pidfd.ProcessWatch(child.pid, exited.set).close()
    child.kill()
    child.wait()
    await asyncio.sleep(0.05)
    assert not exited.is_set()


async def test_watch_of_reaped_process_raises() -> None:
    child = process("")
    child.wait()
    with pytest.raises(pidfd.ProcessGone):
        pidfd.ProcessWatch(child.pid, lambda: None)


async def test_watch_of_zombie_raises() -> None:
    """After conmon is killed, Podman reports "running" forever and the process can remain a zombie."""
    child = process("")
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    with pytest.raises(pidfd.ProcessGone):
        pidfd.ProcessWatch(child.pid, lambda: None)
    child.wait()


@pytest.mark.parametrize(
    ("code", "expected"), [("", 0), ("raise SystemExit(3)", 3), ("import os; os.kill(os.getpid(), 9)", 137)]
)
def test_exit_code_is_available_before_and_after_reaping(code: str, expected: int) -> None:
    child = process(code)
    fd = syscalls.pidfd_open(child.pid)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert pidfd.exit_code(fd) == expected
    child.wait()
    assert pidfd.exit_code(fd) in (expected, None)  # None: a kernel before 6.15
    os.close(fd)


@pytest.mark.system
def test_exit_code_is_unknown_without_permission() -> None:
    require_root()
    child = process("raise SystemExit(3)")
    fd = syscalls.pidfd_open(child.pid)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    code = f"import os; from discovery.containers.linux import pidfd; os.setuid(65534); print(pidfd.exit_code({fd}))"
    output = subprocess.check_output([sys.executable, "-P", "-c", code], pass_fds=[fd], text=True)
    child.wait()
    os.close(fd)
    assert output == "None\n"


def test_exit_code_is_none_for_running_process_or_closed_pidfd() -> None:
    fd = syscalls.pidfd_open(os.getpid())
    assert pidfd.exit_code(fd) is None
    assert pidfd.exit_code(-1) is None
    os.close(fd)


OTHER_ID, OWN_ID = "a" * 64, "b" * 64
LONG_AGO, NOW = "2020-01-01T00:00:00.123456789Z", datetime.now(UTC).isoformat()


@pytest.mark.parametrize(
    ("groups", "started_at", "reused"),
    [
        (f"0::/docker/{OTHER_ID}", LONG_AGO, True),
        (f"0::/docker/{OTHER_ID}", NOW, False),
        (f"0::/docker/{OTHER_ID}", "never", False),
        (f"0::/docker/{OTHER_ID}/docker/{OWN_ID}", LONG_AGO, False),
        ("0::/user.slice/x.scope", LONG_AGO, False),
        ("0::/", LONG_AGO, False),
    ],
    ids=lambda value: {LONG_AGO: "long-ago", NOW: "now"}.get(value),
)
def test_pid_reuse_requires_later_start_and_another_containers_cgroup(
    groups: str, started_at: str, reused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda self: groups if self.name == "cgroup" else read(self))
    assert pidfd.is_pid_reused(os.getpid(), OWN_ID, started_at) is reused


def test_missing_process_does_not_count_as_reused() -> None:
    assert not pidfd.is_pid_reused(2**22 + 1, OWN_ID, LONG_AGO)


def test_start_timestamp_is_recent() -> None:
    assert 0 <= time.time() - pidfd._start_timestamp(os.getpid()) < 24 * 3600


@pytest.mark.parametrize(
    ("group", "container"),
    [
        ("/docker/" + "a" * 64, True),
        ("/system.slice/docker-" + "a" * 64 + ".scope", True),
        ("/machine.slice/libpod-" + "a" * 64 + ".scope/container", True),
        ("/user.slice/session-1.scope", False),
        ("/", False),
    ],
)
def test_container_cgroup_is_recognized_by_id(group: str, container: bool) -> None:
    assert bool(pidfd._CONTAINER_CGROUP.search(group)) is container


def test_oom_counter_paths_cover_cgroup_v1_and_v2() -> None:
    groups = "5:cpu,memory:/docker/x\n3:pids:/docker/x\n0::/system.slice/x\n"
    assert list(map(str, pidfd.counter_paths(groups))) == [
        "/sys/fs/cgroup/memory/docker/x/memory.oom_control",
        "/sys/fs/cgroup/system.slice/x/memory.events",
    ]
    assert pidfd.counter_paths("0::/\nnonsense\n") == []


def test_oom_count_is_none_without_counter() -> None:
    kills = pidfd.OomKillCounter(2**22 + 1)
    assert kills.count() is None
    kills.close()
    kills.close()


def test_pid_must_exist_and_be_in_the_named_cgroup() -> None:
    own_cgroup = Path("/proc/self/cgroup").read_text().splitlines()[0]
    assert pidfd.is_in_container_cgroup(os.getpid(), own_cgroup)
    assert not pidfd.is_in_container_cgroup(os.getpid(), "e" * 64)
    assert not pidfd.is_in_container_cgroup(2**22 + 1, own_cgroup)


def test_listener_must_be_an_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(tmp_path / "s")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        assert not pidfd.is_local_engine(path)
        monkeypatch.setattr(pidfd, "_ENGINE_PROGRAMS", {Path("/proc/self/comm").read_text().strip()})
        assert pidfd.is_local_engine(path)
    assert not pidfd.is_local_engine(path)
