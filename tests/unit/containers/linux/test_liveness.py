"""Who lives: a process by its id and beginning, and the inhabitants of a network namespace."""

from __future__ import annotations

import os
import resource
import select
import subprocess
import sys
import threading

import pytest

from discovery.containers.linux import liveness
from harness.cluster.nodes import eventually
from harness.cluster.requirements import require_root


def test_a_process_began_at_one_moment_and_no_more_when_it_is_dead() -> None:
    process = subprocess.Popen(["sleep", "60"])
    began = liveness.start_time(process.pid)
    assert began is not None
    assert liveness.start_time(process.pid) == began
    process.kill()
    eventually(lambda: liveness.start_time(process.pid) is None, 30)  # already as a zombie
    process.wait()
    assert liveness.start_time(process.pid) is None


def test_a_watch_tells_the_death_and_only_of_the_one_that_was_meant() -> None:
    process = subprocess.Popen(["sleep", "60"])
    began = liveness.start_time(process.pid)
    assert began is not None
    assert liveness.open_pidfd(process.pid, began + 1) is None
    fd = liveness.open_pidfd(process.pid, began)
    assert fd is not None
    assert select.select([fd], [], [], 0)[0] == []
    process.kill()
    assert select.select([fd], [], [], 30)[0] == [fd]
    os.close(fd)
    process.wait()
    assert liveness.open_pidfd(process.pid, began) is None


def test_a_process_whose_number_is_that_of_a_thread_now_is_dead() -> None:
    over = threading.Event()
    thread = threading.Thread(target=over.wait)
    thread.start()
    assert thread.native_id is not None
    assert liveness.open_pidfd(thread.native_id) is None
    over.set()
    thread.join()


def test_who_has_no_descriptor_left_takes_nobody_for_dead() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.open("/", os.O_RDONLY)
    os.close(free)
    try:
        for left in (0, 1):  # for the pidfd, and for a look at the process
            resource.setrlimit(resource.RLIMIT_NOFILE, (free + left, hard))
            with pytest.raises(OSError, match="Too many open files"):
                liveness.open_pidfd(os.getpid())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert os.dup(0) == free  # nothing stays open
    os.close(free)


def test_a_process_whose_name_is_odd_is_read_all_the_same() -> None:
    rename = "import ctypes; ctypes.CDLL(None).prctl(15, b'a) Z 1 (', 0, 0, 0); print(flush=True); input()"
    process = subprocess.Popen([sys.executable, "-c", rename], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout is not None
    process.stdout.readline()
    assert liveness.start_time(process.pid) is not None
    process.communicate(b"\n")


def test_the_inhabitants_of_a_network_are_found_eldest_first() -> None:
    require_root()
    first = subprocess.Popen(["unshare", "--net", "sh", "-c", "sleep 60 & echo; exec sleep 60"], stdout=subprocess.PIPE)
    assert first.stdout is not None
    first.stdout.readline()
    space = liveness.netns_id(f"/proc/{first.pid}/ns/net")
    assert space is not None
    assert space != liveness.netns_id("/proc/self/ns/net")
    assert liveness.oldest_processes({space}) == {space: first.pid}
    first.kill()
    eventually(lambda: liveness.oldest_processes({space}).get(space) != first.pid, 30)
    [left] = liveness.oldest_processes({space}).values()
    os.kill(left, 9)
    eventually(lambda: liveness.oldest_processes({space}) == {}, 30)
    first.communicate()


def test_a_namespace_that_is_not_there_is_none() -> None:
    assert liveness.netns_id("/nonexistent") is None
    assert liveness.oldest_processes({(0, 0)}) == {}
