"""What a changed configuration changes while the node runs (SIGHUP), and what waits for a restart. Pure.

What DNS workers are told holds with their next start, so they are replaced one by one (:mod:`discovery.supervisor.upgrade`); the
node process is told. Addresses, identity and what protects the node are fixed for the life of its processes.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.config.schema import OPTIONS, Config, replaced, value_of

LIVE: Final = frozenset({
    "networks", "dns.ttl", "dns.udp_max", "dns.max_answers", "dns.rate_limit", "dns.rate_slip", "dns.rate_exempt",
    "dns.forward", "dns.forward_clients", "dns.reverse_zones", "dns.tsig_keys", "dns.notify", "dns.update_keys",
    "log.format", "log.level",
})  # fmt: skip


class Change(msgspec.Struct, frozen=True):
    """``config`` holds from now on; ``done``: the keys that changed, ``waiting``: those that wait for a restart."""

    config: Config
    done: tuple[str, ...]
    waiting: tuple[str, ...]

    def __str__(self) -> str:
        """A sentence for the log."""
        done = f"{', '.join(self.done)} changed" if self.done else "no option changed"
        verb = "waits" if len(self.waiting) == 1 else "wait"
        return done + (f"; {', '.join(self.waiting)} {verb} for a restart" if self.waiting else "")


def compare(before: Config, after: Config) -> Change:
    """What changes from ``before``, which holds, to ``after``, which is read."""
    changed = [option.key for option in OPTIONS if value_of(before, option.key) != value_of(after, option.key)]
    config = before
    for key in LIVE.intersection(changed):
        config = replaced(config, key, value_of(after, key))
    return Change(
        config, tuple(key for key in changed if key in LIVE), tuple(key for key in changed if key not in LIVE)
    )
