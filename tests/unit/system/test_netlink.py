"""Dumps through netlink, from a stand-in for the kernel."""

from unittest.mock import MagicMock

import pytest

from discovery.system import netlink

ENTRY, DONE, INTERRUPTED = 16, 3, 0x10


def respond(monkeypatch, *datagrams):
    sock = MagicMock()
    sock.__enter__.return_value.recv.side_effect = datagrams
    monkeypatch.setattr(netlink.socket, "socket", lambda *arguments: sock)


def test_interrupted_dump_is_repeated(monkeypatch):
    whole = [netlink.message(ENTRY, b"new!", 0), netlink.message(DONE, b"", 0)]
    respond(monkeypatch, netlink.message(ENTRY, b"old!", 0), netlink.message(DONE, b"", INTERRUPTED), *whole)

    assert netlink.request(0, ENTRY, b"") == whole


def test_dump_that_is_always_interrupted_fails(monkeypatch):
    respond(monkeypatch, *[netlink.message(DONE, b"", INTERRUPTED)] * 100)

    with pytest.raises(OSError, match="change too often"):
        netlink.request(0, ENTRY, b"")
