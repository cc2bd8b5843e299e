"""The attendant reads a container's files while another thread deletes them."""

import contextlib
import os
import tempfile
from unittest.mock import Mock

import pytest

from discovery.containers.linux import liveness
from discovery.integrations.hooks import attendant
from discovery.integrations.hooks.records import Record, RecordDirectory

NETNS = "/proc/self/ns/net"


@pytest.fixture
def records():
    with tempfile.TemporaryDirectory() as path:  # short enough for a socket address
        yield RecordDirectory(path)


@pytest.mark.parametrize("removed", [False, True])
def test_container_removed_during_scan_is_not_registered_again(records, monkeypatch, removed):
    workers, read = Mock(), records.read
    monkeypatch.setattr(attendant, "Workers", lambda _: workers)
    records.write("c", Record("c", {"discovery.service": "web"}, [], netns=NETNS, space=liveness.netns_id(NETNS)))

    def read_then_remove(key):
        record = read(key)
        records.remove(key)
        return record

    if removed:
        records.mark_gone("c")
        monkeypatch.setattr(records, "read", read_then_remove)
    agent = attendant.Attendant(records, print)
    with agent._selector, contextlib.closing(agent._notifications):
        agent._load_all_records()
    assert workers.heartbeats.add.call_count == (0 if removed else 1)


def test_gone_container_never_appears_active_while_its_files_are_removed(records, monkeypatch):
    records.write("c", Record("c", {}, []))
    records.mark_gone("c")
    unlink, active = os.unlink, []

    def unlink_and_check(path):
        unlink(path)
        active.append(records.read("c") is not None and not records.is_gone("c"))

    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink_and_check)
        records.remove("c")
    assert active == [False, False]
