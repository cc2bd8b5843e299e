"""The query log, on the sockets of a worker that runs in this process."""

import json
import logging
import socket

import pytest

from discovery.dns import worker as worker_module
from discovery.dns.server.deferred import DeferringServer
from discovery.dns.server.query_log import LoggedServer, QueryLog
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.fakes.dns_upstream import answering, upstream
from harness.fakes.dns_worker import framed
from harness.waiting import eventually

WEB = "web.default.svc.cluster.local"
REGISTRY = Registry().put(instance("web", "a", "10.0.0.7"))


def logged(caplog, *fields):
    records = [record for record in caplog.records if record.msg == "DNS query"]
    return [tuple(getattr(record, field, None) for field in fields) for record in records]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a worker, and returns it with a UDP and a TCP client."""
    monkeypatch.setattr(worker_module.logs, "setup", lambda *_, **__: None)
    opened = []

    def start(**settings):
        listener = socket.create_server(("127.0.0.1", 0))
        tcp = socket.create_connection(listener.getsockname())
        arguments = ["--index=0", f"--feed={tmp_path}/feed", "--listen=127.0.0.1:0", "--zone=cluster.local"]
        arguments += [f"--tcp-fd={listener.detach()}", f"--settings={json.dumps(settings)}"]
        worker = worker_module.Worker(worker_module.parse(arguments))
        worker.responder.install(REGISTRY.zone())
        worker._start_listening()
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.connect(worker.udp[0].sock.getsockname())
        opened.extend([udp, tcp, worker.udp[0], worker.tcp])
        return worker, udp, tcp

    yield start
    for item in opened:
        item.close()


def exchange(worker, sock, packet):
    def is_answered():
        worker.loop.poll(0.01)
        try:
            return sock.recv(4096, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return b""

    sock.send(packet if sock.type == socket.SOCK_DGRAM else framed(packet))
    eventually(is_answered, 30, "the response", poll_s=0)


@pytest.mark.parametrize("udp_batches", [True, False])
def test_every_path_logs_one_line(start, caplog, udp_batches) -> None:
    with upstream(answering("www.example.com. 600 A 192.0.2.1")) as server:
        worker, udp, tcp = start(query_log=100, udp_batches=udp_batches, forward=[server.address])
        steps = [(udp, WEB, "NOERROR", 1)] * 3 + [(udp, f"a.{WEB}x.cluster.local", "NXDOMAIN", 0)] * 2
        steps += [(udp, "www.example.com", "NOERROR", 1)] * 3 + [(tcp, WEB, "NOERROR", 1)]
        steps += [(tcp, "www.example.com", "NOERROR", 1), (tcp, "new.example.com", "NOERROR", 1)]
        for sock, name, _, _ in steps:
            exchange(worker, sock, query_packet(name, rd=True))
    assert worker.responder.cache_hits > 0
    assert logged(caplog, "client", "transport", "query", "type", "rcode", "answers") == [
        ("127.0.0.1", "udp" if sock is udp else "tcp", f"{name}.", "A", *result) for sock, name, *result in steps
    ]


def test_log_is_not_in_the_query_path_while_it_is_off(start, caplog) -> None:
    worker, udp, _ = start()
    exchange(worker, udp, query_packet(WEB))
    assert logged(caplog) == []
    assert type(worker.udp[0].exchange._serve.__self__._server) is DeferringServer
    assert worker.tcp.handler.__qualname__.startswith("Admission.")


def test_names_are_escaped_and_invalid_queries_are_logged(caplog) -> None:
    server, header = LoggedServer(responder(REGISTRY), QueryLog(10, lambda: 0.0)), query_packet(WEB)[:12]
    packets = [header + b'\7A\n\x1b." \xff\0\x12\x34\0\1', header + b"\xc0\x0c\0\1\0\1", b"short"]
    server.serve([(packet, ("::1", 1)) for packet in packets])
    assert logged(caplog, "client", "query", "type", "rcode") == [
        ("::1", r"a\010\027\046\034\032\255.", "TYPE4660", "NXDOMAIN"),
        ("::1", None, None, "FORMERR"),
    ]


def test_rate_is_limited_and_skipped_queries_are_counted(caplog) -> None:
    caplog.set_level(logging.ERROR)
    caplog.handler.setLevel(logging.NOTSET)
    now = 0.0
    server = LoggedServer(responder(REGISTRY), QueryLog(3, lambda: now))
    batch = [(query_packet(WEB), ("10.0.0.9", 1))] * 2
    assert sum(len(server.serve(batch)) for _ in range(5)) == 10
    assert len(logged(caplog)) == 3
    now = 1.0
    server.serve(batch)
    assert [getattr(record, "skipped", None) for record in caplog.records[3:]] == [7, None, None]
