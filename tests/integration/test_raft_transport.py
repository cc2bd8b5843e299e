"""The peer transport: message order, fast reconnects, and resource limits against misbehaving peers."""

import asyncio
import contextlib
import os
import socket
import time

import pytest

from discovery.base import limits
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.messages import AppRequest
from discovery.cluster.raft.transport.connection import _is_loopback
from discovery.cluster.raft.transport.handshake import NONCE_BYTES, Dialer, Hello
from harness.cluster.certificates import Authority
from harness.fakes.raft_peer import IDS, Peer, announcement, frame
from harness.waiting import until


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def reloaders(authority):
    """The certificate reloader of each node."""
    return {node: CertReloader(authority.files(node), node) for node in IDS}


@pytest.fixture(params=["no secret", "secret", "TLS", "TLS and secret"])
def protection(request):
    return request.param


@pytest.fixture
def secret(protection):
    return b"sixteen bytes or more" if "secret" in protection.split(" and ") else None


@pytest.fixture
def reloader_of(protection, reloaders):
    return reloaders.get if "TLS" in protection else lambda node: None


@pytest.fixture
async def pair(secret, reloader_of):
    sockets = {node: socket.create_server(("127.0.0.1", 0)) for node in IDS}
    nodes = [Peer(node, sockets, secret, reloader_of(node)) for node in IDS]
    for node in nodes:
        await node.start()
    await until(lambda: all(("connected", other) in n.events for n, other in zip(nodes, IDS[::-1], strict=True)))
    yield nodes
    for node in nodes:
        await node.transport.stop()
    for sock in sockets.values():
        sock.close()


async def test_messages_arrive_in_order_in_both_directions(pair):
    one, other = pair
    for number in range(1000):
        one.transport.send("n2", [frame(number), frame(number + 5000, os.urandom(200))])
        other.transport.send("n1", [frame(number)])
    await until(lambda: len(other.events) == 2001 and len(one.events) == 1001)
    assert [number for _, number in other.events[1::2]] == list(range(1000))
    assert [number for _, number in one.events[1:]] == list(range(1000))


async def test_frame_above_the_limit_closes_the_connection(pair):
    one, other = pair
    one.transport.send("n2", [frame(1, bytes(limits.PEER_FRAME_BYTES_MAX - 100))])
    await until(lambda: ("message", 1) in other.events)
    one.transport.send("n2", [(limits.PEER_FRAME_BYTES_MAX + 1).to_bytes(4, "big")])
    await until(lambda: ("disconnected", "n1", True) in other.events)


@pytest.mark.parametrize("garbage", [b"\x00\x00\x00\x05hello", b"\x00\x00\x00\x00", b"\x00\x00\x00\x02\x91\xa3"])
async def test_garbage_after_the_handshake_causes_a_reconnect(pair, garbage):
    one, other = pair
    one.transport.send("n2", [garbage])
    await until(lambda: other.events == [("connected", "n1"), ("disconnected", "n1", True), ("connected", "n1")])


@pytest.mark.parametrize("protection", ["secret", "TLS", "TLS and secret"])
async def test_injected_message_closes_the_connection(pair, protection, caplog):
    """With TLS or a secret, an attacker on the path cannot inject messages."""
    one, other = pair
    one.transport.send("n2", [frame(1)])
    await until(lambda: ("message", 1) in other.events)
    one.transport._connections["n2"]._transport.write(frame(666) + bytes(16))
    await until(lambda: ("disconnected", "n1", True) in other.events)
    assert ("message", 666) not in other.events
    fragment = "message with an invalid authentication tag" if protection == "secret" else "sent an invalid TLS record"
    await until(lambda: fragment in caplog.text)


async def test_lost_connection_is_reported_with_a_hint_and_redialed(pair):
    one, other = pair
    start = time.monotonic()
    one.transport._connections["n2"]._transport.abort()
    await until(lambda: ("disconnected", "n1", True) in other.events)
    assert time.monotonic() - start < 10.0
    await until(lambda: other.events.count(("connected", "n1")) == 2)
    assert time.monotonic() - start < 20.0
    # One side may see the new connection slightly before the other.
    await until(lambda: one.events[1:] == [("disconnected", "n2", True), ("connected", "n2")])


async def test_restarted_peer_replaces_its_old_connection(pair, secret, reloader_of):
    one, other = pair
    restarted = Peer(
        "n1", {"n1": socket.create_server(("127.0.0.1", 0)), "n2": other.sockets["n2"]}, secret, reloader_of("n1")
    )
    for task in one.transport._dialers.values():
        task.cancel()
    await restarted.start()
    await until(lambda: len(other.events) == 3)
    assert other.events[1:] == [("disconnected", "n1", False), ("connected", "n1")]
    await until(lambda: ("disconnected", "n2", True) in one.events)
    other.transport.send("n1", [frame(7)])
    await until(lambda: ("message", 7) in restarted.events)
    await restarted.transport.stop()
    restarted.sockets["n1"].close()


async def test_duplicate_node_id_does_not_disconnect_the_connected_peer(pair, secret, reloader_of, caplog):
    one, other = pair
    other.refusal = "is a second node"
    sockets = {"n1": socket.create_server(("127.0.0.1", 0)), "n2": other.sockets["n2"]}
    second = Peer("n1", sockets, secret, reloader_of("n1"))
    await second.start()
    await until(lambda: "is a second node" in caplog.text and "see its log for the reason" in caplog.text)
    assert (one.events, other.events) == ([("connected", "n2")], [("connected", "n1")])
    assert set(second.events) == {("rejected by", "n2")}, "it still receives n2's announcement"
    await one.transport.stop()  # frees the id
    await until(lambda: ("connected", "n2") in second.events)
    await second.transport.stop()
    sockets["n1"].close()


async def test_disconnect_redials_the_first_address(pair):
    one, other = pair
    with socket.create_server(("127.0.0.1", 0)) as unused:
        one.transport.add_peer("n2", [*one.addresses["n2"], f"127.0.0.1:{unused.getsockname()[1]}"])
        for node, peer in ((one, "n2"), (other, "n1")):
            node.transport.disconnect(peer)
            assert node.events[-1] == ("disconnected", peer, False)
            await until(lambda: one.events[-1] == ("connected", "n2") and other.events[-1] == ("connected", "n1"))
        unused.setblocking(False)
        with pytest.raises(BlockingIOError):
            unused.accept()


async def test_stop_reports_disconnects_without_a_hint(pair):
    one, _ = pair
    await one.transport.stop()
    assert one.events[-1] == ("disconnected", "n2", False)
    assert one.transport.send("n2", [frame(1)]) is False


@pytest.mark.parametrize("protection", ["secret"])  # the strangers send nothing, so the protection plays no part
async def test_idle_handshakes_are_limited_in_number_and_time(pair, monkeypatch):
    monkeypatch.setattr(limits, "PEER_HANDSHAKE_S_MAX", 5.0)
    _, other = pair
    port = other.sockets["n2"].getsockname()[1]
    strangers = [await asyncio.open_connection("127.0.0.1", port) for _ in range(limits.PEER_HANDSHAKES_MAX + 10)]
    await until(lambda: len(other.transport._handshakes) == limits.PEER_HANDSHAKES_MAX)
    start = time.monotonic()
    for position, (reader, writer) in enumerate(strangers):
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), 30.0) == b""
        if position == 9:
            assert time.monotonic() - start < 4.0  # the oldest were closed to stay within the limit
        writer.close()
    assert time.monotonic() - start < 50.0
    assert other.events == [("connected", "n1")]


async def test_connection_flood_does_not_lock_out_a_peer(pair):
    one, other = pair
    port = other.sockets["n2"].getsockname()[1]
    strangers = [await asyncio.open_connection("127.0.0.1", port) for _ in range(200)]
    one.transport._connections["n2"]._transport.abort()
    await until(lambda: other.events.count(("connected", "n1")) == 2, timeout_s=2.0)
    for _, writer in strangers:
        writer.close()


async def test_reading_pauses_until_messages_are_processed(pair):
    one, other = pair
    blob = bytes(2**20)
    for number in range(40):
        one.transport.send("n2", [frame(number, blob)])
    await until(lambda: other.transport._connections["n1"]._paused)
    delivered = len(other.events)
    assert delivered < 25
    while len(other.events) < 41:
        other.transport.mark_processed()
        await asyncio.sleep(0.005)
    assert [number for _, number in other.events[1:]] == list(range(40))


async def test_full_send_buffer_closes_the_connection(pair, monkeypatch):
    one, other = pair
    monkeypatch.setattr(limits, "PEER_SEND_BUFFER_BYTES_MAX", 8 * 2**20)
    blob = bytes(2**20)
    sent = 0
    while ("disconnected", "n2", True) not in one.events:
        one.transport.send("n2", [frame(sent, blob)])
        sent += 1
        assert sent < 100
        await asyncio.sleep(0)

    # The receiver learns of the loss from the end of the stream or from the next connection, whichever comes first.
    await until(lambda: other.events.count(("connected", "n1")) == 2)
    _, *received, lost, _ = other.events
    assert lost[:2] == ("disconnected", "n1")
    assert received == [("message", number) for number in range(len(received))]


async def test_address_of_the_wrong_node_is_logged(pair, caplog, reloader_of):
    _, other = pair
    sockets = {"n1": socket.create_server(("127.0.0.1", 0)), "n3": other.sockets["n2"]}
    misconfigured = Peer("n1", sockets, other.transport._secret, reloader_of("n1"))
    await misconfigured.start()
    fragment = "either the address leads to another node" if reloader_of("n1") else "that address leads to this node"
    await until(lambda: fragment in caplog.text)
    assert misconfigured.events == []
    await misconfigured.transport.stop()
    sockets["n1"].close()


@pytest.mark.parametrize("protection", ["secret"])
async def test_dialer_without_the_secret_is_refused(secret):
    sock = socket.create_server(("127.0.0.1", 0))
    node = Peer("n2", {"n1": sock, "n2": sock}, secret)
    await node.start()
    impostor = Dialer("n1", "n2", announcement("n1"), b"a guess of 16 bytes", os.urandom(NONCE_BYTES))
    reader, writer = await asyncio.open_connection("127.0.0.1", sock.getsockname()[1])
    writer.write(messages.frame(impostor.hello()))
    head = await reader.readexactly(4)
    await reader.readexactly(int.from_bytes(head, "big"))
    writer.write(messages.frame(messages.encode(AppRequest(1, "k", b""))))  # no signature at all
    with contextlib.suppress(ConnectionResetError):
        assert await asyncio.wait_for(reader.read(), 30.0) == b""
    assert node.events == []
    writer.close()
    await node.transport.stop()
    sock.close()


def test_hello_carries_the_protocol_version():
    assert Hello(1, "n1", "n2", b"").protocol == 1


@pytest.mark.parametrize(
    ("peername", "loopback"),
    [
        (("127.0.0.1", 1), True),
        (("::1", 1, 0, 0), True),
        (("::ffff:127.0.0.1", 1, 0, 0), True),
        (("10.0.0.1", 1), False),
        (("::ffff:10.0.0.1", 1, 0, 0), False),
        (("fe80::1", 1, 0, 0), False),
        (None, False),
        ("", False),
    ],
)
def test_is_loopback(peername, loopback):
    assert _is_loopback(peername) is loopback


@pytest.mark.parametrize("iterations", range(5))
async def test_stop_closes_a_connection_that_is_just_being_accepted(iterations, monkeypatch):
    monkeypatch.setattr(limits, "PEER_HANDSHAKE_S_MAX", 600.0)  # the timeout would close it, too
    sockets = {"n2": socket.create_server(("127.0.0.1", 0))}
    peer = Peer("n2", sockets, None, None)
    await peer.start()
    with socket.create_connection(sockets["n2"].getsockname(), timeout=10) as stranger:
        for _ in range(iterations):
            await asyncio.sleep(0)

        await peer.transport.stop()
        sockets["n2"].close()

        with contextlib.suppress(ConnectionResetError):  # it was still in the kernel's queue
            assert await asyncio.to_thread(stranger.recv, 1) == b""
