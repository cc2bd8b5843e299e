"""What a changed configuration changes while the node runs (SIGHUP), and what waits for a restart. Pure.

What DNS workers are told holds with their next start, so they are replaced one by one (:mod:`discovery.supervisor.upgrade`); the
node process is told. Addresses, identity and what protects the node are fixed for the life of its processes.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.config.schema import OPTIONS, Config, value_of, with_value

RELOADABLE: Final = frozenset({
    "networks", "dns.ttl", "dns.udp_max", "dns.max_answers", "dns.rate_limit", "dns.rate_slip", "dns.rate_exempt",
    "dns.forward", "dns.forward_clients", "dns.reverse_zones", "dns.tsig_keys", "dns.notify", "dns.update_keys",
    "log.format", "log.level",
})  # fmt: skip


class Change(msgspec.Struct, frozen=True):
    """``config`` holds from now on; ``done``: the keys that changed, ``waiting``: those that wait for a restart."""

    config: Config
    applied: tuple[str, ...]
    needs_restart: tuple[str, ...]

    def __str__(self) -> str:
        """A sentence for the log."""
        done = f"{', '.join(self.applied)} changed" if self.applied else "no option changed"
        verb = "waits" if len(self.needs_restart) == 1 else "wait"
        return done + (f"; {', '.join(self.needs_restart)} {verb} for a restart" if self.needs_restart else "")


def compare(before: Config, after: Config) -> Change:
    """What changes from ``before``, which holds, to ``after``, which is read."""
    changed = [option.key for option in OPTIONS if value_of(before, option.key) != value_of(after, option.key)]
    config = before
    for key in RELOADABLE.intersection(changed):
        config = with_value(config, key, value_of(after, key))
    return Change(
        config,
        tuple(key for key in changed if key in RELOADABLE),
        tuple(key for key in changed if key not in RELOADABLE),
    )
