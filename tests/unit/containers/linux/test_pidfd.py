"""Deaths as the kernel tells them."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from discovery.containers.linux import oom, pidfd
from harness.cluster.requirements import require_root


def process(code: str = "import signal; signal.pause()") -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", code])


async def test_a_death_is_told_once() -> None:
    child, told = process(), asyncio.Event()
    watch = pidfd.ProcessWatch(child.pid, told.set)
    child.kill()
    async with asyncio.timeout(30):
        await told.wait()
    child.wait()
    watch.close()
    watch.close()


async def test_who_is_not_waited_for_any_longer_is_not_told_of() -> None:
    child, told = process(), asyncio.Event()
    pidfd.ProcessWatch(child.pid, told.set).close()
    child.kill()
    child.wait()
    await asyncio.sleep(0.05)
    assert not told.is_set()


async def test_a_process_that_is_gone_cannot_be_watched() -> None:
    child = process("")
    child.wait()
    with pytest.raises(pidfd.ProcessGone):
        pidfd.ProcessWatch(child.pid, lambda: None)


async def test_who_has_ended_is_gone_although_nobody_asked_how_yet() -> None:
    child = process("")
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    with pytest.raises(pidfd.ProcessGone):
        pidfd.ProcessWatch(child.pid, lambda: None)
    child.wait()


@pytest.mark.parametrize(
    ("code", "expected"), [("", 0), ("raise SystemExit(3)", 3), ("import os; os.kill(os.getpid(), 9)", 137)]
)
def test_the_exit_code_is_known_before_and_after_the_parent_asked_for_it(code: str, expected: int) -> None:
    child = process(code)
    fd = os.pidfd_open(child.pid)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert pidfd.exit_code(fd) == expected
    child.wait()
    assert pidfd.exit_code(fd) in (expected, None)  # None: a kernel before 6.15
    os.close(fd)


def test_who_may_not_look_into_a_process_does_not_take_its_death_for_a_success() -> None:
    require_root()
    child = process("raise SystemExit(3)")
    fd = os.pidfd_open(child.pid)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    code = f"import os; from discovery.containers import pids; os.setuid(65534); print(pids.exit_code({fd}))"
    said = subprocess.check_output([sys.executable, "-P", "-c", code], pass_fds=[fd], text=True)
    child.wait()
    os.close(fd)
    assert said == "None\n"


def test_of_a_closed_watch_and_a_living_process_no_exit_code_is_known() -> None:
    fd = os.pidfd_open(os.getpid())
    assert pidfd.exit_code(fd) is None
    assert pidfd.exit_code(-1) is None
    os.close(fd)


def test_a_listener_of_this_pid_namespace_is_known(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen()
        assert pidfd.shares_pid_namespace(str(tmp_path / "s"))
    with pytest.raises(OSError, match="refused"):
        pidfd.shares_pid_namespace(str(tmp_path / "s"))


OTHERS, OURS = "a" * 64, "b" * 64
LONG_AGO, NOW = "2020-01-01T00:00:00.123456789Z", datetime.now(UTC).isoformat()


@pytest.mark.parametrize(
    ("groups", "started_at", "foreign"),
    [
        (f"0::/docker/{OTHERS}", LONG_AGO, True),
        (f"0::/docker/{OTHERS}", NOW, False),
        (f"0::/docker/{OTHERS}", "never", False),
        (f"0::/docker/{OTHERS}/docker/{OURS}", LONG_AGO, False),
        ("0::/user.slice/x.scope", LONG_AGO, False),
        ("0::/", LONG_AGO, False),
    ],
    ids=lambda value: {LONG_AGO: "long-ago", NOW: "now"}.get(value),
)
def test_a_younger_process_in_the_group_of_another_container_has_a_reused_pid(
    groups: str, started_at: str, foreign: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda self: groups if self.name == "cgroup" else read(self))
    assert pidfd.is_pid_reused(os.getpid(), OURS, started_at) is foreign


def test_of_a_process_that_is_gone_nobody_knows() -> None:
    assert not pidfd.is_pid_reused(2**22 + 1, OURS, LONG_AGO)


def test_a_process_began_before_now_and_after_the_boot() -> None:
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
def test_control_groups_of_containers_bear_their_id(group: str, container: bool) -> None:
    assert pidfd._is_container_cgroup(group) is container


def test_the_counter_of_kills_is_looked_for_in_both_versions_of_control_groups() -> None:
    groups = "5:cpu,memory:/docker/x\n3:pids:/docker/x\n0::/system.slice/x\n"
    assert list(map(str, oom.counter_paths(groups))) == [
        "/sys/fs/cgroup/memory/docker/x/memory.oom_control",
        "/sys/fs/cgroup/system.slice/x/memory.events",
    ]
    assert oom.counter_paths("0::/\nnonsense\n") == []


def test_where_nobody_counts_nobody_knows() -> None:
    kills = oom.OomKillCounter(2**22 + 1)
    assert kills.count() is None
    kills.close()
    kills.close()
