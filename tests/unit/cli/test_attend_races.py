"""The attendant reads a container's files while another thread deletes them."""

import contextlib
import os
import tempfile
from unittest.mock import Mock

import pytest

from discovery.cli import attend
from discovery.containers.hooks.records import Record, RecordDirectory
from discovery.containers.linux import liveness

NETNS = "/proc/self/ns/net"


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as path:  # short enough for a socket address
        yield RecordDirectory(path)


@pytest.mark.parametrize("removed", [False, True])
def test_container_forgotten_during_a_scan_is_not_registered_again(folder, monkeypatch, removed):
    crew, read = Mock(), folder.read
    monkeypatch.setattr(attend, "Workers", lambda: crew)
    folder.write("c", Record("c", {"discovery.service": "web"}, [], netns=NETNS, space=liveness.netns_id(NETNS)))

    def read_then_forget(key):
        record = read(key)
        folder.forget(key)
        return record

    if removed:
        folder.part("c")
        monkeypatch.setattr(folder, "read", read_then_forget)
    attendant = attend.HookAgent(folder, print)
    with attendant._selector, contextlib.closing(attendant._notifications):
        attendant._load_all_records()
    assert crew.heartbeats.add.call_count == (0 if removed else 1)


def test_removed_container_never_looks_alive_while_it_is_forgotten(folder, monkeypatch):
    folder.write("c", Record("c", {}, []))
    folder.part("c")
    unlink, alive = os.unlink, []

    def unlink_and_look(path):
        unlink(path)
        alive.append(folder.read("c") is not None and not folder.is_gone("c"))

    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink_and_look)
        folder.forget("c")
    assert alive == [False, False]
