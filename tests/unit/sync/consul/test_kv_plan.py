"""The three-way merge of Consul keys."""

from __future__ import annotations

import random

import pytest

from discovery.sync.consul.kv_plan import Value, decide, digest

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
    assert decide(consul, local, digest(base), imports=True, exports=False) == one_way
    assert decide(consul, local, digest(base), imports=True, exports=True) == both_ways


@pytest.mark.parametrize("seed", range(20))
def test_merge_overwrites_only_values_that_both_sides_have_had(seed: int) -> None:
    generator = random.Random(seed)
    sides: list[Value | None] = [None, None]
    base, shared = "", set()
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
        base = digest(sides[0])
        shared.add(sides[0])
