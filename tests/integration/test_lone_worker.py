"""An edge with its default of one DNS worker loses no query while that worker is replaced."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import dnslib
import pytest

from discovery.supervisor import STARTUP_VARIABLE
from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import querying, running_node
from harness.waiting import eventually

NAME, ADDRESS = "web.default", "10.1.2.3"


@pytest.fixture(scope="module")
def edge(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Edge]:
    folder = tmp_path_factory.mktemp("lone")
    with running_node(folder) as node:
        assert node.register("web", "a", address=ADDRESS, ttl=None).status == 201
        with running_edge(folder, [node.url], workers=0) as edge:
            yield edge


def lone_worker(edge: Edge, other_than: int = 0) -> int:
    """Wait until the edge is ready with one worker, and return its pid."""

    def find() -> int:
        pids = edge.worker_processes()
        return pids[0] if len(pids) == 1 and pids[0] != other_than else 0

    pid = eventually(find, what="one DNS worker")
    assert edge.query(NAME, timeout_s=30).addresses == [ADDRESS]
    return pid


def socket_count(edge: Edge) -> int:
    """Return the number of UDP sockets that are bound to the edge's DNS port."""
    rows = Path("/proc/net/udp").read_text().splitlines()[1:]
    return len({row.split()[9] for row in rows if row.split()[1] == f"0100007F:{edge.dns_port:04X}"})


def has_exited(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


def test_supervisor_sheds_openssl_and_keeps_its_name_and_arguments(edge: Edge) -> None:
    process = Path(f"/proc/{edge.supervisor}")
    assert "ssl" not in (process / "maps").read_text()
    assert (process / "comm").read_text() == "discovery\n"
    assert (process / "cmdline").read_text().endswith("".join(f"{word}\0" for word in edge.command()))
    assert STARTUP_VARIABLE.encode() not in Path(f"/proc/{edge.node_process()}/environ").read_bytes()


@contextmanager
def queries_after_death(edge: Edge, worker: int, number: signal.Signals) -> Iterator[None]:
    """End the worker and send queries. After the block, its successor must answer them all."""
    query = dnslib.DNSRecord.question(f"{NAME}.svc.cluster.local").pack()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(30)
        client.connect(edge.dns)
        os.kill(worker, number)
        eventually(lambda: has_exited(worker), what="the worker to exit")
        for _ in range(20):
            client.send(query)  # a closed port would make the next call raise
        yield
        answers = [str(dnslib.DNSRecord.parse(client.recv(512)).a.rdata) for _ in range(20)]
    assert answers == [ADDRESS] * 20
    lone_worker(edge, worker)
    assert socket_count(edge) == 1


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=lambda number: number.name)
def test_queries_wait_for_the_successor_of_a_dead_worker(edge: Edge, number: signal.Signals) -> None:
    with queries_after_death(edge, lone_worker(edge), number):
        pass


def test_upgrade_loses_no_query_and_leaves_no_unread_socket(edge: Edge) -> None:
    worker = lone_worker(edge)
    with querying(edge, NAME) as answers:
        os.kill(edge.supervisor, signal.SIGUSR2)
        eventually(lambda: "upgrade complete" in edge.log(), 60, "the upgrade")
    assert set(answers) == {ADDRESS}
    lone_worker(edge, worker)
    assert socket_count(edge) == 1


def test_reload_loses_no_query_and_leaves_no_unread_socket(edge: Edge) -> None:
    config = edge.folder / "reload.toml"
    config.write_text("")
    with running_edge(edge.folder, edge.follow, "e2", workers=0, options=["--config", str(config)]) as other:
        worker = lone_worker(other)
        config.write_text("[dns]\nttl = 7\n")
        with querying(other, NAME) as answers:
            os.kill(other.supervisor, signal.SIGHUP)
            eventually(lambda: "reload complete" in other.log(), 60, "the reload")
        assert set(answers) == {ADDRESS}
        worker = lone_worker(other, worker)
        assert socket_count(other) == 1

        config.write_text("[dns]\nttl = 8\n")
        process = other.node_process()
        os.kill(process, signal.SIGSTOP)  # the replacement gets no state until the old worker is dead
        try:
            os.kill(other.supervisor, signal.SIGHUP)
            eventually(lambda: len(other.worker_processes()) == 2, what="the replacement to start")
            with queries_after_death(other, worker, signal.SIGKILL):
                os.kill(process, signal.SIGCONT)
        finally:
            os.kill(process, signal.SIGCONT)


def test_port_closes_if_no_successor_can_serve(edge: Edge) -> None:
    """Clients then turn to another server at once, instead of after their timeout."""
    worker, process = lone_worker(edge), edge.node_process()
    os.kill(process, signal.SIGSTOP)  # the successor gets no state
    try:
        os.kill(worker, signal.SIGKILL)
        eventually(lambda: socket_count(edge) == 0, 30, "the port to close")
    finally:
        os.kill(process, signal.SIGCONT)
    eventually(lambda: socket_count(edge) == 1, 30, "the port to open")
    lone_worker(edge, worker)
