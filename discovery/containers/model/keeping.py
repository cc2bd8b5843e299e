"""Decide which leases the daemon renews while its container process is silent. No I/O.

The kernel still tells the daemon which containers live, but nobody sees their health. So a replica stays only long
enough for a restart of the process, and the last instances of a service stay for as long as they live.
"""

from collections.abc import Iterable
from typing import Final

from discovery.base.model import Instance
from discovery.base.traffic import marks

REPLICAS_S: Final = 30.0  # with the TTL on top, this outlasts the watchdog and the next start
EXPIRY_MARGIN_S: Final = 5.0


def is_kept(own: Instance, service: Iterable[Instance], silent_s: float, ttl_s: float) -> bool:
    """Return whether to renew an instance, given all instances of its service."""
    host = marks.host_of(own)
    other_hosts = {marks.host_of(each) for each in service if _can_replace(each, own)} - {host}
    if not other_hosts:
        return True
    # The other hosts may be in the same state. If all gave way at once, the service would have no instance.
    gives_way_last = host > max(other_hosts)
    delay_s = ttl_s + EXPIRY_MARGIN_S if gives_way_last else 0.0
    return silent_s < REPLICAS_S + delay_s


def _can_replace(other: Instance, own: Instance) -> bool:
    return other.status == "ready" and not other.marks and other.priority <= own.priority
