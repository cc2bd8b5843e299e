"""The keys that say what the names in Traefik's labels mean. They hold no label. No I/O."""

from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import core_keys

PREFIX: Final = "consul/route/"
ADOPTION: Final = PREFIX + "adoption"


class Adoption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the routers from before feature level 17 rely on. It is a stored format.

    Args:
        borrowed: by namespace, the bare names that mean a middleware of Traefik's own project.
    """

    borrowed: dict[str, tuple[str, ...]] = {}


def adoption(lookup: Callable[[str], KeyRecord | None]) -> Adoption | None:
    """Return the record of a state, or ``None`` if the leader has not written it yet."""
    stored = lookup(ADOPTION)
    return None if stored is None else core_keys.decode(stored.value, Adoption)


def is_valid(key: str, value: bytes) -> bool:
    """Return whether a key below :data:`PREFIX` can hold a value."""
    return key == ADOPTION and core_keys.decode(value, Adoption) is not None
