"""The response types for a DNS lookup over HTTP."""

from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.enums import known


class ResolvedRecord(msgspec.Struct, gc=False):
    """A DNS record. ``data`` is in the format of a zone file."""

    name: str
    type: str
    ttl: int
    data: str


class ResolvedSource(msgspec.Struct, gc=False):
    """The alias or static name that matches a DNS query. Only an alias has a namespace and a service."""

    kind: Annotated[str, known("alias", "static")]
    name: str
    namespace: str | UnsetType = UNSET
    service: str | UnsetType = UNSET


class Resolved(msgspec.Struct, gc=False):
    """The result of a DNS lookup."""

    rcode: str
    answers: list[ResolvedRecord]
    stale: bool
    ttl_max: int | UnsetType = UNSET
    zone: str | UnsetType = UNSET
    only_passing: bool | UnsetType = UNSET
    source: ResolvedSource | UnsetType = UNSET
