"""The mirrored instances of one namespace, by Consul node. No I/O.

The store has no keys for these nodes, and a change does not show which node an instance had before.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from discovery.keys import mirrored
from discovery.keys.mirrored import MirroredNode
from discovery.model import Instance

Location = tuple[str, str]
"""The service and the ID of an instance."""


class _Node:
    """The instances of a node, and how many of them give each description of it."""

    __slots__ = ("_descriptions", "instances")

    def __init__(self) -> None:
        self.instances: Final[dict[Location, Instance]] = {}
        self._descriptions: Counter[MirroredNode] | None = None

    @property
    def descriptions(self) -> Counter[MirroredNode]:
        """The counts. They are computed on first use, so that loading a state does not pay for all nodes at once."""
        if self._descriptions is None:
            self._descriptions = Counter(map(mirrored.node, self.instances.values()))
        return self._descriptions


class MirrorIndex:
    """The nodes of mirrored instances. :mod:`.catalog_index` keeps it current.

    Attributes:
        is_loaded: it has all instances. That of another site is filled when a client first reads its nodes.
    """

    def __init__(self) -> None:
        self.is_loaded = False
        self._nodes: Final[dict[str, _Node]] = {}
        self._node_of: Final[dict[Location, _Node]] = {}

    @classmethod
    def copy_of(cls, nodes: Mapping[str, Mapping[Location, Instance]]) -> MirrorIndex:
        """Return a loaded index. This cannot pause, so it does no work in Python for each instance."""
        index = cls()
        for name, instances in nodes.items():
            node = index._node(name)
            node.instances.update(instances)
            index._node_of.update(dict.fromkeys(instances, node))
        index.is_loaded = True
        return index

    def _node(self, name: str) -> _Node:
        return self._nodes.get(name) or self._nodes.setdefault(name, _Node())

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
        counts: dict[MirroredNode, int] = {}  # before the change
        if (node := self._node_of.pop(location, None)) is not None:
            old = mirrored.node(node.instances[location])
            counts[old] = node.descriptions[old]
            node.descriptions[old] -= 1
            del node.instances[location]
        if spec is not None:
            new = mirrored.node(spec)
            node = self._node_of[location] = self._node(new.name)
            counts.setdefault(new, node.descriptions[new])
            node.descriptions[new] += 1
            node.instances[location] = spec
        is_changed = not all(counts.values())
        for description in counts:
            node = self._nodes[description.name]
            if not node.descriptions[description]:
                is_changed = True
                del node.descriptions[description]
                if not node.instances:
                    del self._nodes[description.name]
        return {description.name for description in counts}, is_changed
