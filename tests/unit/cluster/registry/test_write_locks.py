"""The queues of conflicting writes: order, independence, timeouts and cancellation."""

import asyncio

import pytest

from discovery.base import errors, limits
from discovery.cluster.registry.write_locks import WriteLocks


@pytest.fixture
def locks():
    """Return a function that creates the locks of one write. Each character of its argument names a key."""
    owner = object()
    return lambda keys: WriteLocks(owner, "key", [(key,) for key in keys])


async def hold(locks, log=None, name=None):
    async with locks:
        await asyncio.sleep(0)
        if log is not None:
            log.append(name)


async def test_lock_is_granted_in_order_of_arrival(locks):
    log = []
    await asyncio.gather(*(hold(locks("a"), log, number) for number in range(5)))
    assert (log, locks("a").are_free) == ([0, 1, 2, 3, 4], True)


async def test_overlapping_writes_do_not_deadlock(locks):
    await asyncio.gather(*(hold(locks(keys)) for keys in ("b", "ab", "ba", "cab", "aa")))
    assert locks("abc").are_free


async def test_other_names_and_owners_are_independent(locks):
    async with locks("a"):
        assert not locks("ab").are_free
        assert locks("b").are_free
        assert WriteLocks(object(), "key", [("a",)]).are_free


async def test_timeout_releases_the_locks_acquired_so_far(locks, monkeypatch):
    monkeypatch.setattr(limits, "WRITE_TIMEOUT_S", 0)
    async with locks("b"):
        with pytest.raises(errors.Unavailable, match="concurrent writes to the same key"):
            await hold(locks("ab"))
        assert locks("a").are_free
    assert locks("b").are_free


@pytest.mark.parametrize("granted", [False, True])
async def test_cancelled_write_passes_its_turn_on(locks, granted):
    async with locks("a"):
        cancelled, last = (asyncio.create_task(hold(locks("a"))) for _ in range(2))
        await asyncio.sleep(0)
        if not granted:
            cancelled.cancel()
    cancelled.cancel()
    await last
    assert locks("a").are_free
