"""The keys that say what the names in Traefik's labels mean. They hold no middleware's options. No I/O."""

import re
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import core_keys

PREFIX: Final = "consul/route/"
ADOPTION: Final = PREFIX + "adoption"
HOSTS: Final = PREFIX + "host/"  # NAME or NAME/ENVIRONMENT
_HOST_NAME: Final = re.compile(r"(?=.{1,253}$)(\*\.)?[a-z0-9_:][a-z0-9_.:-]*")


class Adoption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the routers from before feature level 17 rely on. It is a stored format.

    Args:
        borrowed: by namespace, the bare names that mean a middleware of Traefik's own project.
    """

    borrowed: dict[str, tuple[str, ...]] = {}


class Use(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """What one service routes of a host name. It is a stored format.

    Args:
        paths: an empty one stands for the whole name.
        guests: the projects that it lets route other paths.
    """

    project: str
    paths: tuple[str, ...] = ()
    guests: tuple[str, ...] = ()


class HostName(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The projects that route a host name. It is a stored format.

    Args:
        uses: by ``SERVICE.NAMESPACE``. A stopped service keeps its entry.
        kept: the projects that need no permission, because they routed the name before its owner had it.
        is_project: the owner has the record of a Compose project. When that goes, so does the name.
    """

    owner: str
    uses: dict[str, Use] = {}
    kept: tuple[str, ...] = ()
    is_project: bool = False


def host_name(text: str) -> str:
    """Return a host name in the form that Traefik compares."""
    return text.lower().removesuffix(".")


def is_host_name(name: str) -> bool:
    """Return whether a result of :func:`host_name` can belong to a project. The ``*`` of a TCP router cannot."""
    return _HOST_NAME.fullmatch(name) is not None


def host_key(name: str, environment: str) -> str:
    """Return the key of a host name. Each environment has its own Traefik, and so its own names."""
    return f"{HOSTS}{name}/{environment}" if environment else HOSTS + name


def host_of(key: str) -> tuple[str, str]:
    """Reverse :func:`host_key`."""
    name, _, environment = key.removeprefix(HOSTS).partition("/")
    return name, environment


def adoption(lookup: Callable[[str], KeyRecord | None]) -> Adoption | None:
    """Return the record of a state, or ``None`` if the leader has not written it yet."""
    stored = lookup(ADOPTION)
    return None if stored is None else core_keys.decode(stored.value, Adoption)


def is_valid(key: str, value: bytes) -> bool:
    """Return whether a key below :data:`PREFIX` can hold a value."""
    if key.startswith(HOSTS):
        return is_host_name(host_of(key)[0]) and core_keys.decode(value, HostName) is not None
    return key == ADOPTION and core_keys.decode(value, Adoption) is not None
