"""The token and the permissions of a client."""

import msgspec

from discovery.base.access.acl import Permission


class Whoami(msgspec.Struct):
    """The token of a request, and its permissions, which include those that need no token."""

    name: str | None
    allow: list[str]
    expires: str | None
    everywhere: list[Permission]
    somewhere: list[Permission]
    services: dict[str, list[Permission]]
    keys: dict[str, list[Permission]]
