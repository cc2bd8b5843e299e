"""Which hosts of URLs are services. Free of I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from discovery.client.errors import InvalidArgument

ZONE: Final = "cluster.local"
_NAME: Final = re.compile(r"([a-z0-9-]+)(?:\.([a-z0-9-]+))?")  # SERVICE or SERVICE.NAMESPACE


class Services:
    """The host names that stand for services: the listed ones, and those in the zone."""

    def __init__(self, names: str | Iterable[str], namespace: str, zone: str) -> None:
        self.listed: Final = frozenset(map(str.lower, [names] if isinstance(names, str) else names))
        self.suffix: Final = f".svc.{zone.lower().strip('.')}"
        self._namespace = namespace
        for name in self.listed:
            if not _NAME.fullmatch(name):
                raise InvalidArgument(f"{name!r} is not the name of a service: write SERVICE or SERVICE.NAMESPACE")

    def find(self, host: str) -> tuple[str, str] | None:
        """Return the namespace and the service of a URL's host, or ``None`` if it is an ordinary host."""
        host = host.lower().removesuffix(".")
        name = _NAME.fullmatch(host.removesuffix(self.suffix))
        if name and (host in self.listed or (host.endswith(self.suffix) and name[2])):
            return name[2] or self._namespace, name[1]
        return None
