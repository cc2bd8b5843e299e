"""Liveness of a process by pid and start time, and of the processes in a network namespace."""

import os
import resource
import select
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from discovery.containers.linux import liveness
from harness.cluster.requirements import require_root
from harness.waiting import eventually


def test_start_time_is_stable_and_none_after_exit() -> None:
    process = subprocess.Popen(["sleep", "60"])
    start_time = liveness.start_time(process.pid)
    assert start_time is not None
    assert liveness.start_time(process.pid) == start_time
    process.kill()
    eventually(lambda: liveness.start_time(process.pid) is None, 30)  # already as a zombie
    process.wait()
    assert liveness.start_time(process.pid) is None


def test_process_runs_until_its_last_thread_ends() -> None:
    script = "threading.Thread(target=time.sleep, args=[600]).start(); ctypes.CDLL(None).pthread_exit(None)"
    with subprocess.Popen([sys.executable, "-c", f"import ctypes, threading, time; {script}"]) as process:
        try:
            eventually(lambda: "(zombie)" in Path(f"/proc/{process.pid}/status").read_text(), 30, "the main thread")
            assert liveness.start_time(process.pid) is not None
        finally:
            process.kill()
        eventually(lambda: liveness.start_time(process.pid) is None, 30, "the other thread")


def test_pidfd_requires_matching_start_time_and_signals_exit() -> None:
    process = subprocess.Popen(["sleep", "60"])
    start_time = liveness.start_time(process.pid)
    assert start_time is not None
    assert liveness.open_pidfd(process.pid, start_time + 1) is None
    fd = liveness.open_pidfd(process.pid, start_time)
    assert fd is not None
    assert select.select([fd], [], [], 0)[0] == []
    process.kill()
    assert select.select([fd], [], [], 30)[0] == [fd]
    os.close(fd)
    process.wait()
    assert liveness.open_pidfd(process.pid, start_time) is None


def test_pid_reused_by_thread_counts_as_exited() -> None:
    release = threading.Event()
    thread = threading.Thread(target=release.wait)
    thread.start()
    assert thread.native_id is not None
    assert liveness.open_pidfd(thread.native_id) is None
    release.set()
    thread.join()


def test_descriptor_exhaustion_raises_instead_of_reporting_exit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.open("/", os.O_RDONLY)
    os.close(free)
    try:
        for spare in (0, 1):  # fail at the pidfd, then at reading /proc
            resource.setrlimit(resource.RLIMIT_NOFILE, (free + spare, hard))
            with pytest.raises(OSError, match="Too many open files"):
                liveness.open_pidfd(os.getpid())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert os.dup(0) == free  # no descriptor leaked
    os.close(free)


def test_start_time_handles_parentheses_in_process_name() -> None:
    rename = "import ctypes; ctypes.CDLL(None).prctl(15, b'a) Z 1 (', 0, 0, 0); print(flush=True); input()"
    process = subprocess.Popen([sys.executable, "-c", rename], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    assert liveness.start_time(process.pid) is not None
    process.communicate(b"\n")


@pytest.mark.system
def test_oldest_process_of_network_namespace_is_found() -> None:
    require_root()
    first = subprocess.Popen(["unshare", "--net", "sh", "-c", "sleep 60 & echo; exec sleep 60"], stdout=subprocess.PIPE)
    assert first.stdout is not None
    first.stdout.readline()
    namespace_id = liveness.netns_id(f"/proc/{first.pid}/ns/net")
    assert namespace_id is not None
    assert namespace_id != liveness.netns_id("/proc/self/ns/net")
    assert liveness.oldest_processes({namespace_id}) == {namespace_id: first.pid}
    first.kill()
    eventually(lambda: liveness.oldest_processes({namespace_id}).get(namespace_id) != first.pid, 30)
    [survivor] = liveness.oldest_processes({namespace_id}).values()
    os.kill(survivor, 9)
    eventually(lambda: liveness.oldest_processes({namespace_id}) == {}, 30)
    first.communicate()


def test_missing_namespace_has_no_id_or_processes() -> None:
    assert liveness.netns_id("/nonexistent") is None
    assert liveness.oldest_processes({(0, 0)}) == {}
