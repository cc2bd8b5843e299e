"""The tracker's search for hung containers. The test's own process stands in for a container."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket

import pytest

from discovery.containers.model.desired import Claim
from discovery.containers.tracker import hangs
from discovery.containers.tracker.hangs import HangWatch
from discovery.system import proc_sockets

WEB = ("default", "web", "c")


def listener(address):
    return proc_sockets.Listener(ipaddress.ip_address(address), port=80, queued=1, inode=1)


def watch_of(ports, failing=()):
    claims = [Claim(WEB, "c", "web", "", {}, "ready", tcp_ports=ports)]
    return HangWatch(lambda: [(os.getpid(), claims)], lambda: failing)


async def after_rounds(watch, start=0):
    for second in range(start, start + 3):
        doubts = await watch.find(second)
    return doubts


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_container_is_doubted_until_it_accepts(address):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as server:
        endpoint = server.getsockname()[:2]
        watch = watch_of((endpoint[1],))
        with socket.create_connection(endpoint):
            assert await after_rounds(watch) == {WEB: "queue"}

            with server.accept()[0]:
                assert await watch.find(3) == {}


@pytest.mark.parametrize(
    ("is_loopback", "ports", "doubts"), [(False, None, {WEB: "queue"}), (True, None, {}), (False, (81,), {})]
)
async def test_only_a_port_that_gets_the_calls_counts(monkeypatch, is_loopback, ports, doubts):
    monkeypatch.setattr(proc_sockets, "listeners", lambda _: [listener("127.0.0.1" if is_loopback else "0.0.0.0")])
    monkeypatch.setattr(proc_sockets, "waiting", lambda pid, port: {b"one"})

    assert await after_rounds(watch_of(ports)) == doubts


@pytest.mark.parametrize(
    ("bound", "is_loopback"), [("127.0.0.11", True), ("::ffff:127.0.0.1", True), ("::1", True), ("::", False)]
)
def test_listener_on_loopback_is_recognized(bound, is_loopback):
    family = socket.AF_INET6 if ":" in bound else socket.AF_INET
    with socket.create_server((bound, 0), family=family, dualstack_ipv6="ffff" in bound) as server:
        expected = (server.getsockname()[1], is_loopback, 0)

        assert expected in [
            (each.port, each.is_loopback, each.queued) for each in proc_sockets.listeners(f"/proc/{os.getpid()}")
        ]


async def test_queues_are_read_only_after_a_new_socket(monkeypatch):
    reads = []
    count = 3
    monkeypatch.setattr(proc_sockets, "count", lambda pid: count)
    monkeypatch.setattr(proc_sockets, "listeners", lambda pid: reads.append(pid) or [])
    watch = watch_of((80,))
    await after_rounds(watch)
    assert len(reads) == 1

    count += 1
    await after_rounds(watch, start=3)

    assert len(reads) == 2


async def test_expensive_search_does_not_delay_a_container_with_waiting_connections(monkeypatch):
    monkeypatch.setattr(hangs, "SEARCH_SHARE_MAX", 1e-12)
    monkeypatch.setattr(proc_sockets, "listeners", lambda _: [listener("0.0.0.0")])
    monkeypatch.setattr(proc_sockets, "waiting", lambda pid, port: {b"one"})

    assert await after_rounds(watch_of((80,))) == {WEB: "queue"}


async def test_failed_probe_is_a_doubt():
    assert await watch_of((), failing=[WEB]).find(0) == {WEB: "probe"}


@pytest.mark.parametrize(("code", "conditions"), [(errno.EACCES, 1), (errno.ENOENT, 0)])
async def test_unreadable_sockets_are_a_condition_unless_the_container_has_exited(monkeypatch, code, conditions):
    def count(pid):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(proc_sockets, "count", count)
    watch = watch_of((80,))

    assert await watch.find(0) == {}
    assert len(list(watch.conditions())) == conditions
