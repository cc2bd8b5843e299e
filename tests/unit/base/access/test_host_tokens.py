"""The names of hosts' tokens, and which of them are left over."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.base import model
from discovery.base.access import host_tokens
from discovery.base.access.host_tokens import EDGE_RULES, NODE_RULES

IDS = st.sets(st.from_regex(r"[a-z]([a-z0-9-]{0,40}[a-z0-9])?", fullmatch=True), min_size=1, max_size=4)


@given(IDS, IDS, IDS)
def test_orphans_are_exactly_the_tokens_of_hosts_that_are_gone(members, edges, gone):
    tokens = {host_tokens.of_node(id): NODE_RULES for id in members | gone}
    tokens |= {host_tokens.of_edge(id): EDGE_RULES for id in edges | gone}
    expected = [*map(host_tokens.of_node, gone - members), *map(host_tokens.of_edge, gone - edges)]
    assert host_tokens.orphans(tokens, members, edges) == sorted(expected)


def test_tokens_that_people_created_are_no_orphans():
    tokens = {"operator-2": NODE_RULES, "operator-ci": ("operate:default",), "joined-edge-x": NODE_RULES}
    assert host_tokens.orphans(tokens | {"operator-n1": NODE_RULES}, ["n1"], []) == []
    assert host_tokens.orphans({"operator-alice": NODE_RULES}, ["n1"], []) == []


def test_longest_id_gives_valid_names():
    id = "a" * 53 + "-" + "b" * 9
    assert model.is_label(host_tokens.of_node(id))
    assert model.is_label(host_tokens.of_edge(id))


def test_long_ids_keep_the_names_that_stored_tokens_have():
    assert host_tokens.of_edge("a" * 51) == "joined-edge-" + "a" * 51
    assert host_tokens.of_edge("a" * 52) == "joined-edge-" + "a" * 35 + "6c1b3dc7a706b9dc"


def test_edge_token_is_an_orphan_with_container_rules_but_not_with_others():
    tokens = {
        "joined-edge-a": (*EDGE_RULES, "register:containers:*"),
        "joined-edge-b": (*EDGE_RULES, "register:shop"),
        "joined-edge-c": EDGE_RULES,
    }
    assert host_tokens.orphans(tokens, ["n1"], ["c"]) == ["joined-edge-a"]


def test_admin_token_is_an_orphan_only_with_the_name_of_a_node():
    tokens = dict.fromkeys(("admin", "operator-n1", "operator-n2"), NODE_RULES)
    assert host_tokens.orphans(tokens, ["n1"], []) == ["operator-n2"]
