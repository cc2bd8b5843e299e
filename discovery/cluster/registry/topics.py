"""Topics: the parts of the state that a blocking query or a watch can wait on. No I/O.

A topic's *index* is the revision of its last change, including deletion. If the topic does not exist, it is the
compaction floor: the last revision dropped from the change log. An index decreases only when a new cluster or a
restore starts a new history. :class:`TopicIndex` finds the subscribers that a change affects without scanning the rest.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery.base.model import Change
from discovery.base.naming import sites
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.sync_keys import stale_site
from discovery.cluster.store import Store

Topic = tuple[str, ...]
"""A kind followed by the names that identify the topic."""

ANYTHING: Final[Topic] = ("anything",)
CATALOG: Final[Topic] = ("catalog",)
NOTHING: Final[Topic] = ("namespace", "")
"""A topic that never changes. It replaces one that the client may not read, whose index would reveal that it exists."""


def namespace(name: str) -> Topic:
    """Return the topic for all services in a namespace."""
    return ("namespace", name)


def service(namespace: str, name: str) -> Topic:
    """Return the topic for the settings and instances of a service."""
    return ("service", namespace, name)


def service_with_address(namespace: str, name: str) -> Topic:
    """Return the topic for a service and its service address."""
    return ("addressed", namespace, name)


def service_sites(namespace: str, name: str) -> Topic:
    """Return the topic for a service, its mirrors at all sites, and the stale keys of sites."""
    return ("sites", namespace, name)


def instance(namespace: str, service: str, id: str) -> Topic:
    """Return the topic for one instance."""
    return ("instance", namespace, service, id)


def key(name: str) -> Topic:
    """Return the topic for one key."""
    return ("key", name)


def prefix(text: str) -> Topic:
    """Return the topic for all keys that start with ``text``."""
    return ("prefix", text)


def _index_with_address(store: Store, namespace: str, name: str) -> int:
    index = store.index_of_service(namespace, name)
    if not store.keys(service_addresses.PREFIX, None, 1):  # the floor would wake readers for a key that never existed
        return index
    return max(index, store.index_of_key(service_addresses.key(namespace, name)))


_INDEX: Final[dict[str, Callable[..., int]]] = {
    "anything": lambda store: store.revision,
    "catalog": Store.index_of_catalog,
    "namespace": Store.index_of_namespace,
    "service": Store.index_of_service,
    "addressed": _index_with_address,
    "sites": Store.index_of_service_sites,
    "instance": Store.index_of_instance,
    "key": Store.index_of_key,
    "prefix": Store.index_of_prefix,
}


def index_of(store: Store, topic: Topic) -> int:
    """Return the revision of the topic's last change, or the compaction floor."""
    return _INDEX[topic[0]](store, *topic[1:])


class TopicIndex[Member]:
    """Subscribers (``members``) by topic. A topic is removed with its last subscriber."""

    __slots__ = ("_prefix_lengths", "_site_topics", "members")

    def __init__(self) -> None:
        self.members: dict[Topic, dict[Member, None]] = {}
        self._prefix_lengths: dict[int, int] = {}
        self._site_topics: dict[Topic, None] = {}

    def __bool__(self) -> bool:
        return bool(self.members)

    def add(self, topic: Topic, member: Member) -> None:
        """Subscribe ``member`` to ``topic``. Subscribing twice has no further effect."""
        members = self.members.get(topic)
        if members is not None:
            members[member] = None
            return
        self.members[topic] = {member: None}
        if topic[0] == "prefix":
            length = len(topic[1])
            self._prefix_lengths[length] = self._prefix_lengths.get(length, 0) + 1
        elif topic[0] == "sites":
            self._site_topics[topic] = None

    def discard(self, topic: Topic, member: Member) -> None:
        """Unsubscribe ``member`` from ``topic``, if it is subscribed."""
        members = self.members.get(topic)
        if members is None:
            return
        members.pop(member, None)
        if not members:
            self._drop(topic)

    def pop(self, topic: Topic) -> dict[Member, None]:
        """Remove and return all subscribers of a topic."""
        members = self.members.get(topic)
        if members is None:
            return {}
        self._drop(topic)
        return members

    def _drop(self, topic: Topic) -> None:
        del self.members[topic]
        if topic[0] == "prefix":
            length = len(topic[1])
            self._prefix_lengths[length] -= 1
            if not self._prefix_lengths[length]:
                del self._prefix_lengths[length]
        elif topic[0] == "sites":
            del self._site_topics[topic]

    def touched(self, changes: Sequence[Change]) -> dict[Topic, Sequence[Change]]:
        """Return the subscribed topics that one revision's changes affect, each with its changes.

        The cost is a few lookups per change, plus one per distinct subscribed prefix length for a key.
        """
        if not self.members:
            return {}
        by_topic: dict[Topic, list[Change]] = {}
        for change in changes:
            for topic in self._topics_of(change):
                if topic in self.members:
                    by_topic.setdefault(topic, []).append(change)
        return {ANYTHING: changes, **by_topic} if ANYTHING in self.members else {**by_topic}

    def _topics_of(self, change: Change) -> Iterator[Topic]:
        if change.resource == "key":
            yield ("key", change.name)
            for length in self._prefix_lengths:
                if length <= len(change.name):
                    yield ("prefix", change.name[:length])
            if self._site_topics and stale_site(change.name):
                yield from self._site_topics
            if owner := service_addresses.service_of(change.name):
                yield ("addressed", *owner)
            return
        yield CATALOG
        yield ("namespace", change.namespace)
        yield ("service", change.namespace, change.service)
        yield ("addressed", change.namespace, change.service)
        if self._site_topics:
            yield ("sites", change.namespace, change.service)
            if sites.is_mirror(change.namespace):
                yield ("sites", sites.split(change.namespace)[0], change.service)
        if change.resource == "instance":
            yield ("instance", change.namespace, change.service, change.name)
