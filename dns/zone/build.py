"""The construction of an index of a large service in short steps, between which the service may change. No I/O."""

from collections.abc import Callable, Collection, Sequence
from typing import Final

from discovery.dns.zone.instance import PublishedInstance

AT_ONCE_MAX: Final = 1024  # a query indexes up to this many instances itself
INSTANCES_PER_STEP: Final = 256
Extend = Callable[[Sequence[PublishedInstance]], None]


class Build:
    """The instances that an index still lacks.

    The index applies each change at once. It must pass every removal to :meth:`discard`, and tolerate the removal of
    an instance that it lacks.
    """

    __slots__ = ("_discarded", "_extend", "_remaining")

    def __init__(self, instances: Collection[PublishedInstance] = (), extend: Extend | None = None) -> None:
        self._remaining = list(instances)
        self._remaining.reverse()
        self._extend = extend
        self._discarded: set[PublishedInstance] = set()

    @property
    def is_done(self) -> bool:
        """Whether the index is complete."""
        return self._extend is None

    def require(self) -> None:
        """Raise :class:`IndexIncomplete` unless the index is complete."""
        if self._extend is not None:
            raise IndexIncomplete(self)

    def discard(self, instance: PublishedInstance) -> None:
        """Leave out an instance that is no longer published."""
        if self._extend is not None:
            self._discarded.add(instance)

    def step(self) -> None:
        """Index the next instances, if any remain."""
        if self._extend is None:
            return
        batch = self._remaining[-INSTANCES_PER_STEP:]
        del self._remaining[-INSTANCES_PER_STEP:]
        self._extend([instance for instance in reversed(batch) if instance not in self._discarded])
        if not self._remaining:
            self._extend = None
            self._discarded.clear()


DONE: Final = Build()
SERVICE_ADDRESS: Final = Build()
"""Stands for a service address among the things that a query can wait for."""


class IndexIncomplete(Exception):
    """A lookup needs an index that is still being built. Repeat it when ``build`` is done."""

    def __init__(self, build: Build) -> None:
        super().__init__()
        self.build = build


def start(instances: Collection[PublishedInstance], extend: Extend) -> Build:
    """Pass a few instances to ``extend`` at once, or return the build that passes many in steps."""
    if len(instances) > AT_ONCE_MAX:
        return Build(instances, extend)
    extend(list(instances))
    return DONE
