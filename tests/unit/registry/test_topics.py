"""Topics: who waits for what a change touches, against a naive search; and that no index ever falls."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from discovery.command import Command, Delete, Deregister, Meta, Put, Register, StartHistory, encode
from discovery.model import Change, Instance
from discovery.registry import topics
from discovery.registry.topics import Topic, TopicIndex, index_of
from discovery.store import Store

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
    """Whether the change is one of what the topic names, as the contract says it."""
    kind, *names = topic
    if kind == "anything":
        return True
    if change.resource == "key":
        return (kind == "key" and change.name == names[0]) or (kind == "prefix" and change.name.startswith(names[0]))
    place = [change.namespace, change.service, change.name]
    if kind == "instance":
        return change.resource == "instance" and place == names
    return kind in ("catalog", "namespace", "service") and place[: len(names)] == names


@given(st.lists(TOPICS, max_size=12), st.lists(TOPICS, max_size=6), st.lists(CHANGES, max_size=4))
def test_a_change_touches_exactly_the_topics_that_it_concerns(
    added: list[Topic], removed: list[Topic], changes: list[Change]
) -> None:
    interested: TopicIndex[str] = TopicIndex()
    for topic in added:
        interested.add(topic, "somebody")
    for topic in removed:
        interested.discard(topic, "somebody")
    left = set(added) - set(removed)
    wanted = {topic for topic in left if topic == topics.ANYTHING or any(concerns(topic, one) for one in changes)}
    found = interested.touched(changes)
    assert set(found) == wanted
    for topic, its in found.items():
        assert list(its) == [one for one in changes if concerns(topic, one)]


@given(st.lists(TOPICS, max_size=8))
def test_a_topic_without_members_is_forgotten(added: list[Topic]) -> None:
    interested: TopicIndex[int] = TopicIndex()
    for number, topic in enumerate(added):
        interested.add(topic, number)
    for topic in set(added):
        assert set(interested.pop(topic)) == {number for number, one in enumerate(added) if one == topic}
        assert interested.pop(topic) == {}
    assert not interested
    assert interested.touched([Change("delete", "key", "", "", "k/1", None)]) == {}


@given(st.lists(COMMANDS, max_size=12), TOPICS)
def test_an_index_moves_with_each_change_of_its_topic_and_never_falls(commands: list[Command], topic: Topic) -> None:
    store = Store()
    store.apply(encode(StartHistory("h")), Meta(1, 1, 1_000))
    seen = [index_of(store, topic)]
    for number, command in enumerate(commands, 2):
        group = store.apply(encode(command), Meta(number, 1, 1_000)).group
        seen.append(index_of(store, topic))
        if group is not None and any(concerns(topic, change) for change in group.changes):
            assert seen[-1] == group.revision
        else:
            assert seen[-1] == (store.revision if topic == topics.ANYTHING else seen[-2])
    assert all(before <= after for before, after in pairwise(seen))
