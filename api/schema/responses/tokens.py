"""The response types for tokens."""

from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.enums import known


class OldSecretView(msgspec.Struct, gc=False):
    """A secret that a rotation has replaced. ``last_used`` is known only for recent requests to this node."""

    expires: str | None
    last_used: str | None


class TokenView(msgspec.Struct, gc=False, kw_only=True):
    """A token without its secret. With ``should_narrow``, it reads all keys only because ``read`` used to."""

    name: str
    allow: list[str]
    created: str | None
    creator: str | None
    expires: str | None
    state: Annotated[str, known("valid", "expiring", "expired")]
    old_secrets: list[OldSecretView]
    should_narrow: bool = False


class _WithSecret(TokenView):
    token: str  # not keyword-only, so it comes before the inherited fields in the JSON


class RotatedToken(_WithSecret, kw_only=True):
    """A token with its new secret. ``is_own`` is whether the request was made with this token."""

    is_own: bool


class NewToken(msgspec.Struct, gc=False):
    """A new token, including its secret."""

    token: str
    name: str
    allow: list[str]
    expires: str | None


class RevokedToken(msgspec.Struct, gc=False):
    """The name of a revoked token. It is null in the response to a repeated request."""

    name: str | None


class Tokens(msgspec.Struct, gc=False):
    """A page of tokens."""

    tokens: list[TokenView]
    revision: int
    next: str | UnsetType = UNSET
