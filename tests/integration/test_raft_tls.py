"""The peer transport over TLS: refusal messages, certificate rotation, and stalled handshakes."""

import asyncio
import contextlib
import socket
import time
from pathlib import Path

import msgspec
import pytest

from discovery.base import limits
from discovery.base.credentials.cert_reloader import CertReloader
from harness.cluster.certificates import Authority
from harness.fakes.raft_peer import IDS, Peer, frame
from harness.waiting import until

SECRET = b"sixteen bytes or more"
WITHIN_S = 30.0


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def other_authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("other"), "authority of others")


@contextlib.asynccontextmanager
async def running(*credentials):
    """Run n1 and n2, each with a (certificate reloader, secret) pair."""
    sockets = {node: socket.create_server(("127.0.0.1", 0)) for node in IDS}
    nodes = [Peer(node, sockets, secret, reloader) for node, (reloader, secret) in zip(IDS, credentials, strict=True)]
    for node in nodes:
        await node.start()
    try:
        yield nodes
    finally:
        for node in nodes:
            await node.transport.stop()
        for sock in sockets.values():
            sock.close()


def connected(*nodes):
    return all(node.events[-1:] and node.events[-1][0] in ("connected", "message") for node in nodes)


def refused(caplog, *fragments):
    text = "\n".join(line for line in caplog.text.splitlines() if "peer connection rejected" in line)
    return all(fragment in text for fragment in fragments)


async def stays_refused(nodes, caplog, *fragments):
    await until(lambda: refused(caplog, *fragments), WITHIN_S)
    assert [node.events for node in nodes] == [[], []]


async def test_untrusted_ca_is_refused_and_logged_on_both_nodes(authority, other_authority, caplog):
    reloaders = CertReloader(authority.files("n1"), "n1"), CertReloader(other_authority.files("n2"), "n2")
    async with running(*((reloader, None) for reloader in reloaders)) as nodes:
        fragments = "n2 at 127.0.0.1", "presented a certificate from an untrusted CA: compare --tls-ca"
        await stays_refused(nodes, caplog, *fragments, "does not trust the CA of this node's certificate")


@pytest.mark.parametrize("expired", IDS)
async def test_expired_certificate_is_refused_and_logged_on_both_nodes(authority, tmp_path, caplog, expired):
    files = {node: authority.files(node, days=1, age_days=3 if node == expired else 0) for node in IDS}
    async with running(*((CertReloader(files[node], node), None) for node in IDS)) as nodes:
        fragments = "presented a certificate that has expired", "rejected this node's certificate as expired"
        await stays_refused(nodes, caplog, *fragments)


@pytest.mark.parametrize("misnamed", IDS)
async def test_certificate_for_another_node_is_refused(authority, caplog, misnamed):
    files = {node: authority.files(node) for node in (*IDS, "n3")}
    reloaders = {
        node: CertReloader(files["n3"], "n3") if node == misnamed else CertReloader(files[node], node) for node in IDS
    }
    async with running(*((reloaders[node], None) for node in IDS)) as nodes:
        await stays_refused(
            nodes, caplog, f"{misnamed} at 127.0.0.1", f"presented a certificate for n3, not for {misnamed}"
        )


@pytest.mark.parametrize("plain", IDS)
@pytest.mark.parametrize("secret", [None, SECRET], ids=["no secret", "secret"])
async def test_peer_without_tls_is_refused_in_both_directions(authority, caplog, plain, secret):
    reloaders = {node: None if node == plain else CertReloader(authority.files(node), node) for node in IDS}
    fragment = {
        "n1": "does not use TLS: like this node, it needs --tls-cert, --tls-key and --tls-ca",
        "n2": "uses TLS, but this node has no certificate: set --tls-cert, --tls-key and --tls-ca",
    }[plain]
    async with running(*((reloaders[node], secret) for node in IDS)) as nodes:
        await stays_refused(nodes, caplog, fragment)


async def test_dialer_logs_that_a_peer_without_tls_closed_the_connection(authority, caplog):
    async with running((CertReloader(authority.files("n1"), "n1"), None), (None, None)) as nodes:
        await stays_refused(nodes, caplog, "n2 at 127.0.0.1", "closed the connection during the handshake")


@pytest.mark.parametrize("secrets", [(SECRET, b"another of sixteen bytes"), (SECRET, None), (None, SECRET)])
async def test_secret_is_still_required_with_a_certificate(authority, caplog, secrets):
    credentials = [
        (CertReloader(authority.files(node), node), secret) for node, secret in zip(IDS, secrets, strict=True)
    ]
    async with running(*credentials) as nodes:
        await stays_refused(nodes, caplog, "cluster secret")


async def test_reloaded_certificate_applies_to_new_connections_only(authority):
    files = {node: authority.files(node) for node in IDS}
    reloaders = {node: CertReloader(files[node], node) for node in IDS}
    async with running(*((reloaders[node], None) for node in IDS)) as (one, other):
        await until(lambda: connected(one, other), WITHIN_S)
        connection = one.transport._connections["n2"]
        before = serial(other, "n1")
        authority.install(files["n1"], authority.issue("n1"))
        reloaders["n1"].poll()
        reloaders["n1"].poll()
        one.transport.send("n2", [frame(1)])
        await until(lambda: ("message", 1) in other.events, WITHIN_S)
        assert one.transport._connections["n2"] is connection
        assert serial(other, "n1") == before
        connection._transport.abort()
        await until(lambda: other.events.count(("connected", "n1")) == 2, WITHIN_S)
        assert serial(other, "n1") != before


def serial(node, peer):
    return node.transport._connections[peer]._tls._tls.getpeercert()["serialNumber"]


async def test_ca_rotation_with_a_bundle_keeps_peers_connected(authority, other_authority, tmp_path):
    both = tmp_path / "both.pem"
    both.write_bytes(authority.pair.cert + other_authority.pair.cert)
    old = {node: msgspec.structs.replace(authority.files(node), ca=str(both)) for node in IDS}
    new = msgspec.structs.replace(other_authority.files("n2"), ca=str(both))
    async with running((CertReloader(old["n1"], "n1"), None), (CertReloader(new, "n2"), None)) as nodes:
        await until(lambda: connected(*nodes), WITHIN_S)


async def test_node_with_invalid_certificate_files_refuses_peers_until_they_are_fixed(authority, caplog):
    files = {node: authority.files(node) for node in IDS}
    missing_key = msgspec.structs.replace(files["n2"], key=files["n2"].key + ".later")
    reloader = CertReloader(missing_key, "n2")
    async with running((CertReloader(files["n1"], "n1"), None), (reloader, None)) as nodes:
        await stays_refused(
            nodes, caplog, "this node has no valid certificate", "cannot be read: No such file or directory"
        )
        Path(files["n2"].key).rename(missing_key.key)
        reloader.poll()
        reloader.poll()
        await until(lambda: connected(*nodes), WITHIN_S)


async def test_stalled_tls_handshakes_are_bounded_and_do_not_affect_peers(authority, monkeypatch):
    monkeypatch.setattr(limits, "PEER_HANDSHAKE_S_MAX", 5.0)  # on a busy host, they must not expire before all are open
    async with running(*((CertReloader(authority.files(node), node), None) for node in IDS)) as (one, other):
        await until(lambda: connected(one, other), WITHIN_S)
        hello = one.transport.create_tls_stream(server=False).outgoing()
        port = other.sockets["n2"].getsockname()[1]
        strangers = []
        for number in range(limits.PEER_HANDSHAKES_MAX * 2):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            # a partial ClientHello, or a full one and then silence
            writer.write(hello[: number * 7] if number % 2 else hello)
            strangers.append((reader, writer))
        await until(lambda: len(other.transport._handshakes) == limits.PEER_HANDSHAKES_MAX, WITHIN_S)
        for number in range(200):
            one.transport.send("n2", [frame(number)])
            await until(lambda n=number: ("message", n) in other.events, WITHIN_S)
            assert len(other.transport._handshakes) <= limits.PEER_HANDSHAKES_MAX
        one.transport._connections["n2"]._transport.abort()
        await until(lambda: other.events.count(("connected", "n1")) == 2, WITHIN_S)
        start = time.monotonic()
        for reader, writer in strangers:
            with contextlib.suppress(ConnectionResetError):
                await asyncio.wait_for(reader.read(), WITHIN_S)
            writer.close()
        assert time.monotonic() - start < 10 * limits.PEER_HANDSHAKE_S_MAX
        assert not other.transport._handshakes
        assert connected(one, other)
