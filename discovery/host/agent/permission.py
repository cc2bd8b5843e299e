"""The *proof* that the client of an entry was allowed to register it. A restoration needs one. No I/O."""

import hmac
from typing import Final, NamedTuple

OWN: Final = "own"
"""The client had the daemon's local token."""
OPEN: Final = "open"
"""The cluster has accepted the entry without a token."""
_NOBODY: Final = "?"
"""A voucher that names no token. The cluster refuses it, whereas it would give a missing one the agent's rights."""


class Credentials(NamedTuple):
    """What a correction is sent with. Without either, the agent's own permissions apply."""

    token: str = ""
    voucher: str = ""


class Proof:
    """The permission of a client. All entries of one token share this object.

    Attributes:
        saved: what the disk gets: :data:`OWN`, :data:`OPEN`, a voucher, or the start of one, which only names a token.
        token: the secret that a client has last sent to this process.
        history: the one in which an edge has asked for the voucher. A restore can make a voucher invalid.
    """

    __slots__ = ("__weakref__", "history", "saved", "token", "voucher")

    def __init__(self, saved: str = "", voucher: str = "") -> None:
        self.saved = saved
        self.voucher = voucher
        self.token = ""
        self.history = ""

    @property
    def is_usable(self) -> bool:
        """Whether the cluster may accept it."""
        return bool(self.voucher or self.token or self.saved in (OWN, OPEN))

    def has_token(self, token: str) -> bool:
        """Return whether it was made from this secret."""
        own = self.token.encode(errors="replace")
        return bool(own) and hmac.compare_digest(own, token.encode(errors="replace"))

    def credentials(self) -> list[Credentials]:
        """Return the ways to present it, in the order in which to try them."""
        if self.saved in (OWN, OPEN):
            return [Credentials()]
        found = [Credentials(voucher=self.voucher), Credentials(self.token)]
        return [each for each in found if any(each)] or [Credentials(voucher=_NOBODY)]


NO_PROOF: Final = Proof()
