"""The keys that say to which host a Compose project belongs, or that it is shared. No I/O."""

from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import core_keys
from discovery.base.traffic.roles import Project

PREFIX: Final = "consul/project/"  # NAMESPACE, which includes the environment
CHOICES: Final = "consul/chosen/"  # NAMESPACE


class Takeover(msgspec.Struct, frozen=True):
    """A host's report of a ``promote --local``, with the revision at which it arrived. It is a stored format."""

    host: str
    revision: int


class Choices(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a host's memory of the active hosts is weighed against, by service. It is a stored format.

    Only a restored history has these records. The revisions of the history that it has lost are below its own.

    Args:
        revisions: that at which the ``active_host`` was last known to be chosen.
        takeovers: those that have caused no dispute so far.
    """

    revisions: dict[str, int] = {}
    takeovers: dict[str, Takeover] = {}


def read(value: bytes) -> Project | None:
    """Decode a record, or return ``None`` if it is invalid."""
    return core_keys.decode(value, Project)


def find(lookup: Callable[[str], KeyRecord | None], namespace: str) -> Project | None:
    """Return a project, given the function that looks up the keys of a state."""
    stored = lookup(PREFIX + namespace)
    return None if stored is None else read(stored.value)
