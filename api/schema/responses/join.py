"""What a node tells a host that joins the cluster."""

from typing import Annotated

import msgspec

from discovery.api.schema.responses.enums import known


class Certificates(msgspec.Struct):
    """Public certificates, as PEM.

    Args:
        ca: the CA that signs certificates, which join tokens pin.
        chain: this node's HTTPS certificate, followed by the links from earlier CAs.
        trusted: the CAs that clients must trust.
        former: the CAs that were dropped last.
    """

    ca: str
    chain: str
    trusted: str = ""
    former: str = ""


class MemberAddresses(msgspec.Struct):
    """A member, with its Raft address and the URL of its API."""

    id: str
    raft: str
    http: str


class Grant(msgspec.Struct):
    """The cluster's settings and its other members. ``ca`` is PEM, and the TTLs are this node's, in seconds."""

    ca: str
    zone: str
    datacenter: str
    members: list[MemberAddresses]
    dns_ttl: int
    dns_service_ttl: int | None


class EdgeGrant(Grant):
    """The settings and the token of an edge that joins."""

    token: str
    token_name: str


class JoinedMember(msgspec.Struct):
    """The role of a node that was added."""

    id: str
    role: Annotated[str, known("learner", "voter")]
