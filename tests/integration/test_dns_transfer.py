"""The zone in other servers' hands: transfers to dig, NSD and Knot, and everybody without the key refused."""

from __future__ import annotations

import base64
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.tsig
import dns.tsigkeyring
import pytest

from discovery.dns.protocol import codes, tsig
from discovery.feed.frames import DropInstance, PutInstance
from discovery.model import Instance
from discovery.security.tsig_keyfile import Key
from harness.bench import dns_peers
from harness.cluster import requirements
from harness.fakes.dns_case import instance, instance_record, query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed

SECRET = base64.b64encode(bytes(range(32))).decode()
KEY = ("transfer.example", "hmac-sha256", SECRET)
RING = dns.tsigkeyring.from_text({KEY[0]: SECRET})
ZONE = "cluster.local"
WEB = f"web.default.svc.{ZONE}"


def specs(count: int) -> list[Instance]:
    return [
        instance("web", f"web-{n}", f"10.0.{n >> 8}.{n & 255}", ports={"http": 80}, meta=(("v", "2"),))
        for n in range(count)
    ]


@pytest.fixture(name="node")
def _node(tmp_path: Path) -> Iterator[FeedNode]:
    node = FeedNode(tmp_path / "feed")
    yield node
    node.close()


@pytest.fixture(name="worker")
def _worker(node: FeedNode, tmp_path: Path) -> Iterator[DnsWorker]:
    key = tmp_path / "key"
    key.write_text(f'key "{KEY[0]}" {{ algorithm {KEY[1]}; secret "{SECRET}"; }};\n')
    settings = {"tsig_keys": {KEY[0]: str(key)}, "ns_addresses": ["127.0.0.1"]}
    with DnsWorker(node.path, settings=settings) as worker:
        node.accept()
        yield worker


def fetched(port: int, key: Path | None = None) -> list[str]:
    """Every record of the zone, its SOA first, as dig has it transferred and verified."""
    dig = requirements.require_tool("dig", "bind9-dnsutils")
    asked = [dig, *(("-k", str(key)) if key else ()), "@127.0.0.1", "-p", str(port), ZONE, "AXFR", "+onesoa", "+nocmd"]
    text = subprocess.run(asked, capture_output=True, text=True, check=True).stdout
    assert "verify" not in text, text
    rows = [" ".join(line.split()) for line in text.splitlines() if line and line[0] != ";"]
    return [row for row in rows if " ANY TSIG " not in row]


def test_dig_gets_the_zone_and_named_checkzone_and_ldns_like_it(
    node: FeedNode, worker: DnsWorker, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    check, read = require_tool("named-checkzone", "bind9-utils"), require_tool("ldns-read-zone", "ldnsutils")
    node.sync([instance_record(spec) for spec in specs(300)], serial=7)
    rows = fetched(worker.port, tmp_path / "key")
    (tmp_path / "zone").write_text("\n".join(rows) + "\n")
    checked = subprocess.run([check, "-i", "local", ZONE, tmp_path / "zone"], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout
    assert "loaded serial 7" in checked.stdout
    again = subprocess.run([read, tmp_path / "zone"], capture_output=True, text=True, check=True).stdout.splitlines()
    assert sorted(" ".join(line.split()) for line in again) == sorted(rows)
    assert sum(" SRV " in row for row in rows) == 4 * 300, "by service, by port, and to browse by both names of each"


def test_who_is_on_a_network_gets_the_same_zone(node: FeedNode, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(f'key "{KEY[0]}" {{ algorithm {KEY[1]}; secret "{SECRET}"; }};\n')
    settings: dict[str, object] = {
        "tsig_keys": {KEY[0]: str(tmp_path / "key")}, "networks": {"blue": ["127.0.0.0/8"], "green": ["10.0.0.0/8"]},
    }  # fmt: skip
    with DnsWorker(node.path, settings=settings) as worker:
        node.accept()
        node.sync([instance_record(instance("web", "a", "10.0.0.1", "10.0.0.2", networks=("blue", "green")))])
        rows = fetched(worker.port, tmp_path / "key")
    assert sorted(row.split()[-1] for row in rows if row.startswith(f"{WEB}. 5 IN A ")) == ["10.0.0.1", "10.0.0.2"]


@pytest.mark.parametrize("name", ["NSD", "Knot"])
def test_a_secondary_takes_the_zone_over_and_hears_of_changes(
    name: str, node: FeedNode, worker: DnsWorker, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    require_tool(*{"NSD": ("nsd", "nsd"), "Knot": ("knotd", "knot")}[name])
    key = tmp_path / "key"
    node.sync([instance_record(spec) for spec in specs(500)], serial=7)
    peer = dns_peers.secondary(name, worker.port, KEY)
    with dns_peers.running(peer, tmp_path / name, "", has_zone) as server:
        assert server is not None
        assert sorted(fetched(server.port)) == sorted(fetched(worker.port, key))
        settings: dict[str, object] = {
            "tsig_keys": {KEY[0]: str(key)},
            "ns_addresses": ["127.0.0.1"],
            "notify": [f"127.0.0.1:{server.port}"],
        }
        with DnsWorker(node.path, settings=settings, listener=worker.listener.dup()) as telling:
            worker.stop()
            node.accept()
            node.sync([instance_record(spec) for spec in specs(500)], serial=7)
            for number in range(2, 6):
                moved = instance("web", "web-7", f"10.9.0.{number}", ports={"http": 80})
                node.change(
                    number, PutInstance(instance_record(moved)), DropInstance("default", "web", f"web-{number}"),
                    PutInstance(instance_record(instance(f"api-{number}", "a", "10.9.1.1"))), serial=number + 6,
                )  # fmt: skip
                took_s = until_served(server.port, f"10.9.0.{number}")
                print(f"{name} serves a change after {took_s:.3f} s")
            assert sorted(fetched(server.port)) == sorted(fetched(telling.port, key))
        log = (tmp_path / name / "log").read_text()
        sizes = [int(size) for size in re.findall(r"(?:serial .* of|incoming, .* messages,) (\d+) bytes", log)]
        assert len(sizes) >= 5, log
        assert max(sizes[1:]) < sizes[0] / 20, "only what has changed is sent again"


def has_zone(server: dns_peers.Server) -> None:
    """Raise OSError while a secondary has not taken the zone over."""
    try:
        answer = dns.query.udp(dns.message.make_query(WEB, "AAAA"), "127.0.0.1", 0.5, server.port)
    except dns.exception.Timeout:
        raise OSError("no answer") from None
    if answer.rcode() != dns.rcode.NOERROR:
        raise OSError("it has no zone yet")


def until_served(port: int, address: str) -> float:
    """Wait until a server knows web-7 by that address; seconds that it took, at most ten times the goal."""
    begun = time.monotonic()
    while True:
        answer = dns.query.udp(dns.message.make_query(f"web-7.{WEB}", "A"), "127.0.0.1", 5, port)
        took_s = time.monotonic() - begun
        if [str(one) for rrset in answer.answer for one in rrset] == [address]:
            return took_s
        assert took_s < 10, "a change is to be there within a second"
        time.sleep(0.01)


def test_questions_are_answered_while_a_zone_is_sent(node: FeedNode, worker: DnsWorker, tmp_path: Path) -> None:
    """Some 39,000 records take a while; whoever asks in between waits for a slice of a millisecond, not for the end."""
    node.sync([instance_record(spec) for spec in specs(3000)])
    found: list[str] = []
    transfer = threading.Thread(target=lambda: found.extend(fetched(worker.port, tmp_path / "key")))
    waits = []
    with worker.udp() as asking:
        asking.settimeout(5)
        transfer.start()
        while transfer.is_alive():
            begun = time.monotonic()
            asking.send(query_packet(f"x{len(waits)}.{WEB}"))
            asking.recv(4096)
            waits.append(time.monotonic() - begun)
    assert len(found) > 38_000
    assert len(waits) > 20
    assert sorted(waits)[len(waits) // 2] < 0.1


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_who_has_no_key_is_refused_on_every_transport(tcp: bool, node: FeedNode, worker: DnsWorker) -> None:
    node.sync([instance_record(spec) for spec in specs(3)])
    send = dns.query.tcp if tcp else dns.query.udp

    def ask(query: dns.message.Message) -> dns.message.Message:
        return send(query, "127.0.0.1", 5, worker.port)

    for rtype in ("AXFR", "IXFR"):
        plain = dns.message.make_query(ZONE, rtype)
        assert ask(plain).rcode() == dns.rcode.REFUSED
    for ring, error in (
        ({"other.example": SECRET}, dns.tsig.PeerBadKey),
        ({KEY[0]: base64.b64encode(b"x" * 32).decode()}, dns.tsig.PeerBadSignature),
    ):
        query = dns.message.make_query(ZONE, "SOA")
        query.use_tsig(dns.tsigkeyring.from_text(ring), algorithm=KEY[1])
        with pytest.raises(error):
            ask(query)


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_a_signature_that_is_old_is_refused_and_told_our_time(tcp: bool, node: FeedNode, worker: DnsWorker) -> None:
    node.sync()
    key = Key(KEY[0], KEY[1], bytes(range(32)))
    packet = tsig.sign_request(query_packet(ZONE, "AXFR" if tcp else "SOA"), key, int(time.time()) - 400)
    if tcp:
        with worker.tcp() as sock:
            sock.sendall(framed(packet))
            reply = read_framed(sock)
    else:
        reply = worker.query(packet)
    record = tsig.split(reply)
    assert record is not None
    assert (reply[3] & 15, record.error, len(record.other)) == (codes.NOTAUTH, tsig.BADTIME, 6)
    assert abs(int.from_bytes(record.other, "big") - time.time()) < 30


def test_a_signed_question_is_answered_signed_whatever_its_case(node: FeedNode, worker: DnsWorker) -> None:
    node.sync([instance_record(spec) for spec in specs(90)])
    for name in (WEB, WEB.title()):
        query = dns.message.make_query(name, "A", use_edns=True, payload=1232)
        query.use_tsig(RING, algorithm=KEY[1])
        reply = dns.query.udp(query, "127.0.0.1", 5, worker.port)
        assert reply.had_tsig
        assert str(reply.question[0].name) == f"{name}."
        assert bool(reply.flags & dns.flags.TC), "90 addresses and a signature are more than a datagram holds"
        whole = dns.query.tcp(query, "127.0.0.1", 5, worker.port)
        assert (whole.had_tsig, len(whole.answer[0])) == (True, 90)


def test_a_zone_that_is_not_ours_is_not_given(node: FeedNode, worker: DnsWorker) -> None:
    node.sync()
    query = dns.message.make_query("svc.cluster.local", "AXFR")
    query.use_tsig(RING, algorithm=KEY[1])
    assert dns.query.tcp(query, "127.0.0.1", 5, worker.port).rcode() == dns.rcode.NOTAUTH
