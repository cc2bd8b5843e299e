"""The short-lived process that does the cryptography of a rotation: ``python -m discovery.security.rotate``.

It reads a call of one of :data:`FUNCTIONS` from stdin and writes the result to stdout, both as MessagePack. It touches
no file. An old node runs the newly installed version of this module, so the calls must stay compatible.
"""

import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from discovery.base.errors import InvalidInput
from discovery.security import ca

_NONCE_BYTES: Final = 12


def public_key(private: bytes) -> list[bytes]:
    """Return the X25519 public key of 32 random bytes."""
    return [X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()]


def seal(private: bytes, recipient: bytes, context: bytes, content: bytes) -> list[bytes]:
    """Encrypt content for the owner of a public key, who can also tell that the owner of ``private`` sent it."""
    nonce = os.urandom(_NONCE_BYTES)
    return [nonce + _cipher(private, recipient, context).encrypt(nonce, content, None)]


def unseal(private: bytes, sender: bytes, context: bytes, sealed: bytes) -> list[bytes]:
    """Reverse :func:`seal`. Raises InvalidInput."""
    try:
        return [_cipher(private, sender, context).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], None)]
    except InvalidTag:
        raise InvalidInput("the key was not sent from the member's address to this node's address") from None


def _cipher(private: bytes, public: bytes, context: bytes) -> ChaCha20Poly1305:
    shared = X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(public))
    return ChaCha20Poly1305(HKDF(hashes.SHA256(), 32, None, b"discovery rotation " + context).derive(shared))


def successor(bundle: bytes, key: bytes) -> list[bytes]:
    """Return the key and the certificate of a CA that replaces the one with ``key``, and their link certificate."""
    new, link = ca.new_successor(ca.find_authority(bundle, key), time.time())
    return [new.key, new.cert, link]


def reissue(ca_cert: bytes, ca_key: bytes, lifetime_s: bytes, *certificates: bytes) -> list[bytes]:
    """Return a new key, followed by a certificate for it with the names of each of ``certificates``."""
    key, days = ca.new_key(), float(lifetime_s) / ca.DAY_S
    return [key, *(ca.reissue(ca.Pair(ca_cert, ca_key), pem, key, days, time.time()) for pem in certificates)]


FUNCTIONS: Final[dict[str, Callable[..., list[bytes]]]] = {
    function.__name__: function for function in (public_key, seal, unseal, successor, reissue)
}


def call(name: str, arguments: Sequence[bytes]) -> list[bytes] | str:
    """Return the result of a function, or the text of its error."""
    try:
        return FUNCTIONS[name](*arguments)
    except InvalidInput as error:
        return error.detail
    except ValueError as error:
        return str(error)


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.msgpack.encode(call(*msgspec.msgpack.decode(sys.stdin.buffer.read()))))
