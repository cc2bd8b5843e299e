"""Dumps through netlink, from a stand-in for the kernel."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from discovery.base.system import netlink

ENTRY, DONE, INTERRUPTED = 16, 3, 0x10


def respond(monkeypatch, *datagrams):
    remaining = iter(datagrams)
    sock = SimpleNamespace(settimeout=lambda seconds: None, send=len, recv=lambda size: next(remaining))
    monkeypatch.setattr(netlink.socket, "socket", lambda *arguments: nullcontext(sock))


def test_interrupted_dump_is_repeated(monkeypatch):
    whole = [netlink.message(ENTRY, b"new!", 0), netlink.message(DONE, b"", 0)]
    respond(monkeypatch, netlink.message(ENTRY, b"old!", 0), netlink.message(DONE, b"", INTERRUPTED), *whole)

    assert netlink.request(0, ENTRY, b"") == whole


def test_dump_that_is_always_interrupted_fails(monkeypatch):
    respond(monkeypatch, *[netlink.message(DONE, b"", INTERRUPTED)] * 100)

    with pytest.raises(OSError, match="change too often"):
        netlink.request(0, ENTRY, b"")
