"""Find the unreadable znode from which a mirrored instance may have come. No I/O.

Only the path of such a znode is known. It may be an instance, a service, or an ancestor of services.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from discovery.sync.engine.model import Key
from discovery.sync.zookeeper import convert

_STEM_CHARS_MAX: Final = 40  # fewer than a shortened label keeps


class UnreadableZnodes:
    """Some znodes below the roots. It implements :data:`~discovery.sync.engine.adapter.Unreadable`.

    Args:
        parents: for each service that has been read, the znode that held its records.
    """

    def __init__(self, roots: Sequence[str], paths: Iterable[str], parents: Mapping[str, str]) -> None:
        self.paths: Final = frozenset(paths)
        self._parents = parents
        self._instances: dict[tuple[str, str], str] = {}
        self._services: dict[str, str] = {}
        self._stems: dict[str, str] = {}
        for path in self.paths:
            root = next(root for root in roots if convert.is_below(path, root))
            service = convert.service_name(root, path)
            for is_member in (False, True):
                self._instances[service, convert.instance_id(path, is_member=is_member)] = path
            self._services[convert.service_name(root, f"{path}/x")] = path
            self._stems[_stem(path.removeprefix(root))] = path

    def __call__(self, key: Key, id: str) -> str:
        """Return the path of the znode that may hold an instance, or an empty string."""
        service = key[1]
        if not self.paths:
            return ""
        if path := self._instances.get((service, id)) or self._services.get(service):
            return path
        # The service web-api may be web/api, unless it has been read elsewhere.
        stem = _stem(service)
        ancestors = filter(None, (self._stems.get(stem[:length]) for length in range(len(stem) + 1)))
        return next((path for path in ancestors if convert.is_below(self._parents.get(service, path), path)), "")


def _stem(name: str) -> str:
    """Return the start of a name in a form that survives its conversion to a DNS label."""
    return "".join(f"{word}-" for word in re.findall("[a-z0-9]+", name.lower()))[:_STEM_CHARS_MAX]
