"""Properties of the rules that choose among the owners of an ID."""

import random
from collections.abc import Iterator

import pytest

from discovery.cluster.catalog import ownership
from discovery.cluster.catalog.ownership import Action, Client, Owner

AGENTS = ("a", "b", "c", "d")
ORIGINS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
ACTIONS: tuple[Action, ...] = ("keep_alive", "read", "disrupt")


def cases(seed: int) -> Iterator[tuple[list[Owner], Client, Action]]:
    rng = random.Random(seed)
    for _ in range(3000):
        nodes = rng.sample(AGENTS, rng.randint(0, 3))
        shared, private = len(nodes) > 1 or rng.random() < 0.5, rng.random() < 0.5
        owners = [Owner(n, rng.choice(ORIGINS), rng.random() < 0.5, shared, private, rng.choice("xy")) for n in nodes]
        yield owners, Client(rng.choice(AGENTS), rng.choice(ORIGINS), rng.random() < 0.5), rng.choice(ACTIONS)


def test_fallback_never_reaches_a_replica_of_another_host() -> None:
    borrowed = 0
    for owners, client, action in cases(1):
        owner = ownership.resolve(owners, client, action)
        if owner is None or owner.node == client.agent:
            continue
        both_local = owner.local and client.local
        if owner.origin == client.origin:
            assert not (owner.shared and both_local)
        else:
            borrowed += 1
            assert (owners, owner.shared, owner.private) == ([owner], False, False)
            assert action == "keep_alive" or not both_local
    assert borrowed


def test_own_entry_comes_first_and_then_that_of_the_agent() -> None:
    for owners, client, action in cases(2):
        here = [owner for owner in owners if owner.node == client.agent]
        own = [owner for owner in owners if owner.origin == client.origin]
        if not client.local and len(own) == 1:
            assert ownership.resolve(owners, client, action) == own[0]
        elif here and (client.local or not own):
            assert ownership.resolve(owners, client, action) == here[0]


def test_result_does_not_depend_on_the_order_of_owners() -> None:
    for owners, client, action in cases(3):
        assert ownership.resolve(owners, client, action) == ownership.resolve(owners[::-1], client, action)


def test_only_owner_with_a_unique_id_can_be_kept_alive_by_anyone() -> None:
    for owners, client, _ in cases(4):
        if len(owners) == 1 and not (owners[0].shared or owners[0].private):
            assert ownership.resolve(owners, client, "keep_alive") == owners[0]


def test_registration_replaces_only_an_entry_of_its_own_client() -> None:
    for owners, client, _ in cases(5):
        previous = ownership.predecessor(owners, client, "x")
        node = ownership.destination(owners, client, previous)
        if previous is None or client.local:
            assert node == client.agent
        if previous is not None:
            assert previous.origin == client.origin
            assert previous.endpoint == "x" or not (previous.local and client.local)
            assert client.local or all(owner.origin == client.origin for owner in owners if owner.node == node)


@pytest.mark.parametrize(("id", "default"), [("web", True), ("Web-80", True), ("web-81", False), ("web-h1", False)])
def test_default_id_is_the_name_with_or_without_the_port(id: str, default: bool) -> None:
    assert ownership.is_default_id(id, "Web", 80) is default
