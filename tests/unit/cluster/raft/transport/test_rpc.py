"""RPC between nodes: requests are sent immediately, limited in number, and resolved once."""

import asyncio

import pytest

from discovery.base import limits
from discovery.base.errors import NotFound, OutcomeUnknown, Overloaded, Unavailable
from discovery.cluster.raft.protocol.messages import AppRequest, AppResponse
from discovery.cluster.raft.transport.rpc import Rpc


def linked():
    """Return two nodes with instant delivery, and the list of messages sent."""
    sent = []
    nodes = {}

    def sender(name, other):
        def send(peer, message):
            sent.append((name, message))
            if peer != other:
                return False
            nodes[other].message(name, message)
            return True

        return send

    nodes["a"], nodes["b"] = Rpc("a", sender("a", "b")), Rpc("b", sender("b", "a"))
    return nodes["a"], nodes["b"], sent


async def test_request_is_sent_before_the_call_returns():
    one, _, sent = linked()
    future = one.request("b", "k", b"x", 1.0)
    assert sent[0] == ("a", AppRequest(sent[0][1].id, "k", b"x"))
    with pytest.raises(NotFound, match="no handler for requests of kind 'k'"):
        await future


async def test_synchronous_part_of_a_handler_runs_in_message_order():
    one, other, _ = linked()
    payloads = []

    def handler(peer, payload):
        payloads.append(payload)
        return later(payload)

    async def later(payload):
        await asyncio.sleep(0)
        return payload * 2

    other.on_request("k", handler)
    first, second = one.request("b", "k", b"1", 1.0), one.request("b", "k", b"2", 1.0)
    assert payloads == [b"1", b"2"]
    assert await second == b"22"
    assert await first == b"11"


async def test_concurrent_requests_per_peer_are_limited(monkeypatch):
    monkeypatch.setattr(limits, "PEER_REQUESTS_MAX", 3)
    one, other, _ = linked()
    gate = asyncio.Event()

    async def slow(peer, payload):
        await gate.wait()
        return b"done"

    other.on_request("k", slow)
    futures = [one.request("b", "k", b"", 5.0) for _ in range(3)]
    with pytest.raises(Overloaded):
        await one.request("b", "k", b"", 5.0)
    gate.set()
    assert await asyncio.gather(*futures) == [b"done"] * 3
    assert await one.request("b", "k", b"", 5.0) == b"done"


async def test_lost_connection_gives_outcome_unknown_and_leaks_nothing():
    one, other, _ = linked()

    async def never(peer, payload):
        await asyncio.Event().wait()
        return b""

    other.on_request("k", never)
    future = one.request("b", "k", b"", 5.0)
    one.disconnected("b")
    with pytest.raises(OutcomeUnknown, match="the connection to b was lost"):
        await future
    assert one._pending == {}
    await asyncio.sleep(0)
    other.close()
    await asyncio.sleep(0.01)
    assert other._handler_tasks == {}


async def test_response_from_another_peer_or_with_an_unknown_id_is_ignored():
    one = Rpc("a", lambda peer, message: True)
    future = one.request("b", "k", b"", 5.0)
    (number,) = one._pending
    one.message("c", AppResponse(number, "", b"forged"))
    one.message("b", AppResponse(number + 98, "", b"unsolicited"))
    assert not future.done()
    one.message("b", AppResponse(number, "", b"true"))
    assert await future == b"true"


async def test_response_to_a_previous_process_is_ignored():
    """Otherwise it could acknowledge heartbeats that the leader never recorded."""
    sent = []
    for _ in range(2):  # the second one is a new process on the same node
        one = Rpc("a", lambda peer, message: sent.append(message) or True)
        future = one.request("b", "heartbeat", b"", 5.0)
    one.message("b", AppResponse(sent[0].id, "", b"old batch"))
    assert not future.done()
    one.close()
    with pytest.raises(OutcomeUnknown):
        await future


async def test_handler_exception_fails_only_that_request(caplog):
    one, other, _ = linked()
    other.on_request("k", lambda peer, payload: 1 // 0)
    with pytest.raises(Exception, match="ZeroDivisionError"):
        await one.request("b", "k", b"", 1.0)
    assert "internal error while handling a request from peer a" in caplog.text


async def test_request_to_self_is_handled_locally():
    one, _, sent = linked()
    one.on_request("k", lambda peer, payload: payload + peer.encode())
    assert await one.request("a", "k", b"x", 1.0) == b"xa"
    with pytest.raises(NotFound):
        await one.request("a", "other", b"", 1.0)
    assert sent == []


async def test_request_without_a_connection_raises_unavailable():
    one, _, _ = linked()
    with pytest.raises(Unavailable):
        await one.request("z", "k", b"", 1.0)
