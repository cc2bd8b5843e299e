"""Dynamic updates against a real node: nsupdate, access control and replay protection."""

import base64
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
import dns.tsigkeyring
import dns.update
import pytest

from discovery.base.credentials.tsig_keyfile import Key
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes, tsig
from harness.cluster.nodes import Node
from harness.cluster.secured import secured_cluster
from harness.fakes.dns_worker import DnsWorker, FeedNode, framed, read_framed

SECRETS = {"writer": bytes(range(32)), "reader": bytes(range(1, 33))}
HOST = "web-0.web.default.svc.cluster.local"


@pytest.fixture(scope="module")
def primary(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Run a node that knows both keys, and accepts updates with one."""
    folder, options = tmp_path_factory.mktemp("updates"), ["--dns-update-key", "writer"]
    for name, secret in SECRETS.items():
        text = base64.b64encode(secret).decode()
        (folder / name).write_text(f'key "{name}" {{ algorithm hmac-sha256; secret "{text}"; }};\n')
        options += ["--dns-tsig-key", f"{name}={folder / name}"]
    with secured_cluster(folder, options=options) as cluster:
        yield cluster.node


def addresses(node: Node, name: str = HOST) -> list[str]:
    reply = dns.query.udp(dns.message.make_query(name, "A"), node.dns[0], 5, node.dns[1])
    return sorted(str(item) for rrset in reply.answer for item in rrset)


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_nsupdate_registers_and_removes_an_instance(
    primary: Node, tcp: bool, require_tool: Callable[[str, str], str]
) -> None:
    nsupdate = require_tool("nsupdate", "bind9-dnsutils")

    def run(*lines: str) -> str:
        text = "\n".join([f"server {primary.dns[0]} {primary.dns[1]}", "zone cluster.local", *lines, "send", ""])
        command = [nsupdate, *(["-v"] if tcp else []), "-k", str(primary.folder / "writer")]
        process = subprocess.run(command, input=text, capture_output=True, text=True)
        return process.stdout + process.stderr

    port = f"update add _http._tcp.web.default.svc.cluster.local 60 SRV 0 3 8080 {HOST}"
    assert run(f"prereq nxdomain {HOST}", f"update add {HOST} 60 A 10.0.0.7", port) == ""
    assert addresses(primary) == ["10.0.0.7"], "an acknowledged update must be resolvable"
    record = primary.request("GET", "namespaces/default/services/web/instances/web-0").json()
    assert (record["ports"], record["weight"], record["dns_ttl"], record["lease"]) == (
        [{"name": "http", "port": 8080, "protocol": "tcp"}], 3, 60, None,
    )  # fmt: skip
    assert "YXDOMAIN" in run(f"prereq nxdomain {HOST}", f"update add {HOST} 60 A 10.0.0.8")
    assert addresses(primary) == ["10.0.0.7"]
    assert run(f"update delete {HOST}") == ""
    assert addresses(primary) == []
    assert primary.request("GET", "namespaces/default/services/web/instances/web-0").status == 404


@pytest.mark.parametrize("kind", ["TTL", "TCP"])
def test_update_cannot_change_a_consul_service_with_a_check(primary: Node, kind: str) -> None:
    name = f"db-{kind.lower()}"
    check = {"TTL": "1h"} if kind == "TTL" else {"TCP": f"{primary.host}:{primary.http_port}", "Interval": "1s"}
    service = {"Name": name, "Address": "10.0.0.9", "Check": check | {"Status": "passing"}}
    assert primary.request("PUT", "/v1/agent/service/register", service).status == 200
    host = f"{name}.{name}.default.svc.cluster.local."
    keyring = dns.tsigkeyring.from_text({"writer": base64.b64encode(SECRETS["writer"]).decode()})
    deletion, addition = (dns.update.UpdateMessage("cluster.local", keyring=keyring) for _ in range(2))
    deletion.delete(host, "A")
    addition.add(host, 60, "A", "10.0.0.10")
    for message in (deletion, addition):
        assert dns.query.tcp(message, primary.dns[0], 30, primary.dns[1]).rcode() == dns.rcode.REFUSED
    assert addresses(primary, host) == ["10.0.0.9"]
    # The first result of its check would change the revision during a later test.
    assert primary.request("PUT", f"/v1/agent/service/deregister/{name}").status == 200


def packet(secret: str, *, name: str = "", late_s: int = 0, address: str = "10.0.0.7", delete: bool = False) -> bytes:
    request = dns.update.UpdateMessage("cluster.local")
    if delete:
        request.delete(f"{HOST}.")
    else:
        request.add(f"{HOST}.", 5, "A", address)
    key = Key(name or secret, "hmac-sha256", SECRETS[secret])
    return tsig.sign_request(request.to_wire(), key, int(time.time()) - late_s)


def exchange(node: Node, message: bytes, tcp: bool) -> tuple[int, int]:
    """Send a message. Return the RCODE and the TSIG error of the response."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as sock:
        sock.settimeout(30)
        sock.connect(node.dns)
        sock.sendall(framed(message) if tcp else message)
        reply = read_framed(sock) if tcp else sock.recv(4096)
    assert reply[:2] == message[:2]
    record = tsig.split(reply)
    return reply[3] & 15, 0 if record is None else record.error


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_unauthorized_update_changes_nothing(primary: Node, tcp: bool) -> None:
    before = primary.request("GET", "cluster").json()["revision"]
    plain = dns.update.UpdateMessage("cluster.local")
    plain.add(f"{HOST}.", 5, "A", "10.0.0.7")
    cases = [
        (plain.to_wire(), (codes.REFUSED, 0)),
        (packet("reader"), (codes.REFUSED, 0)),
        (packet("reader", name="nobody"), (codes.NOTAUTH, tsig.BADKEY)),
        (packet("reader", name="writer"), (codes.NOTAUTH, tsig.BADSIG)),
        (packet("writer", late_s=400), (codes.NOTAUTH, tsig.BADTIME)),
    ]
    for message, expected in cases:
        assert exchange(primary, message, tcp) == expected
    assert addresses(primary) == []
    assert primary.request("GET", "cluster").json()["revision"] == before


def test_replayed_update_changes_nothing(primary: Node) -> None:
    """Replaying a captured message does not restore a deleted instance, although its signature is still valid."""
    add, delete = packet("writer"), packet("writer", delete=True)
    for message, expected in ((add, ["10.0.0.7"]), (add, ["10.0.0.7"]), (delete, []), (add, []), (delete, [])):
        assert exchange(primary, message, tcp=False) == (codes.NOERROR, 0)
        assert addresses(primary) == expected


def test_replayed_rejected_update_stays_rejected(primary: Node) -> None:
    request = dns.update.UpdateMessage("cluster.local")
    request.present(f"{HOST}.")
    request.add(f"{HOST}.", 5, "A", "10.0.0.66")
    message = tsig.sign_request(request.to_wire(), Key("writer", "hmac-sha256", SECRETS["writer"]), int(time.time()))
    assert exchange(primary, message, tcp=False)[0] == codes.NXDOMAIN
    assert exchange(primary, packet("writer", address="10.0.0.9"), tcp=False)[0] == codes.NOERROR
    assert exchange(primary, message, tcp=False)[0] == codes.NXDOMAIN, "expected the stored result"
    assert addresses(primary) == ["10.0.0.9"]
    assert exchange(primary, packet("writer", delete=True), tcp=False)[0] == codes.NOERROR


@pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])
def test_update_with_unknown_outcome_gets_servfail(tmp_path: Path, tcp: bool) -> None:
    """The node process dies while handling one update, and is still down for the next."""
    node = FeedNode(tmp_path / "feed")
    (tmp_path / "writer").write_text(base64.b64encode(SECRETS["writer"]).decode())
    settings: dict[str, object] = {"tsig_keys": {"writer": str(tmp_path / "writer")}, "update_keys": ["writer"]}
    with DnsWorker(node.path, settings=settings) as worker:
        node.accept()
        node.sync()
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as sock:
            sock.settimeout(30)
            sock.connect((worker.host, worker.port))
            for number, rcode in enumerate((codes.YXDOMAIN, codes.SERVFAIL, codes.SERVFAIL)):
                message = packet("writer")
                sock.sendall(framed(message) if tcp else message)
                if number == 0:
                    frame = node.receive(frames.Update)
                    assert (frame.key, frame.message) == ("writer", tsig.split(message).message)  # type: ignore[union-attr]
                    node.send(frames.Updated(frame.id, rcode))
                elif number == 1:
                    node.receive(frames.Update)
                    node.close()
                reply = read_framed(sock) if tcp else sock.recv(4096)
                assert (reply[:2], reply[3] & 15) == (message[:2], rcode)
