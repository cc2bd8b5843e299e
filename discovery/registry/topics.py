"""What can be waited for: a *topic* is a part of the state whose last change has a revision, its index. Pure.

An index is the revision of the last change, deletions included, or the compaction floor for what is not there; it
never falls within a history, and :class:`TopicIndex` finds who waits for what a group of changes touches without looking
at anybody else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Generic, TypeVar

from discovery.model import Change
from discovery.store import Store

Topic = tuple[str, ...]
"""A kind and the names that it needs."""

ANYTHING: Final[Topic] = ("anything",)
CATALOG: Final[Topic] = ("catalog",)
NOTHING: Final[Topic] = ("namespace", "")
"""A topic that never changes. It replaces one that the client may not read, whose index would reveal that it exists."""

_Member = TypeVar("_Member")


def namespace(name: str) -> Topic:
    """All services of a namespace."""
    return ("namespace", name)


def service(namespace: str, name: str) -> Topic:
    """The settings and instances of a service."""
    return ("service", namespace, name)


def instance(namespace: str, service: str, id: str) -> Topic:
    """One instance."""
    return ("instance", namespace, service, id)


def key(name: str) -> Topic:
    """One public key."""
    return ("key", name)


def prefix(text: str) -> Topic:
    """All public keys that begin with ``text``."""
    return ("prefix", text)


_INDEX: Final[dict[str, Callable[..., int]]] = {
    "anything": lambda store: store.revision,
    "catalog": Store.index_of_catalog,
    "namespace": Store.index_of_namespace,
    "service": Store.index_of_service,
    "instance": Store.index_of_instance,
    "key": Store.index_of_key,
    "prefix": Store.index_of_prefix,
}


def index_of(store: Store, topic: Topic) -> int:
    """The revision of the topic's last change, or the compaction floor."""
    return _INDEX[topic[0]](store, *topic[1:])


class TopicIndex(Generic[_Member]):
    """Who is interested in what: sets of members by topic. Empty topics do not stay."""

    __slots__ = ("_prefix_lengths", "members")

    def __init__(self) -> None:
        self.members: dict[Topic, dict[_Member, None]] = {}
        self._prefix_lengths: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self.members)

    def add(self, topic: Topic, member: _Member) -> None:
        """Let ``member`` be interested in ``topic``; once is enough."""
        known = self.members.get(topic)
        if known is not None:
            known[member] = None
            return
        self.members[topic] = {member: None}
        if topic[0] == "prefix":
            length = len(topic[1])
            self._prefix_lengths[length] = self._prefix_lengths.get(length, 0) + 1

    def discard(self, topic: Topic, member: _Member) -> None:
        """Let it be interested no longer."""
        known = self.members.get(topic)
        if known is None:
            return
        known.pop(member, None)
        if not known:
            self._drop(topic)

    def pop(self, topic: Topic) -> dict[_Member, None]:
        """All members of the topic, which is empty then."""
        found = self.members.get(topic)
        if found is None:
            return {}
        self._drop(topic)
        return found

    def _drop(self, topic: Topic) -> None:
        del self.members[topic]
        if topic[0] == "prefix":
            length = len(topic[1])
            self._prefix_lengths[length] -= 1
            if not self._prefix_lengths[length]:
                del self._prefix_lengths[length]

    def touched(self, changes: Sequence[Change]) -> dict[Topic, Sequence[Change]]:
        """The topics, of those that somebody is interested in, that the changes of one group touch, each with its own.

        It costs a few look-ups for each change, and for a key one for each length of prefix that is asked for.
        """
        if not self.members:
            return {}
        found: dict[Topic, list[Change]] = {}
        for change in changes:
            for topic in self._topics_of(change):
                if topic in self.members:
                    found.setdefault(topic, []).append(change)
        return {ANYTHING: changes, **found} if ANYTHING in self.members else {**found}

    def _topics_of(self, change: Change) -> Iterator[Topic]:
        if change.resource == "key":
            yield ("key", change.name)
            for length in self._prefix_lengths:
                if length <= len(change.name):
                    yield ("prefix", change.name[:length])
            return
        yield CATALOG
        yield ("namespace", change.namespace)
        yield ("service", change.namespace, change.service)
        if change.resource == "instance":
            yield ("instance", change.namespace, change.service, change.name)
