"""DNS over TLS and HTTPS with a real worker: real clients, the transport, and misbehaving clients."""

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

from discovery.base import limits
from discovery.base.credentials.tsig_keyfile import Key
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes, padding, tsig
from harness.cluster import requirements
from harness.cluster.certificates import Authority
from harness.cluster.nodes import Node
from harness.fakes.dns_case import content, instance, instance_record, query_packet
from harness.fakes.dns_upstream import answering, upstream
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed
from harness.waiting import eventually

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
def test_kdig_gets_same_response_as_over_udp(
    worker: DnsWorker,
    authority: Authority,
    require_tool: Callable[[str, str], str],
    transport: str,
    name: str,
    rtype: str,
) -> None:
    kdig = require_tool(*KDIG)

    def run_kdig(port: int, *options: str) -> tuple[str, list[str]]:
        command = [kdig, f"@{worker.host}", "-p", str(port), name, rtype, "+timeout=30", "+retry=0", *options]
        text = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        status = text.partition("; status: ")[2].partition(";")[0]
        return status, sorted(row for row in text.splitlines() if row and row[0] != ";")

    port = worker.tls_port if transport == "+tls" else worker.https_port
    trust = (f"+tls-ca={authority.ca}", "+tls-hostname=n1", "+padding")
    expected = run_kdig(worker.port)  # kdig falls back to TCP for large responses
    assert expected[0], "no response"
    assert run_kdig(port, transport, *trust) == expected


@pytest.mark.parametrize("transport", ["+tls", "+https"])
def test_client_outside_the_list_is_refused(
    authority: Authority, require_tool: Callable[[str, str], str], tmp_path: Path, transport: str
) -> None:
    node = FeedNode(tmp_path / "feed")
    with DnsWorker(node.path, certificate=authority.files("n1"), settings={"clients": ["127.0.0.2"]}) as worker:
        node.accept()
        node.sync([instance_record(instance("web", "a", "10.0.0.1"))])
        port = worker.tls_port if transport == "+tls" else worker.https_port
        for source, status in (("127.0.0.2", "NOERROR"), ("127.0.0.1", "REFUSED")):
            command = [require_tool(*KDIG), f"@{worker.host}", "-p", str(port), "-b", source, transport, "+timeout=30"]
            assert f"status: {status}" in subprocess.check_output([*command, WEB], text=True)
    node.close()


class Page(http.server.BaseHTTPRequestHandler):
    """A web page with fixed content."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"found")

    def log_message(self, *_: object) -> None: ...


@pytest.fixture(name="page")
def _page() -> Iterator[int]:
    """Serve a web page on 127.0.0.1 and yield its port."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_curl_resolves_service_over_doh(
    worker: DnsWorker, authority: Authority, page: int, require_tool: Callable[[str, str], str]
) -> None:
    curl = require_tool("curl", "curl")
    doh = ["--doh-url", f"https://n1:{worker.https_port}/dns-query", "--cacert", str(authority.ca)]
    options = ["--resolve", f"n1:{worker.https_port}:{worker.host}", "--noproxy", "*", "--max-time", "60"]
    url = f"http://page.default.svc.cluster.local:{page}/"
    process = subprocess.run([curl, "-sS", *doh, *options, url], capture_output=True, text=True)
    assert (process.stdout, process.stderr) == ("found", "")


def test_chromium_resolves_service_over_doh(
    authority: Authority, page: int, tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    """The zone is not below ``local``, because browsers resolve those names with multicast DNS (RFC 6762)."""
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
        command = [chromium, *options, f"--user-data-dir={tmp_path}", url]
        dom = subprocess.run(command, capture_output=True, text=True, timeout=100).stdout
    node.close()
    assert "found" in dom


def run_curl(worker: DnsWorker, authority: Authority, path: str, *options: str, body: bytes = b"") -> tuple[str, bytes]:
    """Send a request with curl and return the response's headers and body. ``body`` is posted as a DNS message."""
    connect = ["--resolve", f"n1:{worker.https_port}:{worker.host}", "--noproxy", "*", "--cacert", str(authority.ca)]
    message = ["-H", "content-type: application/dns-message", "--data-binary", "@-"] if body else []
    command = [requirements.require_tool("curl", "curl"), "-sSi", "--max-time", "60", *connect, *message, *options]
    process = subprocess.run([*command, f"https://n1:{worker.https_port}{path}"], input=body, capture_output=True)
    assert process.returncode == 0, process.stderr
    head, _, response_body = process.stdout.partition(b"\r\n\r\n")
    return head.decode(), response_body


@pytest.mark.system
def test_doh_invalid_request_gets_explanatory_error(worker: DnsWorker, authority: Authority) -> None:
    head, body = run_curl(worker, authority, "/")
    assert (head.split()[1], body) == ("404", b"not found; send DNS queries to /dns-query\n")
    head, body = run_curl(worker, authority, "/dns-query", "-d", "x")
    assert (head.split()[1], b"application/dns-message" in body) == ("415", True)
    response = query_packet(WEB)[:2] + b"\x80" + query_packet(WEB)[3:]
    head, body = run_curl(worker, authority, "/dns-query", body=response)
    assert (head.split()[1], body) == ("400", b"the message is not a DNS query\n")
    head, body = run_curl(worker, authority, "/dns-query", "--http1.1")
    assert (head.split()[1], body) == ("505", b"DNS over HTTPS is served by HTTP/2 only.\n")


@pytest.mark.system
def test_doh_max_age_equals_record_ttl(worker: DnsWorker, authority: Authority) -> None:
    head, body = run_curl(worker, authority, "/dns-query", body=query_packet(WEB))
    assert "content-type: application/dns-message" in head
    assert "cache-control: max-age=5" in head
    assert content(body) == content(worker.query_tcp(query_packet(WEB)))


# The transport


def test_dot_pipelined_queries(worker: DnsWorker, authority: Authority) -> None:
    with tls(worker, client(authority, "dot")) as sock:
        assert sock.selected_alpn_protocol() == "dot"
        sock.sendall(b"".join(framed(query_packet(WEB, ident=number)) for number in range(300)))
        assert [int.from_bytes(read_framed(sock)[:2], "big") for _ in range(300)] == list(range(300))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_dot_half_closed_client_gets_responses(
    worker: DnsWorker, authority: Authority, version: ssl.TLSVersion
) -> None:
    context = client(authority)
    context.minimum_version = context.maximum_version = version
    with tls(worker, context) as sock:
        sock.sendall(framed(query_packet(WEB, ident=1)) * 50)
        socket.socket.shutdown(sock, socket.SHUT_WR)
        assert {read_framed(sock)[:2] for _ in range(50)} == {b"\0\1"}
        assert sock.recv(1) == b"", "the server must then close with close_notify"


def test_tls_1_1_is_refused(worker: DnsWorker, authority: Authority) -> None:
    context = client(authority)
    context.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning, match="TLSv1_1"):
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(ssl.SSLError):
        tls(worker, context)


def test_dot_pads_responses_to_padded_queries(worker: DnsWorker, authority: Authority) -> None:
    for pad in (0, 128):
        query = dns.message.make_query(WEB, "A", use_edns=0, pad=pad)
        with tls(worker, client(authority)) as sock:
            sock.sendall(framed(query.to_wire()))
            reply = read_framed(sock)
        assert (len(reply) % padding.BLOCK_BYTES == 0) == bool(pad)
        assert len(dns.message.from_wire(reply).answer[0]) == 80
    padded = dns.message.make_query(WEB, "A", use_edns=0, pad=128)
    with worker.tcp() as sock:
        sock.sendall(framed(padded.to_wire()))
        assert len(read_framed(sock)) % padding.BLOCK_BYTES, (
            "unencrypted responses must not be padded (RFC 7830 section 6)"
        )


@pytest.mark.system
def test_unsigned_update_and_transfer_are_rejected(worker: DnsWorker, authority: Authority) -> None:
    update = dns.update.UpdateMessage("cluster.local")
    update.add("new.default.svc", 5, "A", "10.9.9.9")
    for message in (update.to_wire(), query_packet("cluster.local", "AXFR"), query_packet("cluster.local", "IXFR")):
        with tls(worker, client(authority)) as sock:
            sock.sendall(framed(message))
            by_tls = read_framed(sock)
        _, by_https = run_curl(worker, authority, "/dns-query", body=message)
        assert by_tls == by_https == worker.query_tcp(message)
        assert dns.message.from_wire(by_tls).rcode() in (dns.rcode.REFUSED, dns.rcode.NOTIMP, dns.rcode.FORMERR)


SECRET = bytes(range(32))


def signed(message: bytes, name: str) -> bytes:
    return tsig.sign_request(message, Key(name, "hmac-sha256", SECRET), int(time.time()))


@pytest.fixture(name="keyed")
def _keyed(authority: Authority, tmp_path: Path) -> Iterator[tuple[DnsWorker, FeedNode]]:
    """Yield a worker with a write key, a read-only key and an upstream."""
    (tmp_path / "key").write_text(base64.b64encode(SECRET).decode())
    keys = {name: str(tmp_path / "key") for name in ("writer", "reader")}
    node = FeedNode(tmp_path / "feed")
    with upstream(answering("www.example.com. 300 IN A 192.0.2.7")) as server:
        settings = {"tsig_keys": keys, "update_keys": ["writer"], "forward": [server.address]}
        with DnsWorker(node.path, settings=settings, certificate=authority.files("n1")) as worker:
            node.accept()
            node.sync([instance_record(instance("web", "web-0", "10.0.0.1"))])
            yield worker, node
    node.close()


@pytest.mark.system
def test_signed_update_works_over_both_and_transfer_only_over_tls(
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
            posted = pool.submit(run_curl, worker, authority, "/dns-query", body=message)
            confirm()
            assert posted.result()[1][3] & 15 == codes.YXDOMAIN
        transfer = signed(query_packet("cluster.local", "AXFR"), "reader")
        refused = [run_curl(worker, authority, "/dns-query", body=signed(update.to_wire(), "reader"))[1]]
        refused.append(run_curl(worker, authority, "/dns-query", body=transfer)[1])
        assert [reply[3] & 15 for reply in refused] == [codes.REFUSED] * 2, "DoH cannot carry a transfer"
        sock.sendall(framed(query_packet(WEB, ident=5)))
        assert read_framed(sock)[:2] == b"\0\5", "the refused transfer must not leak to this connection"
        sock.sendall(framed(transfer))
        zone = read_framed(sock)
    assert zone[3] & 15 == codes.NOERROR
    assert int.from_bytes(zone[6:8], "big") > 5


@pytest.mark.system
def test_forwarding_works_over_dot_and_doh(keyed: tuple[DnsWorker, FeedNode], authority: Authority) -> None:
    worker, _ = keyed
    query = query_packet("www.example.com", rd=True)
    head, by_https = run_curl(worker, authority, "/dns-query", body=query)
    with tls(worker, client(authority)) as sock:
        sock.sendall(framed(query))
        by_tls = read_framed(sock)
    for reply in (by_https, by_tls):
        assert [str(record) for record in dns.message.from_wire(reply).answer[0]] == ["192.0.2.7"]
    assert "cache-control: max-age=300" in head


# Bad clients

INVALID_HANDSHAKES = {
    "plain DNS": framed(query_packet(WEB)),
    "plain HTTP": b"GET /dns-query HTTP/1.1\r\nHost: n1\r\n\r\n",
    "zeros": bytes(1000),
    "half a hello": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(50),
}


@pytest.mark.parametrize("data", INVALID_HANDSHAKES.values(), ids=INVALID_HANDSHAKES)
def test_invalid_handshake_closes_only_its_connection(worker: DnsWorker, authority: Authority, data: bytes) -> None:
    with tls(worker, client(authority)) as good:
        for port in (worker.tls_port, worker.https_port):
            with socket.create_connection((worker.host, port), 30) as bad:
                bad.sendall(data)
                bad.shutdown(socket.SHUT_WR)
                with contextlib.suppress(ConnectionResetError):
                    while bad.recv(1000):  # possibly a TLS alert
                        pass
        good.sendall(framed(query_packet(WEB, ident=9)))
        assert read_framed(good)[:2] == b"\0\x09"


def test_stalled_connections_time_out_without_blocking_others(worker: DnsWorker, authority: Authority) -> None:
    ports = (worker.tls_port, worker.https_port)
    started = time.monotonic()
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
    assert time.monotonic() - started > limits.DNS_TLS_HANDSHAKE_S_MAX - 1.5, "closed before the handshake timeout"


def test_certificate_is_reloaded_without_restart(authority: Authority, tmp_path: Path) -> None:
    files = authority.files("n1")
    node = FeedNode(tmp_path / "feed")
    with DnsWorker(node.path, certificate=files) as worker:
        node.accept()
        node.sync([instance_record(instance("web", "web-0", "10.0.0.1"))])

        def served_serial() -> str:
            with tls(worker, client(authority)) as sock:
                certificate = sock.getpeercert()
                assert certificate is not None
                return str(certificate["serialNumber"])

        with tls(worker, client(authority)) as established:
            before = served_serial()
            authority.install(files, authority.issue("n1"))
            eventually(lambda: served_serial() != before, 30, "a new certificate")
            established.sendall(framed(query_packet("web.default.svc.cluster.local", ident=3)))
            assert read_framed(established)[:2] == b"\0\3"
    node.close()


def test_node_serves_dot_and_doh_and_exports_their_metrics(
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
            entry = [kdig, "@127.0.0.1", "-p", port, f"+{transport}", f"+tls-ca={authority.ca}", "+tls-hostname=n1"]
            entry += ["+timeout=30", "+short", "dns-version.cluster.local", "TXT"]
            assert subprocess.run(entry, capture_output=True, text=True).stdout == '"1.1.0"\n'
        metrics = f"https://127.0.0.1:{node.http_port}/metrics"
        expected = [
            f'discovery_dns_encrypted_queries_total{{transport="{transport_name}",worker="0"}} 1.0'
            for transport_name in ("https", "tls")
        ]

        def has_metrics() -> bool:
            context = ssl._create_unverified_context()  # the certificate does not cover the IP address
            with urllib.request.urlopen(metrics, context=context, timeout=30) as answer:
                lines = answer.read().decode().splitlines()
            return all(entry in lines for entry in expected)

        eventually(has_metrics, 30, "metrics for both transports")
    finally:
        node.close()
