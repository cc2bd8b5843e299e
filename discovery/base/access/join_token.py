"""The join token: one string with everything that a host needs to join a cluster, or a client to log in. No I/O.

The form is ``discovery-ROLE-PAYLOAD``. The payload is URL-safe Base64 of a JSON array followed by a checksum, which
tells a token that was damaged in copying from one that the cluster refuses. The role and the expiry time in it serve
only the messages of ``discovery join``; a node decides by the stored cluster token.
"""

import base64
import hashlib
import re
from collections.abc import Collection, Iterable
from typing import Final, Literal

import msgspec

from discovery.base.access import host_tokens, trust
from discovery.base.access.trust import certificates as certificates
from discovery.base.errors import InvalidInput

Role = Literal["node", "edge"]
LOGIN: Final = "login"
"""In place of a role: the token is for ``discovery login``, and holds an ordinary cluster token with any rules."""

RULES: Final[dict[Role, str]] = {"node": "register:system/join-node", "edge": "register:system/join-edge"}
"""The rule of the cluster token inside a join token. That of an edge may also have rules for containers."""
SOURCES: Final = {
    "node": "discovery tokens join",
    "edge": "discovery tokens join --edge",
    LOGIN: "discovery tokens create NAME --allow RULE --login",
}
CHARS_MAX: Final = 8192
_FORM: Final = re.compile(r"discovery-(node|edge|login)-([A-Za-z0-9_-]*)")
_POD_ADDRESS: Final = re.compile(r"(?:https://)?[\w-]+-\d+\.[\w-]+\.[\w-]+\.svc[.:]")
_CHECKSUM_BYTES: Final = 4
_CREATE: Final = "`discovery tokens join` on a node prints one"


class JoinToken(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The contents of a join token.

    Args:
        servers: the HTTPS URLs of the nodes.
        fingerprint: the :func:`fingerprint` of the CA certificate.
        secret: the cluster token, ``NAME.SECRET``.
        expires: Unix time; 0 means never.
        containers: whether the host may register its containers. Like the role, it serves only the messages.
        external: the entry of ``servers`` that is the cluster's external URL, or empty.
    """

    role: Literal["node", "edge", "login"]
    servers: tuple[str, ...]
    fingerprint: str
    secret: str
    expires: int = 0
    containers: bool = False
    external: str = ""

    def __repr__(self) -> str:
        return f"JoinToken({self.role}, {self.name})"

    @property
    def noun(self) -> str:
        """What messages call this token."""
        return "login token" if self.role == LOGIN else "join token"

    @property
    def is_for_kubernetes(self) -> bool:
        """Whether the nodes run in Kubernetes."""
        return any(map(is_pod_address, self.servers))

    @property
    def source(self) -> str:
        """The command that prints a new token of this kind."""
        return SOURCES[self.role]

    @property
    def name(self) -> str:
        """The name of the cluster token, for ``discovery tokens revoke``."""
        return re.split(r"[~.]", self.secret)[0]


def is_pod_address(address: str) -> bool:
    """Return whether a URL or a Raft address names a StatefulSet's pod, and so works only inside Kubernetes."""
    return bool(_POD_ADDRESS.match(address))


def encode(token: JoinToken) -> str:
    """Return the text of a join token. It needs no quotes in a shell."""
    payload = msgspec.json.encode(token)
    return f"discovery-{token.role}-{base64.urlsafe_b64encode(payload + _checksum(payload)).decode().rstrip('=')}"


def decode(text: str) -> JoinToken:
    """Parse a join token, ignoring whitespace and a byte order mark. Errors never quote the text.

    Raises:
        InvalidInput: the text is not a join token, or is incomplete or altered.
    """
    compact = "".join(text.removeprefix("\ufeff").split())
    if not compact.startswith(tuple(f"discovery-{role}-" for role in (*RULES, LOGIN))):
        raise InvalidInput(f"this is not a join token, which starts with discovery-node- or discovery-edge-; {_CREATE}")
    noun = LOGIN if compact.startswith(f"discovery-{LOGIN}-") else "join"
    damaged = InvalidInput(f"the {noun} token is incomplete or was altered; copy all of it again")
    match = _FORM.fullmatch(compact)
    if match is None or len(compact) > CHARS_MAX:
        raise damaged
    try:
        data = base64.urlsafe_b64decode(match[2] + "==")
        payload, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
        token = msgspec.json.decode(payload, type=JoinToken)
    except ValueError, RecursionError, msgspec.MsgspecError:
        raise damaged from None
    if checksum != _checksum(payload) or token.role != match[1]:
        raise damaged
    if not token.servers or not all(server.startswith("https://") for server in token.servers):
        raise InvalidInput(f"the {noun} token must name servers with https:// URLs; {_CREATE}")
    return token


def _checksum(payload: bytes) -> bytes:
    return hashlib.sha256(payload).digest()[:_CHECKSUM_BYTES]


def roles(rules: Iterable[str]) -> frozenset[Role]:
    """Return the roles in which a cluster token with these rules may join. Wildcards and ``register`` allow none."""
    present = set(rules)
    return frozenset(role for role, rule in RULES.items() if rule in present or "operate" in present)


def is_join_token(rules: Collection[str]) -> bool:
    """Return whether a cluster token with these rules allows joining and nothing else."""
    others = set(rules).difference(host_tokens.container_rules(rules))
    return bool(others) and others <= set(RULES.values())


def fingerprint(pem: str) -> str:
    """Return the SHA-256 digest, in hex, of the first certificate in a PEM text. Raises InvalidInput."""
    try:
        return trust.fingerprints(certificates(pem)[0])[0]
    except IndexError, ValueError:
        raise InvalidInput("contains no PEM certificate") from None


def pinned_authority(pem: str, expected: str, noun: str = "join token") -> str:
    """Return the one certificate in a server's response that has the expected fingerprint. Trust nothing else in it.

    Raises:
        InvalidInput: there is no such certificate.
    """
    for certificate in certificates(pem):
        if fingerprint(certificate) == expected:
            return certificate
    raise InvalidInput(
        f"the server's CA is not the one in the {noun}: the CA was rotated after the token was made, the server "
        "belongs to another cluster, or the connection is intercepted. The token was not sent"
    )
