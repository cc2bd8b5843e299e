"""Topics: the subscribers that a change affects, compared with a naive search, and monotonic indexes."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from discovery.base.command import Command, Delete, Deregister, Meta, Put, Register, StartHistory, encode
from discovery.base.model import Change, Instance
from discovery.cluster.registry import topics
from discovery.cluster.registry.topics import Topic, TopicIndex, index_of
from discovery.cluster.store import Store

NAMES = st.sampled_from(["a", "b"])
KEYS = st.sampled_from(["", "k", "k/1", "k/2", "kk", "z"])
CHANGES = st.one_of(
    st.builds(Change, st.just("delete"), st.just("instance"), NAMES, NAMES, NAMES, st.none()),
    st.builds(Change, st.just("delete"), st.just("service"), NAMES, NAMES, st.just(""), st.none()),
    st.builds(Change, st.just("delete"), st.just("key"), st.just(""), st.just(""), KEYS, st.none()),
)
TOPICS = st.one_of(
    st.just(topics.ANYTHING),
    st.just(topics.CATALOG),
    st.builds(topics.namespace, NAMES),
    st.builds(topics.service, NAMES, NAMES),
    st.builds(topics.instance, NAMES, NAMES, NAMES),
    st.builds(topics.key, KEYS),
    st.builds(topics.prefix, KEYS),
)
COMMANDS = st.one_of(
    st.builds(lambda id: Register(Instance("a", "b", id, ("10.0.0.1",)), True, None, True, 0, 0, 1), NAMES),
    st.builds(lambda id: Deregister("a", "b", id), NAMES),
    st.builds(lambda key: Put(key, b"v"), KEYS.filter(bool)),
    st.builds(lambda key: Delete(key, True), KEYS),
)


def concerns(topic: Topic, change: Change) -> bool:
    """Return whether a change affects a topic, by the plain definition."""
    kind, *names = topic
    if kind == "anything":
        return True
    if change.resource == "key":
        return (kind == "key" and change.name == names[0]) or (kind == "prefix" and change.name.startswith(names[0]))
    location = [change.namespace, change.service, change.name]
    if kind == "instance":
        return change.resource == "instance" and location == names
    return kind in ("catalog", "namespace", "service") and location[: len(names)] == names


@given(st.lists(TOPICS, max_size=12), st.lists(TOPICS, max_size=6), st.lists(CHANGES, max_size=4))
def test_touched_returns_exactly_the_affected_topics(
    added: list[Topic], removed: list[Topic], changes: list[Change]
) -> None:
    index: TopicIndex[str] = TopicIndex()
    for topic in added:
        index.add(topic, "subscriber")
    for topic in removed:
        index.discard(topic, "subscriber")
    subscribed = set(added) - set(removed)
    expected = {
        topic for topic in subscribed if topic == topics.ANYTHING or any(concerns(topic, change) for change in changes)
    }
    touched = index.touched(changes)
    assert set(touched) == expected
    for topic, topic_changes in touched.items():
        assert list(topic_changes) == [change for change in changes if concerns(topic, change)]


@given(st.lists(TOPICS, max_size=8))
def test_topic_without_members_is_removed(added: list[Topic]) -> None:
    index: TopicIndex[int] = TopicIndex()
    for number, topic in enumerate(added):
        index.add(topic, number)
    for topic in set(added):
        assert set(index.pop(topic)) == {number for number, other in enumerate(added) if other == topic}
        assert index.pop(topic) == {}
    assert not index
    assert index.touched([Change("delete", "key", "", "", "k/1", None)]) == {}


@given(st.lists(COMMANDS, max_size=12), TOPICS)
def test_index_advances_with_its_topic_and_never_decreases(commands: list[Command], topic: Topic) -> None:
    store = Store()
    store.apply(encode(StartHistory("h")), Meta(1, 1, 1_000))
    indexes = [index_of(store, topic)]
    for number, command in enumerate(commands, 2):
        change_set = store.apply(encode(command), Meta(number, 1, 1_000)).group
        indexes.append(index_of(store, topic))
        if change_set is not None and any(concerns(topic, change) for change in change_set.changes):
            assert indexes[-1] == change_set.revision
        else:
            assert indexes[-1] == (store.revision if topic == topics.ANYTHING else indexes[-2])
    assert all(before <= after for before, after in pairwise(indexes))
