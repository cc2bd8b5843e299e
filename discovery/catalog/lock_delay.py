"""Lock delays: after a session ends, the keys that it held cannot be locked for a while.

A delay is a key whose value is its duration in milliseconds. Waiting for the key to expire would be too coarse, because
a lease lasts at least a second. The lease is never renewed, so its remaining time on the leader gives the delay's age.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from discovery import limits
from discovery.catalog.plan import Plan
from discovery.keys import names
from discovery.keys.records import LOCK_DELAY_MS_MAX
from discovery.lease.ids import new_lease_id
from discovery.model import KeyRecord

Remaining = Callable[[Sequence[int]], Awaitable[dict[int, int | None]]]
"""Returns the milliseconds left on each lease, or ``None`` if unknown."""


def start(plan: Plan, key: str, delay_ms: int) -> None:
    """Add a lock delay for a stored key to the plan."""
    plan.use_reserve = True  # allowed in a full store, because a lock cannot be released without its delay
    lease = new_lease_id()
    plan.grant(lease, max(limits.LEASE_TTL_MS_MIN, delay_ms))
    plan.put(names.delay_key(key), b"%d" % delay_ms, lease)


async def expired_leases(delays: Sequence[KeyRecord], get_remaining_ms: Remaining) -> set[int]:
    """Return the leases of the delays that are known to be over."""
    if not delays:
        return set()
    left_ms = await get_remaining_ms([delay.lease for delay in delays])
    return {delay.lease for delay in delays if _is_over(delay, left_ms[delay.lease])}


def _is_over(delay: KeyRecord, left_ms: int | None) -> bool:
    try:
        delay_ms = int(delay.value)
    except ValueError:  # 0.1.0 stores no length: wait for the whole lease
        delay_ms = LOCK_DELAY_MS_MAX
    return left_ms is not None and left_ms <= max(0, limits.LEASE_TTL_MS_MIN - delay_ms)
