"""System calls, through Python and through the C library, and a check that the product calls only these wrappers."""

import ctypes
import gc
import os
import re
import select
import signal
import subprocess

import pytest

from discovery.base.system import syscalls
from harness.dev.tree import product_files, relative, text_of


@pytest.fixture(params=["python", "libc"])
def provider(request, monkeypatch):
    if request.param == "libc":
        for module, name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
            monkeypatch.delattr(module, name, raising=False)


def test_memfd_is_a_named_file_that_children_do_not_inherit(provider):
    with open(syscalls.memfd_create("sample"), "wb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:sample")
        assert not os.get_inheritable(file.fileno())


def test_pidfd_delivers_a_signal_and_reports_the_exit(provider):
    child = subprocess.Popen(["sleep", "600"])
    pidfd = syscalls.pidfd_open(child.pid)
    syscalls.pidfd_send_signal(pidfd, signal.SIGUSR1)
    exit_watch = select.poll()
    exit_watch.register(pidfd)
    assert exit_watch.poll(30_000)
    assert child.wait() == -signal.SIGUSR1
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_send_signal(pidfd, signal.SIGUSR1)
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(child.pid)
    os.close(pidfd)


async def test_repeated_calls_leave_no_garbage(freed):
    syscalls.release_free_memory()  # loads the library
    gc.collect()  # so that it no longer counts as new

    syscalls.release_free_memory()

    await freed(lambda item: isinstance(item, ctypes.CDLL))


def test_product_does_not_use_names_that_depend_on_the_python_build():
    names = re.compile(r"\b(?:os\.memfd_create|os\.pidfd_open|signal\.pidfd_send_signal|select\.EPOLLEXCLUSIVE)\b")
    assert [relative(path) for path in product_files() if names.search(text_of(path))] == [
        "discovery/base/system/syscalls.py"
    ]
