"""The mirrored instances of one namespace, by Consul node. The store has no keys for these nodes. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Final

from discovery.api.consul.protocol import mirrored
from discovery.api.consul.protocol.mirrored import MirroredNode
from discovery.model import Instance

Location = tuple[str, str]
"""The service and the ID of an instance."""


class _Node:
    """The instances of a node, and how many of them give each description of it."""

    __slots__ = ("descriptions", "instances")

    def __init__(self) -> None:
        self.instances: Final[dict[Location, Instance]] = {}
        self.descriptions: Final[Counter[MirroredNode]] = Counter()


class MirrorIndex:
    """The nodes of mirrored instances. :mod:`.catalog_index` keeps it current.

    Attributes:
        is_loaded: it has all instances. That of another site is filled when a client first reads its nodes.
    """

    def __init__(self) -> None:
        self.is_loaded = False
        self._nodes: Final[dict[str, _Node]] = {}
        self._node_of: Final[dict[Location, _Node]] = {}

    def __bool__(self) -> bool:
        return bool(self._nodes)

    def names(self) -> Collection[str]:
        """Return a live view of the node names."""
        return self._nodes.keys()

    def node(self, name: str) -> MirroredNode | None:
        """Find a node by name."""
        return min(self._nodes[name].descriptions) if name in self._nodes else None

    def instances(self, name: str) -> Collection[Location]:
        """Return a live view of the instances on a node, in no particular order."""
        return self._nodes[name].instances.keys() if name in self._nodes else ()

    def update(self, location: Location, spec: Instance | None) -> tuple[set[str], bool]:
        """Store an instance, or remove it if ``spec`` is ``None``.

        Returns:
            The nodes that it was or is on, and whether the description of one of them may have changed.
        """
        old_node = self._node_of.pop(location, None)
        old = None if old_node is None else mirrored.node(old_node.instances.pop(location))
        is_changed = False
        names = set()
        if spec is not None:
            new = mirrored.node(spec)
            node = self._node_of[location] = self._nodes.get(new.name) or self._nodes.setdefault(new.name, _Node())
            node.instances[location] = spec
            node.descriptions[new] += 1
            is_changed = node.descriptions[new] == 1
            names.add(new.name)
        if old_node is not None and old is not None:
            names.add(old.name)
            old_node.descriptions[old] -= 1
            if not old_node.descriptions[old]:
                del old_node.descriptions[old]
                is_changed = True
            if not old_node.instances:
                del self._nodes[old.name]
        return names, is_changed
