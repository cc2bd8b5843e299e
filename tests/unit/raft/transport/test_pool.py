"""Who must go when strangers flood the Raft port."""

from __future__ import annotations

import pytest

from discovery import limits
from discovery.raft.transport.pool import Transport

FLOOD = 3 * limits.PEER_HANDSHAKES_MAX


class Coming:
    """A connection whose handshake is not done."""

    def __init__(self, host: str, *, spoke: bool = False, dialed: bool = False) -> None:
        self.host, self.spoke, self.dialed = host, spoke, dialed
        self.open = True

    def close(self) -> None:
        self.open = False


@pytest.mark.parametrize(
    ("peer", "stranger"),
    [
        (Coming("10.0.0.1"), {"spoke": True}),
        (Coming("10.0.0.9", spoke=True), {}),
        (Coming("10.0.0.9", dialed=True), {"spoke": True}),
    ],
    ids=["from elsewhere", "that says nothing", "while this node dials"],
)
def test_a_flood_closes_no_handshake_of_a_peer(peer, stranger):
    transport = Transport("n2", None, None, {}, None)
    transport.handshake_started(peer)
    flood = [Coming("10.0.0.9", **stranger) for _ in range(FLOOD)]
    for connection in flood:
        transport.handshake_started(connection)
        assert connection.open, "the one that just came has had no time to speak"
    assert peer.open
    assert sum(connection.open for connection in flood) <= limits.PEER_HANDSHAKES_MAX
