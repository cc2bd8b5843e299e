"""What each version of a container engine supports. No I/O.

Code that prints a setting or sends a request that not every version has asks :meth:`Release.supports`.
"""

import enum
import re
from typing import Final, Literal, NamedTuple

Product = Literal["Docker", "Podman"]
_NUMBER: Final = re.compile(r"v?(\d{1,9})\.(\d{1,9})")


class Feature(enum.Enum):
    """A behavior that not every engine has."""

    DNS_SETTING = enum.auto()
    """Name servers can be set for all containers, and the names of a user-defined network keep working."""
    SEARCH_OPTION_REPLACES = enum.auto()
    """A container's ``--dns-search`` replaces the engine's search list instead of adding to it."""
    BACKEND_CHOICE = enum.auto()
    """The engine has several network backends, and reports the one in use."""
    NEEDS_ACCEPT_MARK = enum.auto()
    """The engine drops the overlay's calls in a table of its own, unless ``bridge-accept-fwmark`` lets them pass."""
    VALIDATES_FILE = enum.auto()
    """``dockerd --validate`` checks a configuration file."""


class _Since(NamedTuple):
    """The first version with a feature, and the backend that the feature needs, if any."""

    version: tuple[int, int]
    backend: str = ""


_ALWAYS: Final = _Since((0, 0))
_FEATURES: Final[dict[Product, dict[Feature, _Since]]] = {
    "Docker": {
        Feature.DNS_SETTING: _ALWAYS,
        Feature.SEARCH_OPTION_REPLACES: _ALWAYS,
        Feature.BACKEND_CHOICE: _Since((29, 0)),
        Feature.NEEDS_ACCEPT_MARK: _Since((29, 0), "nftables"),
        Feature.VALIDATES_FILE: _Since((23, 0)),
    },
    "Podman": {
        # Otherwise `dns_servers` replaces a network's resolver, instead of being its upstream (podman PR 16297).
        Feature.DNS_SETTING: _Since((4, 4), "netavark"),
        Feature.BACKEND_CHOICE: _Since((4, 0)),
    },
}
_DEFAULT_BACKENDS: Final[dict[Product, str]] = {"Docker": "iptables", "Podman": "netavark"}


class Release(NamedTuple):
    """An engine as it describes itself.

    Args:
        version: such as ``20.10.24+dfsg1``. One that does not start with two numbers counts as the oldest.
        backend: Docker's firewall backend or Podman's network backend. An empty one counts as the default.
    """

    product: Product
    version: str = ""
    backend: str = ""

    def __str__(self) -> str:
        name = f"{self.product} {self.version}".strip()
        if self.backend in ("", _DEFAULT_BACKENDS[self.product]):
            return name
        return f"{name} with {self.backend}"

    def supports(self, feature: Feature) -> bool:
        """Return whether this version has a feature with its present backend."""
        since = _FEATURES[self.product].get(feature)
        if since is None:
            return False
        match = _NUMBER.match(self.version)
        number = (int(match[1]), int(match[2])) if match else (0, 0)
        backend = self.backend or _DEFAULT_BACKENDS[self.product]
        return number >= since.version and since.backend in ("", backend)


def requirement(product: Product, feature: Feature) -> str:
    """Return what a feature needs, such as ``Podman 4.4 or newer with netavark``."""
    (major, minor), backend = _FEATURES[product][feature]
    versions = f"{product} {major}.{minor} or newer"
    return f"{versions} with {backend}" if backend else versions
