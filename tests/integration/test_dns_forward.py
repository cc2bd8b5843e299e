"""Forwarding through a real worker and real sockets, with healthy, faulty and silent upstreams."""

import contextlib
import shutil
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dnslib
import pytest

from discovery.base.model import Service
from discovery.cluster.feed import catalog_keys, frames
from harness.fakes.dns_case import instance, instance_record, query_packet, service_record
from harness.fakes.dns_upstream import Upstream, answering, reply_to, silent, upstream
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed
from harness.waiting import eventually

WEB = "web.default.svc.cluster.local"
OUTSIDE = "www.example.com"
RECORD = f"{OUTSIDE}. 300 IN A 192.0.2.7"
SOA = "example.com. 300 IN SOA ns.example.com. root.example.com. 1 2 3 4 60"
Workers = Callable[..., tuple[DnsWorker, FeedNode]]
TIMEOUT_S = 30.0


@pytest.fixture(name="workers")
def _workers(tmp_path: Path) -> Iterator[Workers]:
    with contextlib.ExitStack() as stack:

        def make(*entries: str, **settings: Any) -> tuple[DnsWorker, FeedNode]:
            node = FeedNode(tmp_path / f"feed-{time.monotonic_ns()}")
            stack.callback(node.close)
            options = {"forward": list(entries), **settings}
            worker = stack.enter_context(DnsWorker(node.path, settings=options))
            node.accept()
            alias = Service("default", "out", type="external", external_name=OUTSIDE)
            node.sync([instance_record(instance("web", "web-0", "10.0.0.7"))], [service_record(alias)])
            return worker, node

        yield make


def query(worker: DnsWorker, name: str, rtype: str = "A", *, edns: int | None = None, rd: bool = True) -> Any:
    return dnslib.DNSRecord.parse(worker.query(query_packet(name, rtype, edns=edns, rd=rd), timeout_s=TIMEOUT_S))


def read_metrics(node: FeedNode) -> dict[str, float]:
    """Return the metrics from the worker's next report."""
    return {sample.name: sample.value for sample in node.receive(frames.Stats).samples}


def data(response: Any) -> list[str]:
    return [str(record.rdata) for record in response.rr]


def rcode(response: Any) -> str:
    return str(dnslib.RCODE.get(response.header.rcode))


def test_only_names_outside_the_zone_are_forwarded(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, _ = workers(server.address)
        outside, inside = query(worker, OUTSIDE), query(worker, WEB)
    assert data(outside) == ["192.0.2.7"]
    assert (outside.header.ra, outside.header.aa, outside.header.rd) == (1, 0, 1)
    assert data(inside) == ["10.0.0.7"]
    assert (inside.header.ra, inside.header.aa) == (1, 1)
    assert [name.lower() for name in server.names] == [f"{OUTSIDE}."]


def test_forwarding_works_without_udp_batching(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, _ = workers(server.address, udp_batches=False)
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]


def test_repeated_query_is_served_from_cache(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, _ = workers(server.address)
        first, second = query(worker, OUTSIDE), query(worker, "WWW.example.COM")
    assert data(first) == data(second)
    assert len(server.packets) == 1
    assert str(second.q.qname) == "WWW.example.COM."
    assert str(second.rr[0].rname) == "WWW.example.COM."


def test_upstream_queries_randomize_port_id_and_case(workers: Workers) -> None:
    with upstream(answering(rcode="NXDOMAIN")) as server:
        worker, _ = workers(server.address)
        for number in range(12):
            query(worker, f"number-{number}-of-a-dozen.example.com")
    assert len({sender[1] for sender in server.senders}) >= 11
    assert len({packet[:2] for packet in server.packets}) >= 11
    assert len({name[-len("-of-a-dozen.example.com.") :] for name in server.names}) >= 11


def test_nxdomain_is_cached_with_its_soa(workers: Workers) -> None:
    with upstream(answering(rcode="NXDOMAIN", authority=SOA)) as server:
        worker, _ = workers(server.address)
        first, second = query(worker, "absent.example.com"), query(worker, "absent.example.com")
    assert rcode(first) == rcode(second) == "NXDOMAIN"
    assert [record.rtype for record in second.auth] == [dnslib.QTYPE.SOA]
    assert len(server.packets) == 1


def forger(change: Callable[[bytes], bytes]) -> Callable[[Upstream, bytes, bool], list[bytes]]:
    """Return a behavior that sends a forged response followed by the real one."""

    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        forged = bytes(reply_to(packet, f"{OUTSIDE}. 300 IN A 203.0.113.66").pack())
        return [change(forged), bytes(reply_to(packet, RECORD).pack())]

    return behavior


FORGERIES = {
    "another id": lambda reply: bytes((reply[0] ^ 1,)) + reply[1:],
    "another question": lambda reply: reply.replace(b"\x03", b"\x04", 1).replace(b"w", b"wx", 1),
    "another type": lambda reply: reply[: 12 + 17] + b"\0\x1c" + reply[12 + 19 :],
    "a question": lambda reply: reply[:2] + bytes((reply[2] & 0x7F,)) + reply[3:],
    "no question": lambda reply: reply[:4] + b"\0\0" + reply[6:12] + reply[12 + 21 :],
    "nothing": lambda reply: b"",
    "a stub": lambda reply: reply[:7],
    "noise": lambda reply: b"\xff" * 600,
}


def test_mismatched_responses_are_ignored(workers: Workers) -> None:
    with upstream(silent) as server:
        worker, _ = workers(server.address)
        for number, (case, change) in enumerate(FORGERIES.items()):
            server.behavior, name = forger(change), f"www.exampl{number}.com"  # the forgeries depend on its length
            assert data(query(worker, name)) == ["192.0.2.7"], case
            assert data(query(worker, name)) == ["192.0.2.7"], f"{case}, from the cache"


def test_response_from_another_port_is_ignored(workers: Workers) -> None:
    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        if len(server.senders) == 1:
            server.send_from_other_port(
                bytes(reply_to(packet, f"{OUTSIDE}. 9 IN A 203.0.113.66").pack()), server.senders[0]
            )
        return [bytes(reply_to(packet, RECORD).pack())] if len(server.senders) > 1 else []

    with upstream(behavior) as server:
        worker, _ = workers(server.address)
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]


def test_case_mismatch_retries_over_tcp(workers: Workers) -> None:
    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        reply = bytes(reply_to(packet, RECORD if tcp else f"{OUTSIDE}. 300 IN A 203.0.113.66").pack())
        return [reply[:12] + reply[12:29].swapcase() + reply[29:]]

    with upstream(behavior) as server:
        worker, _ = workers(server.address)
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]


def test_many_mismatches_retry_over_tcp(workers: Workers) -> None:
    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        reply = bytes(reply_to(packet, RECORD).pack())
        return [reply] if tcp else [bytes((reply[0] ^ 1, number)) + reply[2:] for number in range(40)]

    with upstream(behavior) as server:
        worker, _ = workers(server.address)
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]


MANY = [f"{OUTSIDE}. 300 IN A 10.9.{number >> 8}.{number & 255}" for number in range(300)]


def large(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
    return [bytes(reply_to(packet, *MANY).pack() if tcp else reply_to(packet, MANY[0], tc=1).pack())]


def test_truncated_response_is_fetched_over_tcp_and_cut_to_client_size(workers: Workers) -> None:
    with upstream(large) as server:
        worker, _ = workers(server.address)
        short, longer = query(worker, OUTSIDE), query(worker, OUTSIDE, edns=1232)
        with worker.tcp() as sock:
            sock.sendall(framed(query_packet(OUTSIDE, rd=True)))
            complete = dnslib.DNSRecord.parse(read_framed(sock))
    assert (len(complete.rr), complete.header.tc) == (300, 0)
    assert (short.header.tc, longer.header.tc) == (1, 1)
    assert 25 <= len(short.rr) < len(longer.rr) < 80


def test_truncated_response_is_used_when_tcp_fails(workers: Workers) -> None:
    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        return [] if tcp else large(server, packet, tcp)

    with upstream(behavior) as server:
        worker, _ = workers(server.address)
        response = query(worker, OUTSIDE)
    assert (len(response.rr), response.header.tc) == (1, 1)


def test_upstream_without_edns_is_queried_without_it(workers: Workers) -> None:
    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        if dnslib.DNSRecord.parse(packet).ar:
            return [packet[:2] + b"\x81\x81" + packet[4:6] + bytes(6) + packet[12 : 12 + 21]]
        return [bytes(reply_to(packet, RECORD).pack())]

    with upstream(behavior) as server:
        worker, _ = workers(server.address)
        assert data(query(worker, OUTSIDE, edns=1232)) == ["192.0.2.7"]
        query(worker, "other.example.com")
    assert len(server.packets) == 3


def test_silent_upstream_fails_over(workers: Workers) -> None:
    with upstream(silent) as silent_server, upstream(answering(RECORD)) as server:
        worker, _ = workers(silent_server.address, server.address)
        for number in range(5):
            assert data(query(worker, f"n{number}.example.com")) == ["192.0.2.7"]


@pytest.mark.parametrize("error_rcode", ["SERVFAIL", "REFUSED"])
def test_upstream_error_fails_over(workers: Workers, error_rcode: str) -> None:
    with upstream(answering(rcode=error_rcode)) as failing, upstream(answering(RECORD)) as server:
        worker, _ = workers(failing.address, server.address)
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]


def test_unreachable_upstream_fails_over_then_servfail(workers: Workers) -> None:
    with upstream(answering(RECORD)) as gone, upstream(answering(RECORD)) as server:
        worker, _ = workers(gone.address, server.address)
        gone.close()
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]
        server.close()
        failed = query(worker, "other.example.com", edns=1232)
    assert rcode(failed) == "SERVFAIL"
    assert extended_errors(failed) == [22]
    assert rcode(query(worker, "short")) == "NXDOMAIN"


def extended_errors(response: Any) -> list[int]:
    options = [option for record in response.ar if record.rtype == dnslib.QTYPE.OPT for option in record.rdata]
    return [struct.unpack("!H", option.data[:2])[0] for option in options if option.code == 15]


def test_stale_response_is_served_when_upstreams_are_down(workers: Workers) -> None:
    with upstream(answering(f"{OUTSIDE}. 1 IN A 192.0.2.7")) as server:
        worker, _ = workers(server.address)
        assert query(worker, OUTSIDE).rr[0].ttl == 1
        server.close()

        def stale() -> bool:
            response = query(worker, OUTSIDE, edns=1232)
            assert data(response) == ["192.0.2.7"]
            return extended_errors(response) == [3]

        eventually(stale, TIMEOUT_S, "a response marked as stale")


def test_silent_upstream_does_not_delay_local_queries(workers: Workers) -> None:
    with upstream(silent) as server:
        worker, _ = workers(server.address)
        with worker.udp() as waiting:
            for number in range(200):
                waiting.send(query_packet(f"n{number}.example.com", rd=True, ident=number))
            eventually(lambda: len(server.packets) >= 50, TIMEOUT_S, "the questions to arrive")
            started = time.monotonic()
            for _ in range(50):
                assert data(query(worker, WEB)) == ["10.0.0.7"]
            assert time.monotonic() - started < 20.0  # 200 forwarded queries wait 4 s each


def test_identical_queries_share_one_upstream_query(workers: Workers) -> None:
    with upstream(silent) as server:
        worker, _ = workers(server.address)
        with worker.udp() as sock:
            for number in range(100):
                sock.send(query_packet(OUTSIDE, rd=True, ident=number))
            eventually(lambda: server.packets, TIMEOUT_S, "the question to arrive")
            assert data(query(worker, WEB)) == ["10.0.0.7"]  # all earlier queries have now been read
            server.behavior = answering(RECORD)
            sock.settimeout(TIMEOUT_S)
            assert {sock.recv(512)[1] for _ in range(100)} == set(range(100))
    assert len({name.lower() for name in server.names}) == 1
    assert len(server.packets) <= 12  # allows for retries on a slow machine


def test_external_cname_is_followed(workers: Workers) -> None:
    with upstream(answering(f"{OUTSIDE}. 9 IN CNAME cdn.example.net.", "cdn.example.net. 9 IN A 192.0.2.9")) as server:
        worker, _ = workers(server.address)
        response = query(worker, "out.default.svc.cluster.local")
        alias = query(worker, "out.default.svc.cluster.local", "CNAME")
    assert data(response) == [f"{OUTSIDE}.", "cdn.example.net.", "192.0.2.9"]
    assert [str(record.rname) for record in response.rr][1:] == [f"{OUTSIDE}.", "cdn.example.net."]
    assert data(alias) == [f"{OUTSIDE}."]


@pytest.mark.parametrize("target", [OUTSIDE, "db.shop.svc.other.local", "db.corp.internal"])
def test_cname_upstream_resolves_targets_but_no_direct_query(workers: Workers, target: str) -> None:
    with upstream(answering(f"{target}. 300 IN A 192.0.2.7")) as server:
        worker, node = workers(f"@cname={server.address}")
        node.change(2, frames.PutInstance(instance_record(instance("db", "db-0", target))))
        assert data(query(worker, target)) == []
        assert server.packets == []
        eventually(lambda: data(query(worker, "db.default.svc.cluster.local")) == [f"{target}.", "192.0.2.7"])
        assert data(query(worker, "db.default.svc.cluster.local")) == [f"{target}.", "192.0.2.7"]
        assert data(query(worker, target)) == [], "not even from the cache"


def test_forward_zone_serves_direct_queries_beside_a_cname_upstream(workers: Workers) -> None:
    with upstream(silent) as default, upstream(answering(RECORD)) as server:
        worker, _ = workers(f"@cname={default.address}", f"example.com={server.address}")
        assert data(query(worker, OUTSIDE)) == ["192.0.2.7"]
        assert data(query(worker, "out.default.svc.cluster.local")) == [f"{OUTSIDE}.", "192.0.2.7"]
    assert default.packets == []


def test_instance_host_names_rotate_and_are_followed(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, node = workers(server.address)
        hosts = (OUTSIDE, "b.example.com", "c.example.com", WEB)
        specs = [instance("db", f"db-{number}", host) for number, host in enumerate(hosts)]
        node.change(2, *(frames.PutInstance(instance_record(spec)) for spec in specs))
        answers = {tuple(data(query(worker, "db.default.svc.cluster.local"))) for _ in range(40)}
    assert {answer[0] for answer in answers} == {f"{host}." for host in hosts}
    assert {(f"{OUTSIDE}.", "192.0.2.7"), (f"{WEB}.", "10.0.0.7")} <= answers


def test_host_names_are_not_followed_for_a_client_that_may_not_use_forwarding(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, node = workers(server.address, forward_clients=["192.0.2.0/24"], consul_zone="consul")
        specs = [instance("db", "a", OUTSIDE), instance("loop", "a", "loop.service.consul")]
        node.change(2, *(frames.PutInstance(instance_record(spec)) for spec in specs))
        for name in ("db.default.svc.cluster.local", "db.service.consul"):
            assert data(query(worker, name)) == [f"{OUTSIDE}."]
        assert rcode(query(worker, "loop.service.consul")) == "SERVFAIL"


def test_automatic_consul_zone_is_forwarded_only_while_disabled(workers: Workers) -> None:
    name = "web.service.consul"
    switch = catalog_keys.dns_instance("consul/settings", b'{"consul_zone":true}')
    assert switch is not None
    with upstream(answering(f"{name}. 9 IN A 192.0.2.1")) as server:
        worker, node = workers(server.address, consul_auto=True, networks={"blue": ["127.0.0.0/8"]})
        assert data(query(worker, name)) == ["192.0.2.1"]
        node.change(2, frames.PutInstance(instance_record(switch)), serial=1)
        for _ in range(3):  # fills the response cache
            assert data(query(worker, name)) == ["10.0.0.7"]
            assert rcode(query(worker, f"no.{name}")) == "NXDOMAIN"
        node.change(3, frames.DropInstance(switch.namespace, switch.service, switch.id), serial=1)
        assert data(query(worker, name)) == ["192.0.2.1"]
        assert rcode(query(worker, f"no.{name}")) == "NOERROR"


@pytest.mark.parametrize(("zone", "own_address"), [("consul", "192.0.2.1"), ("dc2.consul", "10.0.0.7")])
def test_forward_zone_takes_over_consul_or_one_datacenter(workers: Workers, zone: str, own_address: str) -> None:
    switch = catalog_keys.dns_instance("consul/settings", b'{"consul_zone":true}')
    assert switch is not None
    with upstream(answering("x. 9 IN A 192.0.2.1")) as consul:
        worker, node = workers(f"{zone}={consul.address}", consul_auto=True)
        alias = instance("far", "a", "web.service.dc2.consul")
        node.change(2, *(frames.PutInstance(instance_record(spec)) for spec in (switch, alias)))
        for _ in range(3):  # later rounds take the fast path
            assert data(query(worker, "web.service.consul")) == [own_address]
            assert data(query(worker, "web.service.dc2.consul")) == ["192.0.2.1"]
            assert data(query(worker, "far.default.svc.cluster.local")) == ["web.service.dc2.consul.", "192.0.2.1"]


def test_forward_zones_and_special_use_names(workers: Workers) -> None:
    with upstream(answering(RECORD)) as default, upstream(answering("x. 9 IN A 192.0.2.1")) as office:
        worker, _ = workers(default.address, f"corp.example={office.address}", f"9.10.in-addr.arpa={office.address}")
        assert data(query(worker, "files.corp.example")) == ["192.0.2.1"]
        assert data(query(worker, "corp.example.com")) == ["192.0.2.7"]
        assert rcode(query(worker, "1.1.9.10.in-addr.arpa", "PTR")) == "NOERROR"
        assert rcode(query(worker, "1.1.8.10.in-addr.arpa", "PTR")) == "NOERROR"
        assert data(query(worker, "printer.local")) == ["192.0.2.7"]
        for special in ("a.invalid", "a.onion", "1.254.169.in-addr.arpa"):
            assert rcode(query(worker, special)) == "NXDOMAIN", special
        assert data(query(worker, "localhost")) == ["127.0.0.1"]
        assert rcode(query(worker, f"absent.{WEB}")) == "NXDOMAIN"
    assert {name.lower() for name in default.names} == {"corp.example.com.", "1.1.8.10.in-addr.arpa.", "printer.local."}
    assert {name.lower() for name in office.names} == {"files.corp.example.", "1.1.9.10.in-addr.arpa."}


def test_disallowed_client_is_refused(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, _ = workers(server.address, forward_clients=["10.0.0.0/8"])
        refused = query(worker, OUTSIDE, edns=1232)
        assert (rcode(refused), extended_errors(refused)) == ("REFUSED", [18])
        assert rcode(query(worker, "short")) == "NXDOMAIN"
        assert data(query(worker, WEB)) == ["10.0.0.7"]
        assert data(query(worker, "out.default.svc.cluster.local")) == [f"{OUTSIDE}."]
    assert server.packets == []


def test_query_without_rd_is_not_forwarded(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, _ = workers(server.address)
        assert rcode(query(worker, OUTSIDE, rd=False)) == "REFUSED"
    assert server.packets == []


def test_loop_between_two_servers_is_detected(workers: Workers) -> None:
    with upstream(silent) as relay:
        first, node = workers(relay.address)
        second, _ = workers(f"127.0.0.1:{first.port}")
        relay.behavior = relay_to(second)
        assert rcode(query(first, OUTSIDE)) == "SERVFAIL"
        eventually(lambda: read_metrics(node)["dns_forward_loops_total"] >= 1, TIMEOUT_S, "the loop to be counted")
    assert len(relay.packets) <= 6


def relay_to(worker: DnsWorker) -> Callable[[Upstream, bytes, bool], list[bytes]]:
    """Return a behavior that relays each query to ``worker`` and its response back."""

    def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
        with contextlib.suppress(TimeoutError):
            return [worker.query(packet, timeout_s=3.0)]
        return []

    return behavior


def test_loop_through_server_that_strips_edns_is_detected_by_case(
    workers: Workers,
) -> None:
    with upstream(silent) as foreign:
        worker, node = workers(foreign.address)

        def behavior(server: Upstream, packet: bytes, tcp: bool) -> list[bytes]:
            request = dnslib.DNSRecord.parse(packet)
            request.ar = []
            return [worker.query(bytes(request.pack()), timeout_s=3.0)]

        foreign.behavior = behavior
        assert rcode(query(worker, OUTSIDE)) == "SERVFAIL"
        eventually(lambda: read_metrics(node)["dns_forward_loops_total"] >= 1, TIMEOUT_S, "the loop to be counted")
    assert len(foreign.packets) <= 6


def test_half_closed_tcp_client_gets_deferred_responses(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, _ = workers(server.address)
        with worker.tcp() as sock:
            packets = [
                query_packet(OUTSIDE, rd=True, ident=1),
                query_packet(WEB, ident=2),
                query_packet("n.example.com", rd=True, ident=3),
            ]
            sock.sendall(b"".join(map(framed, packets)))
            sock.shutdown(socket.SHUT_WR)
            assert {int.from_bytes(read_framed(sock)[:2], "big") for _ in range(3)} == {1, 2, 3}
            assert sock.recv(1) == b""


def test_tcp_queries_beyond_deferred_limit_wait(workers: Workers) -> None:
    with upstream(silent) as server:
        worker, _ = workers(server.address)
        with worker.tcp() as sock:
            names = [f"n{number}.example.com" for number in range(150)]
            sock.sendall(b"".join(framed(query_packet(name, rd=True, ident=index)) for index, name in enumerate(names)))
            eventually(lambda: len(server.packets) >= 64, TIMEOUT_S, "the first questions to arrive")
            server.behavior = answering(RECORD)
            assert {int.from_bytes(read_framed(sock)[:2], "big") for _ in names} == set(range(150))


def test_one_client_cannot_fill_the_forwarder(workers: Workers) -> None:
    with upstream(silent) as server:
        worker, _ = workers(server.address)
        with worker.udp() as greedy, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as modest:
            greedy.settimeout(TIMEOUT_S)
            for number in range(600):
                greedy.send(query_packet(f"n{number}.example.com", rd=True, ident=number))
                if number % 50 == 49:
                    assert data(query(worker, WEB)) == ["10.0.0.7"]  # the batch has been read
            modest.bind(("127.0.0.2", 0))
            modest.connect((worker.host, worker.port))
            modest.send(query_packet("modest.example.com", rd=True))
            eventually(
                lambda: "modest.example.com." in [name.lower() for name in server.names],
                TIMEOUT_S,
                "the second client's query",
            )


def test_shutdown_responds_to_pending_forwarded_queries(workers: Workers) -> None:
    with upstream(silent) as server:
        worker, _ = workers(server.address)
        with worker.udp() as sock:
            sock.settimeout(TIMEOUT_S)
            sock.send(query_packet(OUTSIDE, rd=True))
            eventually(lambda: server.packets, TIMEOUT_S, "the question to arrive")
            assert worker.stop() == 0
            assert rcode(dnslib.DNSRecord.parse(sock.recv(512))) == "SERVFAIL"


def test_forwarding_metrics(workers: Workers) -> None:
    with upstream(answering(RECORD)) as server:
        worker, node = workers(server.address)
        query(worker, OUTSIDE)
        query(worker, OUTSIDE)

        eventually(lambda: read_metrics(node)["dns_forward_cache_hits_total"] == 1, TIMEOUT_S, "the counters")
        samples = read_metrics(node)
    assert samples["dns_forward_questions_total"] == 1
    assert samples["dns_upstream_answers_total"] == 1
    assert samples["dns_upstream_up"] == 1
    assert samples["dns_dropped_total"] == 0


@pytest.mark.parametrize("batched", [True, False])
@pytest.mark.parametrize(("wildcard", "address"), [("0.0.0.0", "127.0.0.9"), ("::", "::1")])
def test_deferred_response_comes_from_queried_address(
    tmp_path: Path, wildcard: str, address: str, batched: bool
) -> None:
    node = FeedNode(tmp_path / "feed")
    with upstream(answering(RECORD)) as server:
        options = {"forward": [server.address], "udp_batches": batched}
        with DnsWorker(node.path, host=wildcard, settings=options) as worker:
            node.accept()
            node.sync()
            with socket.socket(worker.listener.family, socket.SOCK_DGRAM) as sock:
                sock.settimeout(TIMEOUT_S)
                sock.connect((address, worker.port))  # a connected socket ignores other addresses
                sock.send(query_packet(OUTSIDE, rd=True))
                assert data(dnslib.DNSRecord.parse(sock.recv(512))) == ["192.0.2.7"]
    node.close()


def forward_to_link_local_upstream(folder: Path) -> None:
    """Start with an empty resolv.conf, then list a link-local server. Runs in a network namespace of its own."""
    (conf := folder / "resolv.conf").write_text("# no network yet\n")
    with (
        contextlib.closing(FeedNode(folder / "feed")) as node,
        upstream(answering(RECORD), "::", 53) as server,
        DnsWorker(node.path, settings={"forward": [str(conf)]}) as worker,
    ):
        node.accept()
        node.sync([instance_record(instance("web", "web-0", "10.0.0.7"))], [])
        assert (data(query(worker, WEB)), rcode(query(worker, OUTSIDE))) == (["10.0.0.7"], "SERVFAIL")
        conf.write_text("nameserver fe804::53%lo\nnameserver fe80::53%absent0\nnameserver fe80::53%lo\n")
        eventually(lambda: data(query(worker, OUTSIDE)) == ["192.0.2.7"], TIMEOUT_S, "forwarding")
        assert server.senders[0][0].startswith("fe80::53")


@pytest.mark.system
def test_forwarding_starts_when_resolv_conf_gets_a_link_local_server(tmp_path: Path) -> None:
    setup = 'ip link set lo up && ip address add fe80::53/64 dev lo nodad && exec "$@"'
    code = "import pathlib, runpy, sys; runpy.run_path(sys.argv[1])[sys.argv[2]](pathlib.Path(sys.argv[3]))"
    script = [sys.executable, "-c", code, __file__, forward_to_link_local_upstream.__name__, str(tmp_path)]
    if not shutil.which("ip") or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs iproute2 and permission to create a network namespace")
    command = ["unshare", "--net", "sh", "-c", setup, "sh", *script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
