"""Each feature level replays its stored logs to the stored results. See ``tests/data/levels/README.md``."""

from pathlib import Path
from typing import get_args

import pytest

from discovery.base import command, feature_levels, limits
from discovery.cluster.store import Store
from harness.checkers import level_log
from harness.scale import scaled

pytestmark = pytest.mark.parametrize("level", range(feature_levels.BASE, feature_levels.LEVEL + 1))


def logs_of(level):
    return level_log.read(Path(__file__).parents[3] / f"data/levels/{level}.msgpack.xz")


@pytest.mark.parametrize("restarts", [False, True], ids=["continuous", "restarts"])
@pytest.mark.parametrize("number", [0, 1], ids=["default-limits", "small-limits"])
def test_frozen_log_replays_to_the_stored_digest(level, number, restarts, monkeypatch):
    log = logs_of(level)[number]
    for name, value in log.limits.items():
        monkeypatch.setattr(limits, name, value)
    store = Store()
    restart_interval = 50 if level >= feature_levels.LEVEL - 1 else scaled(400, 50)
    for entry in log.entries:
        outcome = store.apply(entry.command, entry.meta)
        assert level_log.fingerprint(outcome) == entry.outcome, (
            f"apply changed at {entry.meta}; see tests/data/levels/README.md: {command.decode(entry.command)}"
        )
        if restarts and entry.meta.index % restart_interval == 0:
            store = Store.load(store.snapshot().chunks())
    assert store.digest() == log.digest


def test_frozen_log_applies_every_command_of_its_level(level):
    store = Store()
    applied = {
        type(command.decode(entry.command).command)
        for entry in logs_of(level)[0].entries
        if not isinstance(store.apply(entry.command, entry.meta).result, command.Failure)
    }
    assert applied == {
        kind for kind in get_args(command.Command) if command.SINCE.get(kind, feature_levels.BASE) <= level
    }
