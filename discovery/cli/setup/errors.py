"""The error of a setup step."""

from typing import Final

FIREWALL_HINT: Final = (
    "`discovery status` as root on a node prints the commands for its firewall. For a host in another subnet, see "
    "docs/deploy/hosts.md#ports-and-firewall"
)


class SetupError(Exception):
    """A step failed. The message says what failed and why, and ``hint`` says what to do."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


class Refused(SetupError):
    """The cluster refused a request, so the request had no effect."""


class NameTaken(Refused):
    """Another host has the name. If that ``is_alive``, it may only be that its lease has yet to expire."""

    def __init__(self, message: str, *, is_alive: bool) -> None:
        super().__init__(message)
        self.is_alive = is_alive
