"""A real peer transport whose owner only records what happens."""

import socket
from collections.abc import Mapping
from typing import Any, Final

from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.feature_levels import LEVEL
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.bootstrap import Announcement
from discovery.cluster.raft.transport.pool import Transport

IDS: Final = ("n1", "n2")


class Peer:
    """A transport and its owner. ``sockets`` has the listening socket of every node.

    Attributes:
        events: the connections, disconnections and messages so far.
        refusal: if set, the reason for which a second connection of a connected peer is refused.
    """

    def __init__(
        self,
        node: str,
        sockets: Mapping[str, socket.socket],
        secret: bytes | None,
        reloader: CertReloader | None = None,
    ) -> None:
        self.node, self.sockets = node, sockets
        self.events: list[tuple[object, ...]] = []
        self.refusal = ""
        self.addresses = {peer: [f"127.0.0.1:{sock.getsockname()[1]}"] for peer, sock in sockets.items()}
        self.transport = Transport(node, self, lambda: announcement(node), self.addresses, secret, reloader)

    async def start(self) -> None:
        """Start listening and dialing."""
        await self.transport.start([self.sockets[self.node].dup()])

    def duplicate_reason(self, announcement: Announcement, host: str) -> str:
        return self.refusal

    def rejected_by_peer(self, announcement: Announcement) -> None:
        self.events.append(("rejected by", announcement.node))

    def peer_connected(self, peer: str, announcement: Announcement) -> None:
        self.events.append(("connected", peer))

    def peer_disconnected(self, peer: str, closed_by_peer: bool) -> None:
        self.events.append(("disconnected", peer, closed_by_peer))

    def peer_message(self, peer: str, message: Any) -> None:
        self.events.append(("message", message.id))


def announcement(node: str) -> Announcement:
    """Return the announcement of an empty node."""
    return Announcement(node, "i", "", "cluster.local", IDS, (), "127.0.0.1:1", "", "0", level=LEVEL)


def frame(number: int, payload: bytes = b"") -> bytes:
    """Return a framed message, which the receiver records as ``("message", number)``."""
    return messages.frame(messages.encode(messages.AppRequest(number, "k", payload)))
