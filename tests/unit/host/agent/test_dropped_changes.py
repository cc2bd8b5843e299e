"""The advice about changes that a host has given up delivering."""

import pytest

from discovery.host.agent.dropped_changes import DroppedChanges
from discovery.host.agent.entries import Name


@pytest.mark.parametrize(("count", "others"), [(3, "and 2 more"), (150, "and at least 99 more")])
def test_advice_does_not_understate_the_number_of_changes(count: int, others: str) -> None:
    dropped = DroppedChanges(lambda name: None)
    for number in range(count):
        dropped.add(Name("service", f"web-{number}"), "a quota is exhausted", 0)

    [condition] = dropped.conditions(0)

    assert others in condition.what
