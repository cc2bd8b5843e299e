"""The tracker's search for dead and hung containers. The test's own process stands in for a container."""

import contextlib
import errno
import ipaddress
import os
import socket
from types import SimpleNamespace

import pytest

from discovery.base.system import proc_sockets
from discovery.containers.model.desired import Claim
from discovery.containers.tracker import ports as module
from discovery.containers.tracker.ports import ContainerPorts
from harness.waiting import eventually

WEB = ("default", "web", "c")


def listener(address, port=80, queued=1):
    return proc_sockets.Listener(ipaddress.ip_address(address), port, queued, inode=1)


def watch_of(ports, failing=(), on_change=lambda _: None, is_compose_service=False):
    claims = [
        Claim(WEB, "c", "web", "", {}, "ready", tcp_ports=ports or (), serves_any_port=is_compose_service or not ports)
    ]
    return ContainerPorts(lambda: [(os.getpid(), claims)], lambda: failing, on_change)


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


async def test_queues_are_read_early_only_after_a_change_of_the_sockets(monkeypatch):
    reads = []
    count = 3
    monkeypatch.setattr(proc_sockets, "count", lambda pid: count)
    monkeypatch.setattr(proc_sockets, "established", lambda pid: 0)
    monkeypatch.setattr(proc_sockets, "count_in_table", lambda directory, table: 1)
    monkeypatch.setattr(module, "FULL_READ_S", 60)
    monkeypatch.setattr(proc_sockets, "listeners", lambda pid: reads.append(pid) or [])
    watch = watch_of((80,))
    await after_rounds(watch)
    assert len(reads) == 1

    count += 1
    await after_rounds(watch, start=3)

    assert len(reads) == 2


async def test_expensive_search_does_not_delay_a_container_with_waiting_connections(monkeypatch):
    monkeypatch.setattr(module, "SEARCH_SHARE_MAX", 1e-12)
    monkeypatch.setattr(proc_sockets, "listeners", lambda _: [listener("0.0.0.0")])
    monkeypatch.setattr(proc_sockets, "waiting", lambda pid, port: {b"one"})

    assert await after_rounds(watch_of((80,))) == {WEB: "queue"}


@pytest.fixture
def listeners(monkeypatch):
    """The container's listeners. It has no other sockets."""
    found = []
    monkeypatch.setattr(proc_sockets, "listeners", lambda _: list(found))
    monkeypatch.setattr(proc_sockets, "count", lambda _: len(found))
    monkeypatch.setattr(proc_sockets, "established", lambda _: 0)
    monkeypatch.setattr(proc_sockets, "count_in_table", lambda directory, table: 1)
    monkeypatch.setattr(proc_sockets, "has_udp_listener", lambda _: False)
    monkeypatch.setattr(proc_sockets, "waiting", lambda pid, port: {b"one"})
    return found


async def test_registered_ports_that_have_all_closed_are_certain(listeners):
    changed = []
    watch = watch_of((80, 443), failing=[], on_change=changed.append)
    assert await watch.find(0) == {}  # it has not listened yet

    listeners += [listener("0.0.0.0", port, queued=0) for port in (5005, 80, 443)]
    assert await watch.find(1) == {}
    listeners.pop()
    assert await watch.find(2) == {}
    listeners.pop()
    assert await watch.find(3) == {WEB: "port"}
    assert watch.accepting(os.getpid()) == {5005}

    listeners.append(listener("::", queued=0))
    assert await watch.find(4) == {}
    assert changed == ["c"] * 4


@pytest.mark.parametrize("ports", [None, (80,)])
async def test_stalled_side_port_affects_only_itself(listeners, ports):
    listeners += [listener("0.0.0.0", queued=0), listener("0.0.0.0", 5005)]
    watch = watch_of(ports)

    assert await after_rounds(watch) == {}
    assert watch.accepting(os.getpid()) == {80}


async def test_registered_port_of_a_compose_service_may_be_its_side_port(listeners):
    listeners += [listener("0.0.0.0", 8080, queued=0), listener("0.0.0.0", 5005)]
    watch = watch_of((5005,), is_compose_service=True)
    assert await after_rounds(watch) == {}

    listeners.pop()  # a debugger has attached
    assert await watch.find(3) == {}
    listeners.pop()
    assert await watch.find(4) == {WEB: "port"}


async def test_server_is_noticed_that_ends_a_connection_as_it_listens(listeners, monkeypatch):
    monkeypatch.setattr(proc_sockets, "count", lambda _: 1)
    monkeypatch.setattr(proc_sockets, "established", lambda _: 1 - len(listeners))
    watch = watch_of(None)
    await watch.find(0)

    listeners.append(listener("0.0.0.0", queued=0))
    await watch.find(1)

    assert watch.accepting(os.getpid()) == {80}


async def test_server_is_noticed_although_no_count_changes(listeners, monkeypatch):
    monkeypatch.setattr(proc_sockets, "count", lambda _: 1)
    changed = []
    watch = watch_of(None, on_change=changed.append)
    await watch.find(0)

    listeners.append(listener("0.0.0.0", queued=0))
    await watch.find(3)

    assert watch.accepting(os.getpid()) == {80}
    assert changed == ["c"]


async def test_server_is_noticed_in_the_next_round_if_another_kind_of_socket_closes(listeners, monkeypatch):
    monkeypatch.setattr(proc_sockets, "count", lambda _: 1)
    monkeypatch.setattr(proc_sockets, "count_in_table", lambda directory, table: len(listeners))
    watch = watch_of(None)
    await watch.find(0)

    listeners.append(listener("0.0.0.0", queued=0))
    await watch.find(0.5)

    assert watch.accepting(os.getpid()) == {80}


async def test_full_reads_of_many_containers_keep_their_share_of_a_core_and_skip_none(listeners, monkeypatch):
    reads = []
    monkeypatch.setattr(proc_sockets, "listeners", lambda directory: reads.append(directory) or [])
    monkeypatch.setattr(module, "time", SimpleNamespace(thread_time=lambda: len(reads) * 0.001))
    claims = [Claim(WEB, "c", "web", "", {}, "ready")]
    watch = ContainerPorts(lambda: [(pid, claims) for pid in range(300)], lambda: ())
    await watch.find(0)
    reads.clear()

    for round in range(24):
        await watch.find(3 + round * module.POLL_S)

    assert len(set(reads)) == 300
    assert len(reads) * 0.001 / 12 < 0.035


async def test_read_between_two_rounds_is_not_undone_by_an_older_one(listeners, monkeypatch):
    watch = watch_of(None)

    async def read_and_then_listen(read, *arguments):
        result = read(*arguments)
        listeners.append(listener("0.0.0.0", queued=0))
        watch.read_now(os.getpid())
        return result

    monkeypatch.setattr(module, "asyncio", SimpleNamespace(to_thread=read_and_then_listen))
    await watch.find(0)

    assert watch.accepting(os.getpid()) == {80}


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_listener_is_reported_and_remembered(listeners, monkeypatch, protocol):
    changed = []
    watch = watch_of(None, on_change=changed.append)
    await watch.find(0)
    assert watch.has_never_listened(os.getpid())

    if protocol == "tcp":
        listeners.append(listener("0.0.0.0", queued=0))
    monkeypatch.setattr(proc_sockets, "has_udp_listener", lambda _: protocol == "udp")
    await watch.find(3)
    assert changed == ["c"]

    listeners.clear()
    monkeypatch.setattr(proc_sockets, "has_udp_listener", lambda _: False)
    await watch.find(6)
    assert not watch.has_never_listened(os.getpid())


def test_table_longer_than_one_read_is_complete():
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(100)]

        # The listeners of other tests come and go, and may shift a row past the reader.
        eventually(
            lambda: {each.getsockname()[1] for each in servers} <= {each.port for each in proc_sockets.listeners()}
        )


@pytest.mark.parametrize(
    ("local", "state", "is_listener"),
    [("00000000:1FBD", "07", True), ("0B00007F:A1B2", "07", False), ("020011AC:A1B2", "01", False)],
    ids=["server", "resolver of Docker", "client"],
)
def test_udp_listener_is_an_unconnected_socket_beyond_loopback(tmp_path, local, state, is_listener):
    (tmp_path / "net").mkdir()
    (tmp_path / "net/udp").write_text(f"sl local_address\n 1: {local} 00000000:0000 {state} 0:0 0:0 0 0 0 7\n")

    assert proc_sockets.has_udp_listener(str(tmp_path)) == is_listener


async def test_failed_probe_is_a_doubt():
    assert await watch_of((), failing=[WEB]).find(0) == {WEB: "probe"}


@pytest.mark.parametrize(("code", "conditions"), [(errno.EACCES, 1), (errno.ENOENT, 0)])
async def test_unreadable_sockets_are_a_condition_unless_the_container_has_exited(monkeypatch, code, conditions):
    def count(pid):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(proc_sockets, "count", count)
    monkeypatch.setattr(proc_sockets, "listeners", count)
    watch = watch_of((80,))

    assert await watch.find(0) == {}
    assert len(list(watch.conditions())) == conditions
