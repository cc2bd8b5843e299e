"""The token and the permissions of a client."""

from collections.abc import Mapping, Sequence
from typing import Annotated, get_args

import msgspec

from discovery.api.schema.responses.enums import known
from discovery.base.access.acl import Permission

_Permission = Annotated[str, known(*get_args(Permission))]


class Whoami(msgspec.Struct):
    """The token of a request, and its permissions, which include those that need no token."""

    name: str | None
    allow: list[str]
    expires: str | None
    everywhere: Sequence[_Permission]
    somewhere: Sequence[_Permission]
    services: Mapping[str, Sequence[_Permission]]
    keys: Mapping[str, Sequence[_Permission]]
