"""Which options a reload applies, and which need a restart."""

from typing import Any

import pytest

from discovery.base.config import loader
from discovery.base.config.reload import RELOADABLE, compare
from discovery.base.config.schema import BY_KEY

BEFORE = loader.load(None, {}, {"id": "n1"})


def after(**flags: Any) -> loader.Config:
    return loader.load(None, {}, {"id": "n1", **flags})


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({}, "no option changed"),
        ({"dns_ttl": 3, "log_level": "debug"}, "dns.ttl, log.level changed"),
        ({"network": ("blue=10.0.0.0/8",)}, "networks changed"),
        ({"http": ("127.0.0.1:1",)}, "no option changed; restart required for http.listen"),
        ({"dns_ttl": 3, "zone": "a", "raft": "127.0.0.1:1"}, "dns.ttl changed; restart required for zone, raft.listen"),
    ],
)
def test_change_lists_applied_keys_and_those_needing_a_restart(flags: dict[str, Any], message: str) -> None:
    assert str(compare(BEFORE, after(**flags))) == message


def test_non_reloadable_option_is_unchanged_and_reported_again() -> None:
    new_config = after(dns_ttl=3, zone="another")
    change = compare(BEFORE, new_config)
    assert (change.config.dns.ttl, change.config.zone) == (3, BEFORE.zone)
    assert str(compare(change.config, new_config)) == "no option changed; restart required for zone"


def test_reloadable_keys_exist() -> None:
    assert set(BY_KEY) >= RELOADABLE
