"""Zone transfers to dig, NSD and Knot, and their TSIG access control."""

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

from discovery.base.credentials.tsig_keyfile import Key
from discovery.base.model import Instance
from discovery.cluster.feed.frames import DropInstance, PutInstance
from discovery.dns.protocol import codes, tsig
from harness.bench import dns_peers
from harness.cluster import requirements
from harness.cluster.measuring import also_measured
from harness.fakes.dns_case import instance, instance_record, query_packet
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed

SECRET = base64.b64encode(bytes(range(32))).decode()
KEY = ("transfer.example", "hmac-sha256", SECRET)
RING = dns.tsigkeyring.from_text({KEY[0]: SECRET})
ZONE = "cluster.local"
WEB = f"web.default.svc.{ZONE}"


def named(id: str, address: str) -> Instance:
    return instance("db", id, address, ports={"https": 443}, hostname="shared" if id != "a" else None)


def specs(count: int) -> list[Instance]:
    return [
        instance("web", f"web-{n}", f"10.0.{n >> 8}.{n & 255}", ports={"http": 80}, meta=(("v", "2"),))
        for n in range(count)
    ]


@pytest.fixture
def feed(tmp_path: Path) -> Iterator[FeedNode]:
    node = FeedNode(tmp_path / "feed")
    yield node
    node.close()


@pytest.fixture(name="worker")
def _worker(feed: FeedNode, tmp_path: Path) -> Iterator[DnsWorker]:
    key = tmp_path / "key"
    key.write_text(f'key "{KEY[0]}" {{ algorithm {KEY[1]}; secret "{SECRET}"; }};\n')
    settings = {"tsig_keys": {KEY[0]: str(key)}, "ns_addresses": ["127.0.0.1"]}
    with DnsWorker(feed.path, settings=settings) as worker:
        feed.accept()
        yield worker


def fetch_zone(port: int, key: Path | None = None) -> list[str]:
    """Transfer and verify the zone with dig. Return its records, with the SOA first."""
    dig = requirements.require_tool("dig", "bind9-dnsutils")
    command = [
        dig,
        *(("-k", str(key)) if key else ()),
        "@127.0.0.1",
        "-p",
        str(port),
        ZONE,
        "AXFR",
        "+onesoa",
        "+nocmd",
    ]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "verify" not in text, text
    rows = [" ".join(line.split()) for line in text.splitlines() if line and line[0] != ";"]
    return [row for row in rows if " ANY TSIG " not in row]


def test_axfr_passes_named_checkzone_and_ldns(
    feed: FeedNode, worker: DnsWorker, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    check, read = require_tool("named-checkzone", "bind9-utils"), require_tool("ldns-read-zone", "ldnsutils")
    feed.sync([instance_record(spec) for spec in specs(300)], serial=7)
    rows = fetch_zone(worker.port, tmp_path / "key")
    (tmp_path / "zone").write_text("\n".join(rows) + "\n")
    checked = subprocess.run([check, "-i", "local", ZONE, tmp_path / "zone"], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout
    assert "loaded serial 7" in checked.stdout
    again = subprocess.run([read, tmp_path / "zone"], capture_output=True, text=True, check=True).stdout.splitlines()
    assert sorted(" ".join(line.split()) for line in again) == sorted(rows)
    assert sum(" SRV " in row for row in rows) == 4 * 300, "per instance: service, port and two DNS-SD names"


@pytest.mark.system
def test_axfr_ignores_client_network(feed: FeedNode, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(f'key "{KEY[0]}" {{ algorithm {KEY[1]}; secret "{SECRET}"; }};\n')
    settings: dict[str, object] = {
        "tsig_keys": {KEY[0]: str(tmp_path / "key")}, "networks": {"blue": ["127.0.0.0/8"], "green": ["10.0.0.0/8"]},
    }  # fmt: skip
    with DnsWorker(feed.path, settings=settings) as worker:
        feed.accept()
        feed.sync([instance_record(instance("web", "a", "10.0.0.1", "10.0.0.2", networks=("blue", "green")))])
        rows = fetch_zone(worker.port, tmp_path / "key")
    assert sorted(row.split()[-1] for row in rows if row.startswith(f"{WEB}. 5 IN A ")) == ["10.0.0.1", "10.0.0.2"]


@pytest.mark.parametrize("name", ["NSD", "Knot"])
def test_secondary_transfers_zone_and_follows_notify(
    name: str, feed: FeedNode, worker: DnsWorker, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    require_tool(*{"NSD": ("nsd", "nsd"), "Knot": ("knotd", "knot")}[name])
    key = tmp_path / "key"
    initial = [*specs(500), named("a", "a.example"), named("b", "b.example"), named("c", "b.example")]
    feed.sync([instance_record(spec) for spec in initial], serial=7)
    peer = dns_peers.secondary(name, worker.port, KEY)
    with dns_peers.running(peer, tmp_path / name, "", require_zone) as server:
        assert server is not None
        assert sorted(fetch_zone(server.port)) == sorted(fetch_zone(worker.port, key))
        settings: dict[str, object] = {
            "tsig_keys": {KEY[0]: str(key)},
            "ns_addresses": ["127.0.0.1"],
            "notify": [f"127.0.0.1:{server.port}"],
        }
        with DnsWorker(feed.path, settings=settings, listener=worker.listener.dup()) as notifying:
            worker.stop()
            feed.accept()
            feed.sync([instance_record(spec) for spec in initial], serial=7)
            for number in range(2, 6):
                alternating = named("a", "a.example" if number % 2 else "10.9.2.1")  # CNAME and A replace each other
                moved = instance("web", "web-7", f"10.9.0.{number}", ports={"http": 80})
                feed.change(
                    number, PutInstance(instance_record(moved)), DropInstance("default", "web", f"web-{number}"),
                    PutInstance(instance_record(alternating)),
                    PutInstance(instance_record(instance(f"api-{number}", "a", "10.9.1.1"))), serial=number + 6,
                )  # fmt: skip
                took_s = wait_until_served(server.port, f"10.9.0.{number}")
                print(f"{name} serves a change after {took_s:.3f} s")
            assert sorted(fetch_zone(server.port)) == sorted(fetch_zone(notifying.port, key))
        log = (tmp_path / name / "log").read_text()
        sizes = [int(size) for size in re.findall(r"(?:serial .* of|incoming, .* messages,) (\d+) bytes", log)]
        assert len(sizes) >= 5, log
        assert max(sizes[1:]) < sizes[0] / 20, "later transfers must be incremental"


def require_zone(server: dns_peers.Server) -> None:
    """Raise ``OSError`` if the secondary has not loaded the zone yet."""
    try:
        response = dns.query.udp(dns.message.make_query(WEB, "AAAA"), "127.0.0.1", 0.5, server.port)
    except dns.exception.Timeout:
        raise OSError("no response") from None
    if response.rcode() != dns.rcode.NOERROR:
        raise OSError("it has no zone yet")


def wait_until_served(port: int, address: str) -> float:
    """Wait until the server resolves web-7 to ``address``. Return the seconds that it took, at most 30."""
    started = time.monotonic()
    while True:
        response = dns.query.udp(dns.message.make_query(f"web-7.{WEB}", "A"), "127.0.0.1", 5, port)
        took_s = time.monotonic() - started
        if [str(item) for rrset in response.answer for item in rrset] == [address]:
            return took_s
        assert took_s < 30, "the secondary did not serve the change in time"
        time.sleep(0.01)


@pytest.mark.system
@also_measured
def test_queries_are_served_during_axfr(feed: FeedNode, worker: DnsWorker, tmp_path: Path, measured: bool) -> None:
    """A transfer of about 39,000 records delays a query by one time slice, not until the transfer ends."""
    feed.sync([instance_record(spec) for spec in specs(3000)])
    rows: list[str] = []
    transfer = threading.Thread(target=lambda: rows.extend(fetch_zone(worker.port, tmp_path / "key")))
    waits = []
    with worker.udp() as sock:
        sock.settimeout(5)
        transfer.start()
        while transfer.is_alive():
            started = time.monotonic()
            sock.send(query_packet(f"x{len(waits)}.{WEB}"))
            sock.recv(4096)
            waits.append(time.monotonic() - started)
    assert len(rows) > 38_000
    assert len(waits) > 20
    if measured:
        assert sorted(waits)[len(waits) // 2] < 0.1


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_transfer_without_valid_key_is_rejected(tcp: bool, feed: FeedNode, worker: DnsWorker) -> None:
    feed.sync([instance_record(spec) for spec in specs(3)])
    send = dns.query.tcp if tcp else dns.query.udp

    def exchange(query: dns.message.Message) -> dns.message.Message:
        return send(query, "127.0.0.1", 5, worker.port)

    for rtype in ("AXFR", "IXFR"):
        plain = dns.message.make_query(ZONE, rtype)
        assert exchange(plain).rcode() == dns.rcode.REFUSED
    for ring, error in (
        ({"other.example": SECRET}, dns.tsig.PeerBadKey),
        ({KEY[0]: base64.b64encode(b"x" * 32).decode()}, dns.tsig.PeerBadSignature),
    ):
        query = dns.message.make_query(ZONE, "SOA")
        query.use_tsig(dns.tsigkeyring.from_text(ring), algorithm=KEY[1])
        with pytest.raises(error):
            exchange(query)


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_expired_signature_gets_badtime_with_server_time(tcp: bool, feed: FeedNode, worker: DnsWorker) -> None:
    feed.sync()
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


def test_signed_query_gets_signed_response_in_any_case(feed: FeedNode, worker: DnsWorker) -> None:
    feed.sync([instance_record(spec) for spec in specs(90)])
    for name in (WEB, WEB.title()):
        query = dns.message.make_query(name, "A", use_edns=True, payload=1232)
        query.use_tsig(RING, algorithm=KEY[1])
        reply = dns.query.udp(query, "127.0.0.1", 5, worker.port)
        assert reply.had_tsig
        assert str(reply.question[0].name) == f"{name}."
        assert bool(reply.flags & dns.flags.TC), "90 addresses and a TSIG do not fit in a datagram"
        complete = dns.query.tcp(query, "127.0.0.1", 5, worker.port)
        assert (complete.had_tsig, len(complete.answer[0])) == (True, 90)


def test_axfr_of_other_zone_gets_notauth(feed: FeedNode, worker: DnsWorker) -> None:
    feed.sync()
    query = dns.message.make_query("svc.cluster.local", "AXFR")
    query.use_tsig(RING, algorithm=KEY[1])
    assert dns.query.tcp(query, "127.0.0.1", 5, worker.port).rcode() == dns.rcode.NOTAUTH
