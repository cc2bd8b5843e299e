"""The choice of which handshake to close when the Raft port is flooded."""

import pytest

from discovery.base import limits
from discovery.cluster.raft.transport.pool import Transport

FLOOD = 3 * limits.PEER_HANDSHAKES_MAX


class PendingConnection:
    """A connection with an unfinished handshake."""

    def __init__(self, host: str, *, received_data: bool = False, dialed: bool = False) -> None:
        self.host, self.received_data, self.dialed = host, received_data, dialed
        self.open = True

    def close(self) -> None:
        self.open = False


@pytest.mark.parametrize(
    ("peer", "stranger"),
    [
        (PendingConnection("10.0.0.1"), {"received_data": True}),
        (PendingConnection("10.0.0.9", received_data=True), {}),
        (PendingConnection("10.0.0.9", dialed=True), {"received_data": True}),
    ],
    ids=["flood from another host", "silent flood", "outgoing connection"],
)
def test_flood_does_not_close_a_peers_handshake(peer, stranger):
    transport = Transport("n2", None, None, {}, None)
    transport.handshake_started(peer)
    flood = [PendingConnection("10.0.0.9", **stranger) for _ in range(FLOOD)]
    for connection in flood:
        transport.handshake_started(connection)
        assert connection.open, "the newest connection has had no time to send anything"
    assert peer.open
    assert sum(connection.open for connection in flood) <= limits.PEER_HANDSHAKES_MAX
