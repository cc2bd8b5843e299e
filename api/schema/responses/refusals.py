"""The refused registrations of a service."""

import msgspec

from discovery.api.schema.responses.rivals import RivalView


class RefusalView(msgspec.Struct):
    """A refused registration that no successful one has followed.

    Args:
        id: that of the instance, or empty if the request was refused before it could be read.
        client: the address of the client's host.
        agent: the node or edge that the client called.
        field: what was refused, in the terms of the client's API.
        age: the seconds since the latest attempt.
    """

    id: str
    client: str
    agent: str
    status: int
    field: str
    detail: str
    age: float


class Refusals(msgspec.Struct):
    """The recent refusals, newest first, and the live processes whose heartbeats are refused."""

    refusals: list[RefusalView]
    rivals: list[RivalView] = []
