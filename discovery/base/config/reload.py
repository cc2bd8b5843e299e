"""Decide which configuration changes apply on SIGHUP and which need a restart. No I/O.

DNS workers read their settings only at start-up, so a reload replaces them one at a time
(:mod:`discovery.supervisor.upgrade`). The node process receives the new settings in a control message. Addresses,
identity and security options cannot change while the node runs.
"""

from typing import Final

import msgspec

from discovery.base.config.schema import OPTIONS, Config, value_of, with_value

RELOADABLE: Final = frozenset({
    "networks", "dns.ttl", "dns.udp_max", "dns.max_answers", "dns.rate_limit", "dns.rate_slip", "dns.rate_exempt",
    "dns.forward", "dns.forward_clients", "dns.reverse_zones", "dns.tsig_keys", "dns.notify", "dns.update_keys",
    "dns.extra_zones", "dns.hosts_files", "dns.zone_files", "dns.only_passing", "dns.filter_aaaa", "dns.query_log",
    "dns.clients", "dns.txt_meta", "dns.service_ttl", "dns.max_stale", "log.format", "log.level",
})  # fmt: skip


class Change(msgspec.Struct, frozen=True):
    """The effective ``config`` after a reload, the keys that were applied, and those that need a restart."""

    config: Config
    applied: tuple[str, ...]
    needs_restart: tuple[str, ...]

    def with_new_records(self) -> Change:
        """Return this change, given that the content of a hosts file or zone file has changed too."""
        return Change(self.config, (*self.applied, "static DNS records"), self.needs_restart)

    def __str__(self) -> str:
        """Describe the change for the log."""
        applied = f"{', '.join(self.applied)} changed" if self.applied else "no option changed"
        return applied + (f"; restart required for {', '.join(self.needs_restart)}" if self.needs_restart else "")


def compare(before: Config, after: Config) -> Change:
    """Apply the reloadable differences between the running configuration ``before`` and the new one ``after``."""
    changed = [option.key for option in OPTIONS if value_of(before, option.key) != value_of(after, option.key)]
    config = before
    for key in RELOADABLE.intersection(changed):
        config = with_value(config, key, value_of(after, key))
    return Change(
        config,
        tuple(key for key in changed if key in RELOADABLE),
        tuple(key for key in changed if key not in RELOADABLE),
    )
