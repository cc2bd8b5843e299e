"""The limit on a service's A and AAAA records (``max_addresses``), which needs feature level 14."""

from __future__ import annotations

from discovery import command as c
from discovery.feature_levels import MAX_ADDRESSES
from discovery.model import Service


def limit(count):
    return c.SetService(Service("default", "web").with_max_addresses(count), clears_max_addresses=not count)


def test_limit_is_refused_below_its_level_but_its_removal_is_not(new_log):
    log = new_log(level=MAX_ADDRESSES - 1)
    assert log(limit(1)).code == "invalid_input"
    assert isinstance(log(limit(0)), c.Written)


def test_backup_restores_only_at_its_level(log, new_log):
    log(limit(2))
    snapshot = log.store.snapshot()
    assert snapshot.level() == MAX_ADDRESSES
    stage = c.Stage(1, 0, b"".join(snapshot.content()))
    assert "needs feature level 14" in new_log(level=MAX_ADDRESSES - 1)(stage).detail

    target = new_log()
    target(stage)
    target(c.Switch(1, 1, "h2", log.store.revision, 0))
    assert target.store.service("default", "web").spec.max_addresses == 2
