"""The three-way merge of Consul keys."""

import random

import pytest

from discovery.integrations.syncs.consul.kv_plan import Base, Value, agreed, before_export, decide, lost_keys

OLD, NEW, OTHER = Value(b"old"), Value(b"new"), Value(b"other")


@pytest.mark.parametrize(
    ("consul", "local", "base", "one_way", "both_ways"),
    [
        (NEW, None, None, "import", "import"),
        (NEW, OLD, OLD, "import", "import"),
        (None, OLD, OLD, "import", "import"),
        (Value(b"old", flags=1), OLD, OLD, "import", "import"),
        (Value(b""), None, None, "import", "import"),
        (None, NEW, None, "none", "export"),
        (OLD, None, OLD, "none", "export"),
        (NEW, OTHER, None, "conflict", "conflict"),
        (NEW, OTHER, OLD, "conflict", "conflict"),
        (None, NEW, OLD, "conflict", "conflict"),
        (NEW, NEW, OLD, "record", "record"),
        (None, None, OLD, "record", "record"),
        (OLD, OLD, OLD, "none", "none"),
        (Value(b"new", session="s"), None, None, "none", "none"),
        (NEW, Value(b"old", session="s"), OLD, "none", "none"),
        (Value(b"new", flags=0x2DDCCBC058A50C18), None, None, "none", "none"),
    ],
)
def test_decide(consul, local, base, one_way, both_ways) -> None:
    assert decide(consul, local, agreed("k", base), imports=True, exports=False) == one_way
    assert decide(consul, local, agreed("k", base), imports=True, exports=True) == both_ways


@pytest.mark.parametrize("seed", range(20))
def test_merge_overwrites_only_values_that_both_sides_have_had(seed: int) -> None:
    generator = random.Random(seed)
    sides: list[Value | None] = [None, None]
    base, shared = Base("k"), set()
    for step in range(300):
        if generator.random() < 0.4:
            sides[generator.randrange(2)] = generator.choice([None, Value(b"%d" % step)])
            continue
        action = decide(*sides, base, imports=True, exports=True)
        if action == "conflict":
            sides[0] = sides[1]  # as an operator would
            continue
        if action in ("import", "export"):
            origin = int(action == "export")
            assert sides[1 - origin] is None or sides[1 - origin] in shared
            sides[1 - origin] = sides[origin]
        assert sides[0] == sides[1]
        base = agreed("k", sides[0])
        shared.add(sides[0])


@pytest.mark.parametrize(("first", "exported"), [(OLD, NEW), (None, NEW), (OLD, None)])
def test_a_change_after_an_interrupted_export_is_exported(first, exported) -> None:
    base = before_export(agreed("k", first), first, exported)
    for in_consul in (first, exported):
        assert decide(in_consul, OTHER, base, imports=True, exports=True) == "export"
    assert decide(exported, first, base, imports=True, exports=True) == "export"
    assert decide(OTHER, exported, base, imports=True, exports=True) == "conflict"


@pytest.mark.parametrize(
    ("revisions", "index", "lost"),
    [
        ({"a": 5, "b": 7}, 7, ""),
        ({"a": 5}, 8, ""),
        ({"a": 5}, 5, "b"),
        ({"a": 4}, 9, "ab"),
        ({"a": 4, "b": 9}, 9, "a"),
        ({}, 1, "ab"),
    ],
)
def test_lost_keys(revisions: dict[str, int], index: int, lost: str) -> None:
    consul = {key: Value(b"", revision=revision) for key, revision in revisions.items()}
    assert lost_keys([Base("a", "x", 5), Base("b", "x", 7)], consul, index) == set(lost)
