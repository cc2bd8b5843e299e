"""DNS over TLS and HTTPS with a real worker: kdig and curl get what UDP says; nonsense and stalls harm nobody else."""

from __future__ import annotations

import base64
import concurrent.futures
import contextlib
import http.server
import json
import socket
import ssl
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
import dns.update
import pytest

from discovery import limits
from discovery.dns.protocol import codes, padding, tsig
from discovery.feed import frames
from discovery.security.tsig_keyfile import Key
from harness.cluster import requirements
from harness.cluster.certificates import Authority
from harness.cluster.nodes import Node, eventually
from harness.fakes.dns_case import content, instance, instance_record, query_packet
from harness.fakes.dns_upstream import answering, upstream
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed

WEB = "web.default.svc.cluster.local"
KDIG = ("kdig", "knot-dnsutils")


@pytest.fixture(name="authority", scope="module")
def _authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(name="worker", scope="module")
def _worker(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DnsWorker]:
    node = FeedNode(Path(tmp_path_factory.mktemp("feed")) / "feed")
    with DnsWorker(node.path, certificate=authority.files("n1")) as worker:
        node.accept()
        specs = [instance("web", f"web-{n}", f"10.0.0.{n}", ports={"http": 80}) for n in range(80)]
        specs.append(instance("page", "page-0", "127.0.0.1", ports={"http": 80}))
        node.sync([instance_record(spec) for spec in specs])
        yield worker
    node.close()


def client(authority: Authority, *protocols: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(authority.ca))
    if protocols:
        context.set_alpn_protocols(list(protocols))
    return context


def tls(worker: DnsWorker, context: ssl.SSLContext, port: int = 0) -> ssl.SSLSocket:
    plain = socket.create_connection((worker.host, port or worker.tls_port), 30)
    return context.wrap_socket(plain, server_hostname="n1")


# Real clients

QUESTIONS = [
    (WEB, "A"), (WEB, "AAAA"), (f"_http._tcp.{WEB}", "SRV"), ("web-3." + WEB, "A"), ("nobody." + WEB, "A"),
    ("cluster.local", "SOA"), ("example.com", "A"), ("dns-version.cluster.local", "TXT"),
    ("3.0.0.10.in-addr.arpa", "PTR"),
]  # fmt: skip


@pytest.mark.parametrize(("name", "rtype"), QUESTIONS)
@pytest.mark.parametrize("transport", ["+tls", "+https", "+https-get"])
def test_kdig_gets_the_same_as_by_udp(
    worker: DnsWorker,
    authority: Authority,
    require_tool: Callable[[str, str], str],
    transport: str,
    name: str,
    rtype: str,
) -> None:
    kdig = require_tool(*KDIG)

    def ask(port: int, *options: str) -> tuple[str, list[str]]:
        line = [kdig, f"@{worker.host}", "-p", str(port), name, rtype, "+timeout=30", "+retry=0", *options]
        text = subprocess.run(line, capture_output=True, text=True, check=False).stdout
        status = text.partition("; status: ")[2].partition(";")[0]
        return status, sorted(row for row in text.splitlines() if row and row[0] != ";")

    port = worker.tls_port if transport == "+tls" else worker.https_port
    trust = (f"+tls-ca={authority.ca}", "+tls-hostname=n1", "+padding")
    expected = ask(worker.port)  # and by TCP what does not fit
    assert expected[0], "no answer"
    assert ask(port, transport, *trust) == expected


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"found")

    def log_message(self, *_: object) -> None: ...


@pytest.fixture(name="page")
def _page() -> Iterator[int]:
    """The port of a page on 127.0.0.1."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_curl_finds_a_service_by_doh(
    worker: DnsWorker, authority: Authority, page: int, require_tool: Callable[[str, str], str]
) -> None:
    curl = require_tool("curl", "curl")
    doh = ["--doh-url", f"https://n1:{worker.https_port}/dns-query", "--cacert", str(authority.ca)]
    known = ["--resolve", f"n1:{worker.https_port}:{worker.host}", "--noproxy", "*", "--max-time", "60"]
    url = f"http://page.default.svc.cluster.local:{page}/"
    found = subprocess.run([curl, "-sS", *doh, *known, url], capture_output=True, text=True)
    assert (found.stdout, found.stderr) == ("found", "")


def test_a_browser_finds_a_service_by_doh(
    authority: Authority, page: int, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    """In a zone that is not below ``local``: for that browsers ask by multicast (RFC 6762)."""
    chromium = require_tool("chromium", "chromium")
    files = authority.files("n1")
    authority.install(files, authority.issue("n1", "127.0.0.1"))
    node = FeedNode(tmp_path / "feed")
    with DnsWorker(node.path, certificate=files, zone="example.test") as worker:
        node.accept()
        node.sync([instance_record(instance("page", "page-0", "127.0.0.1", ports={"http": 80}))])
        doh = {"mode": "secure", "templates": f"https://127.0.0.1:{worker.https_port}/dns-query"}
        (tmp_path / "Local State").write_text(json.dumps({"dns_over_https": doh}))
        options = ["--headless=new", "--no-sandbox", "--no-proxy-server", "--ignore-certificate-errors", "--dump-dom"]
        url = f"http://page.default.svc.example.test:{page}/"
        line = [chromium, *options, f"--user-data-dir={tmp_path}", url]
        shown = subprocess.run(line, capture_output=True, text=True, timeout=100).stdout
    node.close()
    assert "found" in shown


def curled(worker: DnsWorker, authority: Authority, path: str, *options: str, body: bytes = b"") -> tuple[str, bytes]:
    """Headers and body of what curl is answered; ``body`` is sent as a DNS message."""
    known = ["--resolve", f"n1:{worker.https_port}:{worker.host}", "--noproxy", "*", "--cacert", str(authority.ca)]
    message = ["-H", "content-type: application/dns-message", "--data-binary", "@-"] if body else []
    line = [requirements.require_tool("curl", "curl"), "-sSi", "--max-time", "60", *known, *message, *options]
    answer = subprocess.run([*line, f"https://n1:{worker.https_port}{path}"], input=body, capture_output=True)
    assert answer.returncode == 0, answer.stderr
    head, _, found = answer.stdout.partition(b"\r\n\r\n")
    return head.decode(), found


def test_a_request_without_a_question_is_told_what_is_wrong(worker: DnsWorker, authority: Authority) -> None:
    head, found = curled(worker, authority, "/")
    assert (head.split()[1], found) == ("404", b"DNS is asked at /dns-query\n")
    head, found = curled(worker, authority, "/dns-query", "-d", "x")
    assert (head.split()[1], b"application/dns-message" in found) == ("415", True)
    response = query_packet(WEB)[:2] + b"\x80" + query_packet(WEB)[3:]
    head, found = curled(worker, authority, "/dns-query", body=response)
    assert (head.split()[1], found) == ("400", b"not a DNS question\n")
    head, found = curled(worker, authority, "/dns-query", "--http1.1")
    assert (head.split()[1], found) == ("505", b"DNS over HTTPS is served by HTTP/2 only.\n")


def test_caches_may_keep_an_answer_as_long_as_its_records(worker: DnsWorker, authority: Authority) -> None:
    head, found = curled(worker, authority, "/dns-query", body=query_packet(WEB))
    assert "content-type: application/dns-message" in head
    assert "cache-control: max-age=5" in head
    assert content(found) == content(worker.query_tcp(query_packet(WEB)))


# The transport


def test_many_questions_on_one_connection_in_one_go(worker: DnsWorker, authority: Authority) -> None:
    with tls(worker, client(authority, "dot")) as sock:
        assert sock.selected_alpn_protocol() == "dot"
        sock.sendall(b"".join(framed(query_packet(WEB, ident=number)) for number in range(300)))
        assert [int.from_bytes(read_framed(sock)[:2], "big") for _ in range(300)] == list(range(300))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_client_that_closes_its_half_still_gets_its_answers(
    worker: DnsWorker, authority: Authority, version: ssl.TLSVersion
) -> None:
    context = client(authority)
    context.minimum_version = context.maximum_version = version
    with tls(worker, context) as sock:
        sock.sendall(framed(query_packet(WEB, ident=1)) * 50)
        socket.socket.shutdown(sock, socket.SHUT_WR)
        assert {read_framed(sock)[:2] for _ in range(50)} == {b"\0\1"}
        assert sock.recv(1) == b"", "then it is closed, and says so"


def test_tls_1_1_is_refused(worker: DnsWorker, authority: Authority) -> None:
    context = client(authority)
    context.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning, match="TLSv1_1"):
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(ssl.SSLError):
        tls(worker, context)


def test_answers_are_padded_for_who_pads(worker: DnsWorker, authority: Authority) -> None:
    for pad in (0, 128):
        asked = dns.message.make_query(WEB, "A", use_edns=0, pad=pad)
        with tls(worker, client(authority)) as sock:
            sock.sendall(framed(asked.to_wire()))
            reply = read_framed(sock)
        assert (len(reply) % padding.BLOCK_BYTES == 0) == bool(pad)
        assert len(dns.message.from_wire(reply).answer[0]) == 80
    padded = dns.message.make_query(WEB, "A", use_edns=0, pad=128)
    with worker.tcp() as sock:
        sock.sendall(framed(padded.to_wire()))
        assert len(read_framed(sock)) % padding.BLOCK_BYTES, "never in the clear (RFC 7830 section 6)"


def test_without_a_key_nobody_writes_or_takes_the_zone(worker: DnsWorker, authority: Authority) -> None:
    update = dns.update.UpdateMessage("cluster.local")
    update.add("new.default.svc", 5, "A", "10.9.9.9")
    for message in (update.to_wire(), query_packet("cluster.local", "AXFR"), query_packet("cluster.local", "IXFR")):
        with tls(worker, client(authority)) as sock:
            sock.sendall(framed(message))
            by_tls = read_framed(sock)
        _, by_https = curled(worker, authority, "/dns-query", body=message)
        assert by_tls == by_https == worker.query_tcp(message)
        assert dns.message.from_wire(by_tls).rcode() in (dns.rcode.REFUSED, dns.rcode.NOTIMP, dns.rcode.FORMERR)


SECRET = bytes(range(32))


def signed(message: bytes, name: str) -> bytes:
    return tsig.sign_request(message, Key(name, "hmac-sha256", SECRET), int(time.time()))


@pytest.fixture(name="keyed")
def _keyed(authority: Authority, tmp_path: Path) -> Iterator[tuple[DnsWorker, FeedNode]]:
    """A worker that knows a writer's and a reader's key, and a server for names outside."""
    (tmp_path / "key").write_text(base64.b64encode(SECRET).decode())
    keys = {name: str(tmp_path / "key") for name in ("writer", "reader")}
    node = FeedNode(tmp_path / "feed")
    with upstream(answering("www.example.com. 300 IN A 192.0.2.7")) as outside:
        settings = {"tsig_keys": keys, "update_keys": ["writer"], "forward": [outside.address]}
        with DnsWorker(node.path, settings=settings, certificate=authority.files("n1")) as worker:
            node.accept()
            node.sync([instance_record(instance("web", "web-0", "10.0.0.1"))])
            yield worker, node
    node.close()


def test_with_a_key_one_writes_by_both_and_takes_the_zone_by_tls(
    keyed: tuple[DnsWorker, FeedNode], authority: Authority
) -> None:
    worker, node = keyed
    update = dns.update.UpdateMessage("cluster.local")
    update.add("new.default.svc", 5, "A", "10.9.9.9")
    message = signed(update.to_wire(), "writer")

    def confirm() -> None:
        node.send(frames.Updated(node.receive(frames.Update).id, codes.YXDOMAIN))

    with tls(worker, client(authority)) as sock:
        sock.sendall(framed(message))
        confirm()
        assert read_framed(sock)[3] & 15 == codes.YXDOMAIN
        with concurrent.futures.ThreadPoolExecutor() as pool:
            posted = pool.submit(curled, worker, authority, "/dns-query", body=message)
            confirm()
            assert posted.result()[1][3] & 15 == codes.YXDOMAIN
        transfer = signed(query_packet("cluster.local", "AXFR"), "reader")
        refused = [curled(worker, authority, "/dns-query", body=signed(update.to_wire(), "reader"))[1]]
        refused.append(curled(worker, authority, "/dns-query", body=transfer)[1])
        assert [reply[3] & 15 for reply in refused] == [codes.REFUSED] * 2, "one response is one message"
        sock.sendall(framed(query_packet(WEB, ident=5)))
        assert read_framed(sock)[:2] == b"\0\5", "nobody else gets what was refused there"
        sock.sendall(framed(transfer))
        zone = read_framed(sock)
    assert zone[3] & 15 == codes.NOERROR
    assert int.from_bytes(zone[6:8], "big") > 5


def test_names_outside_are_asked_for_by_both(keyed: tuple[DnsWorker, FeedNode], authority: Authority) -> None:
    worker, _ = keyed
    asked = query_packet("www.example.com", rd=True)
    head, by_https = curled(worker, authority, "/dns-query", body=asked)
    with tls(worker, client(authority)) as sock:
        sock.sendall(framed(asked))
        by_tls = read_framed(sock)
    for reply in (by_https, by_tls):
        assert [str(record) for record in dns.message.from_wire(reply).answer[0]] == ["192.0.2.7"]
    assert "cache-control: max-age=300" in head


# Bad clients

HELLOS = {
    "plain DNS": framed(query_packet(WEB)),
    "plain HTTP": b"GET /dns-query HTTP/1.1\r\nHost: n1\r\n\r\n",
    "zeros": bytes(1000),
    "half a hello": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(50),
}


@pytest.mark.parametrize("data", HELLOS.values(), ids=HELLOS)
def test_nonsense_in_place_of_a_handshake_ends_its_own_connection(
    worker: DnsWorker, authority: Authority, data: bytes
) -> None:
    with tls(worker, client(authority)) as good:
        for port in (worker.tls_port, worker.https_port):
            with socket.create_connection((worker.host, port), 30) as bad:
                bad.sendall(data)
                bad.shutdown(socket.SHUT_WR)
                with contextlib.suppress(ConnectionResetError):
                    while bad.recv(1000):  # an alert, perhaps
                        pass
        good.sendall(framed(query_packet(WEB, ident=9)))
        assert read_framed(good)[:2] == b"\0\x09"


def test_who_stalls_is_closed_and_others_are_not_kept_waiting(worker: DnsWorker, authority: Authority) -> None:
    ports = (worker.tls_port, worker.https_port)
    begun = time.monotonic()
    with contextlib.ExitStack() as stack:
        stalled = [stack.enter_context(socket.create_connection((worker.host, port), 30)) for port in ports * 8]
        for port in ports:
            halfway = stack.enter_context(tls(worker, client(authority, "h2"), port))
            halfway.sendall(b"\0")
            stalled.append(halfway)
        for _ in range(20):
            assert worker.query(query_packet(WEB), timeout_s=30)
            with tls(worker, client(authority)) as good:
                good.sendall(framed(query_packet(WEB, ident=7)))
                assert read_framed(good)[:2] == b"\0\7"
        for sock in stalled:
            sock.settimeout(30)
            with contextlib.suppress(ConnectionResetError):
                while sock.recv(1000):
                    pass
    assert time.monotonic() - begun > limits.DNS_TLS_HANDSHAKE_S_MAX - 1.5, "they had their time"


def test_a_new_certificate_is_shown_without_a_restart(authority: Authority, tmp_path: Path) -> None:
    files = authority.files("n1")
    node = FeedNode(tmp_path / "feed")
    with DnsWorker(node.path, certificate=files) as worker:
        node.accept()
        node.sync([instance_record(instance("web", "web-0", "10.0.0.1"))])

        def shown() -> str:
            with tls(worker, client(authority)) as sock:
                certificate = sock.getpeercert()
                assert certificate is not None
                return str(certificate["serialNumber"])

        with tls(worker, client(authority)) as standing:
            before = shown()
            authority.install(files, authority.issue("n1"))
            eventually(lambda: shown() != before, 30, "a new certificate")
            standing.sendall(framed(query_packet("web.default.svc.cluster.local", ident=3)))
            assert read_framed(standing)[:2] == b"\0\3"
    node.close()


def test_a_node_serves_both_beside_https_and_counts_them(
    authority: Authority, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    kdig = require_tool(*KDIG)
    files = authority.files("n1")
    options = ("--http-cert", files.cert, "--http-key", files.key)
    node = Node("n1", tmp_path, options=(*options, "--dns-tls", "127.0.0.1:0", "--dns-https", "127.0.0.1:0"))
    try:
        ready = node.start().wait_ready(60).output()
        for transport in ("tls", "https"):
            port = ready.partition(f" dns-{transport}=127.0.0.1:")[2].split()[0]
            line = [kdig, "@127.0.0.1", "-p", port, f"+{transport}", f"+tls-ca={authority.ca}", "+tls-hostname=n1"]
            line += ["+timeout=30", "+short", "dns-version.cluster.local", "TXT"]
            assert subprocess.run(line, capture_output=True, text=True).stdout == '"1.1.0"\n'
        metrics = f"https://127.0.0.1:{node.http_port}/metrics"
        counted = [
            f'discovery_dns_encrypted_queries_total{{transport="{one}",worker="0"}} 1.0' for one in ("https", "tls")
        ]

        def shown() -> bool:
            context = ssl._create_unverified_context()  # the certificate is for a name
            with urllib.request.urlopen(metrics, context=context, timeout=30) as answer:
                lines = answer.read().decode().splitlines()
            return all(line in lines for line in counted)

        eventually(shown, 30, "both counted")
    finally:
        node.close()
