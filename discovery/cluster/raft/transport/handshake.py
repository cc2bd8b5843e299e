"""The peer handshake: it identifies and authenticates both nodes. No I/O.

The node with the lower id dials::

    dialer                                    listener
    Hello(protocol, node, to, nonce)    ->
                                        <-    Welcome(node, nonce, announcement, signature)
    Confirm(announcement, signature)    ->
                                        <-    Accepted()

A signature is an HMAC-SHA256, keyed with the cluster secret, of the role, both ids, both nonces and the announcement.
It cannot be replayed, reflected or moved to another connection. Without a secret the signatures are empty. Over TLS,
the peer's id must also be a DNS name in its certificate. With neither, the transport accepts only loopback peers.

During a rotation, a node signs with the secret that it uses, and also accepts a second one. Over TLS, that may be none.

With a secret but without TLS (protocol 2), every later frame carries a tag (:class:`FrameMac`) under per-connection
keys. An attacker on the path cannot alter, replay, reorder or drop a frame undetected. Only TLS encrypts frames.

An *announcement* is a node's metadata: its ids, addresses, version and member list.

Instead of ``Hello``, any node may send ``KeyQuery(to)``. The response is the listener's public key for sealed messages.
"""

import abc
import hashlib
import hmac
from collections.abc import Container
from typing import Final

import msgspec

from discovery.base import limits
from discovery.cluster.raft.protocol.bootstrap import Announcement

PROTOCOL: Final = 1
PROTOCOL_TAGGED: Final = 2
"""The protocol version whose frames carry authentication tags."""
TAG_BYTES: Final = 16
NONCE_BYTES: Final = 32
SECRET_BYTES_MIN: Final = 16


class Refused(Exception):
    """An error that closes the connection.

    Its text completes the sentence "<peer> at <address> ..." in the log, and is never sent to the peer.
    """


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The first frame. ``to`` is the id that the dialer expects to reach."""

    protocol: int
    node: str
    to: str
    nonce: bytes


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag="welcome"):
    """The listener's response. ``announcement`` is an encoded :class:`Announcement`."""

    node: str
    nonce: bytes
    announcement: bytes
    signature: bytes


class Confirm(msgspec.Struct, frozen=True, array_like=True, tag="proof"):
    """The dialer's signature."""

    announcement: bytes
    signature: bytes


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag="accepted"):
    """The listener's confirmation, after which messages may be sent."""


class KeyQuery(msgspec.Struct, frozen=True, array_like=True, tag="key?"):
    """A request for the public key of the node ``to``. The response is the bare key."""

    to: str


_Frame = Hello | Welcome | Confirm | Accepted | KeyQuery
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(_Frame)
_announcement_decoder: Final = msgspec.msgpack.Decoder(Announcement)


def encode_announcement(announcement: Announcement) -> bytes:
    """Encode an announcement.

    Raises:
        ValueError: the ids or addresses are too long for a handshake frame.
    """
    data = _encoder.encode(announcement)
    if len(data) > limits.PEER_HANDSHAKE_BYTES_MAX - 256:
        raise ValueError(f"the peers' ids and addresses take {len(data)} bytes, too many for a handshake")
    return data


def decode_announcement(data: bytes) -> Announcement:
    """Decode an announcement.

    Raises:
        Refused: the data is invalid.
    """
    try:
        return _announcement_decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Refused(f"sent invalid node metadata: {error}") from error


class FrameMac:
    """The authentication tags for one direction of one connection, computed with keyed BLAKE2b.

    The frame number is the salt, so a tag is valid only at its own position in the stream.
    """

    __slots__ = ("_count", "_key")

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._count = 0

    def tag(self, frame: bytes | memoryview) -> bytes:
        """Return the tag for the next frame."""
        self._count = count = self._count + 1
        return hashlib.blake2b(frame, digest_size=TAG_BYTES, key=self._key, salt=count.to_bytes(16, "big")).digest()

    def check(self, frame: bytes | memoryview, tag: bytes | memoryview) -> None:
        """Verify the tag of the next frame.

        Raises:
            Refused: the tag is wrong.
        """
        if not hmac.compare_digest(self.tag(frame), tag):
            raise Refused("sent a message with an invalid authentication tag: a message was altered or lost in transit")


class Handshake(abc.ABC):
    """The logic common to both sides. :attr:`peer` is set once the peer is authenticated, :attr:`done` at the end.

    Attributes:
        other_secrets: those that the peer may prove instead of this node's.
    """

    def __init__(self, node: str, announcement: Announcement, secret: bytes | None, nonce: bytes) -> None:
        self._node = node
        self._announcement = encode_announcement(announcement)
        self._secret = self._peer_secret = secret
        self.other_secrets: tuple[bytes | None, ...] = ()
        self._nonce = nonce
        self._peer_nonce = b""
        self._certificate_names: frozenset[str] | None = None
        self.peer: Announcement | None = None
        self.peer_id = ""
        self.done = False

    def feed(self, payload: bytes) -> bytes | None:
        """Process a frame from the peer and return the payload of the response, if any.

        Raises:
            Refused: close the connection.
        """
        try:
            frame = _decoder.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise Refused(f"sent an invalid handshake frame: {error}") from error
        return self._on_frame(frame)

    def set_certificate_names(self, names: frozenset[str]) -> None:
        """Record the DNS names in the peer's verified certificate. Its id must be one of them.

        Raises:
            Refused: close the connection.
        """
        self._certificate_names = names
        self._check_name()

    def _check_name(self) -> None:
        if self._certificate_names is not None and self.peer_id and self.peer_id not in self._certificate_names:
            names = ", ".join(sorted(self._certificate_names)) or "no name"
            raise Refused(
                f"presented a certificate for {names}, not for {self.peer_id}: either the address leads to another "
                f"node, or its certificate lacks the DNS name {self.peer_id}"
            )

    @property
    def protocol(self) -> int:
        """The protocol version that this side uses."""
        return PROTOCOL_TAGGED if self._secret is not None and self._certificate_names is None else PROTOCOL

    def frame_macs(self) -> tuple[FrameMac, FrameMac] | None:
        """Return the (send, receive) MACs for later frames, or ``None`` with TLS or without a secret."""
        if self._secret is None or self.protocol != PROTOCOL_TAGGED:
            return None
        assert self._peer_secret is not None
        own, peer = ("dialer", "listener") if isinstance(self, Dialer) else ("listener", "dialer")
        send, receive = self._mac(self._secret, f"{own} frames"), self._mac(self._peer_secret, f"{peer} frames")
        return FrameMac(send), FrameMac(receive)

    @abc.abstractmethod
    def _on_frame(self, frame: _Frame) -> bytes | None:
        """Process a decoded frame and return the payload of the response, if any."""

    def _signature(self, secret: bytes | None, role: str, announcement: bytes) -> bytes:
        return b"" if secret is None else self._mac(secret, role, announcement)

    def _mac(self, secret: bytes, role: str, announcement: bytes = b"") -> bytes:
        sides = [(self._node.encode(), self._nonce), (self.peer_id.encode(), self._peer_nonce)]
        (dialer, dialer_nonce), (listener, listener_nonce) = sides if isinstance(self, Dialer) else sides[::-1]
        tag = b"discovery-peer-%d" % self.protocol
        parts = (tag, role.encode(), dialer, listener, dialer_nonce, listener_nonce, announcement)
        text = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
        return hmac.new(secret, text, hashlib.sha256).digest()

    def _check_signature(self, role: str, announcement: bytes, signature: bytes) -> None:
        others = [other for other in self.other_secrets if other is not None or self._certificate_names is not None]
        for secret in (self._secret, *others):
            if hmac.compare_digest(self._signature(secret, role, announcement), signature):
                self._peer_secret = secret
                return
        raise Refused(
            "does not know the cluster secret" if self._secret else "uses a cluster secret, but this node has none"
        )

    def _accept_announcement(self, announcement: bytes) -> None:
        peer = decode_announcement(announcement)
        if peer.node != self.peer_id:
            raise Refused(f"identified itself as both {self.peer_id} and {peer.node}")
        self.peer = peer


class Dialer(Handshake):
    """The connecting side. Send :meth:`hello` first."""

    def __init__(self, node: str, to: str, announcement: Announcement, secret: bytes | None, nonce: bytes) -> None:
        super().__init__(node, announcement, secret, nonce)
        self.peer_id = to

    def hello(self) -> bytes:
        """Return the payload of the first frame."""
        return _encoder.encode(Hello(self.protocol, self._node, self.peer_id, self._nonce))

    def _on_frame(self, frame: _Frame) -> bytes | None:
        if isinstance(frame, Accepted) and self.peer is not None:
            self.done = True
            return None
        if not isinstance(frame, Welcome) or self.peer is not None:
            raise Refused(f"sent an unexpected {type(frame).__name__} frame")
        if frame.node != self.peer_id:
            raise Refused(f"is {frame.node} and not {self.peer_id}: the address leads to another node")
        self._peer_nonce = _validate_nonce(frame.nonce, self._nonce)
        self._check_signature("listener", frame.announcement, frame.signature)
        self._accept_announcement(frame.announcement)
        return _encoder.encode(Confirm(self._announcement, self._signature(self._secret, "dialer", self._announcement)))


class Listener(Handshake):
    """The accepting side. ``peers`` holds the ids that may dial it, and ``public_key`` answers a KeyQuery."""

    def __init__(
        self, node: str, peers: Container[str], announcement: Announcement, secret: bytes | None, nonce: bytes
    ) -> None:
        super().__init__(node, announcement, secret, nonce)
        self._peers = peers
        self.public_key = b""

    def _on_frame(self, frame: _Frame) -> bytes | None:
        if isinstance(frame, Hello) and not self.peer_id:
            return self._welcome(frame)
        if isinstance(frame, KeyQuery) and frame.to == self._node and self.public_key:
            key, self.public_key = self.public_key, b""  # one response per connection
            return key
        if isinstance(frame, Confirm) and self.peer_id and not self.done:
            self._check_signature("dialer", frame.announcement, frame.signature)
            self._accept_announcement(frame.announcement)
            self.done = True
            return _encoder.encode(Accepted())
        raise Refused(f"sent an unexpected {type(frame).__name__} frame")

    def _welcome(self, hello: Hello) -> bytes:
        if hello.protocol not in (PROTOCOL, PROTOCOL_TAGGED):
            raise Refused(f"uses protocol {hello.protocol}, but this node uses {self.protocol}")
        if hello.protocol < self.protocol:
            raise Refused("has no cluster secret, or runs a version that does not authenticate messages with it")
        if hello.to != self._node:
            raise Refused(f"claims to be {hello.node!r} and dialed {hello.to!r}, but that address leads to this node")
        if hello.node not in self._peers or hello.node >= self._node:
            raise Refused(f"claims to be {hello.node!r}, which is not a peer that may dial this node")
        self.peer_id = hello.node
        self._check_name()
        self._peer_nonce = _validate_nonce(hello.nonce, self._nonce)
        signature = self._signature(self._secret, "listener", self._announcement)
        return _encoder.encode(Welcome(self._node, self._nonce, self._announcement, signature))


def _validate_nonce(nonce: bytes, own: bytes) -> bytes:
    if len(nonce) != NONCE_BYTES or nonce == own:
        raise Refused("sent an invalid nonce")
    return nonce
