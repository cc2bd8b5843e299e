"""What SIGHUP changes, and what waits for a restart."""

from __future__ import annotations

from typing import Any

import pytest

from discovery.config import loader
from discovery.config.reload import RELOADABLE, compare
from discovery.config.schema import BY_KEY

BEFORE = loader.load(None, {}, {"id": "n1"})


def after(**flags: Any) -> loader.Config:
    return loader.load(None, {}, {"id": "n1", **flags})


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ({}, "no option changed"),
        ({"dns_ttl": 3, "log_level": "debug"}, "dns.ttl, log.level changed"),
        ({"network": ("blue=10.0.0.0/8",)}, "networks changed"),
        ({"http": ("127.0.0.1:1",)}, "no option changed; http.listen waits for a restart"),
        ({"dns_ttl": 3, "zone": "a", "raft": "127.0.0.1:1"}, "dns.ttl changed; zone, raft.listen wait for a restart"),
    ],
)
def test_it_says_what_changed_and_what_waits(flags: dict[str, Any], said: str) -> None:
    assert str(compare(BEFORE, after(**flags))) == said


def test_what_waits_stays_as_it_was_and_is_named_again_the_next_time() -> None:
    wanted = after(dns_ttl=3, zone="another")
    change = compare(BEFORE, wanted)
    assert (change.config.dns.ttl, change.config.zone) == (3, BEFORE.zone)
    assert str(compare(change.config, wanted)) == "no option changed; zone waits for a restart"


def test_every_key_that_changes_while_running_is_one() -> None:
    assert set(BY_KEY) >= RELOADABLE
