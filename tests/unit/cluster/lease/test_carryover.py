"""Remaining TTLs pass from one leader's lease clocks to the next."""

import random

import msgspec
import pytest

from discovery.base.errors import InvalidInput, NotApplied
from discovery.base.model import Lease
from discovery.cluster.lease import carryover
from discovery.cluster.lease.lessor import BUCKETS_PER_S, CARRYOVER_GRACE_S, Lessor
from harness.commands import leased


@pytest.mark.parametrize("seed", range(10))
def test_carried_leases_are_due_neither_early_nor_late(seed):
    source = random.Random(seed)
    leases = {id: Lease(id, source.randint(1000, 5000)) for id in range(1, 200)}
    old, new = Lessor(), Lessor()
    old.promote(100.0, leases)
    new.promote(7.0, leases)
    deadlines = {}
    for id, lease in leases.items():
        renewed, ttl_s = source.uniform(100.0, 103.5), lease.ttl_ms / 1000
        old.renew(id, renewed)
        deadlines[id] = max(7.0 + min(ttl_s, renewed + ttl_s - 103.0), 7.1 + CARRYOVER_GRACE_S)
    for id in source.sample(sorted(leases), 60):  # at the instant of the promotion, as after a stall
        if id % 3 == 0:
            new.renew(id, 7.0)
        elif id % 3 == 1:
            new.renew_all([id], 7.0)
        else:
            new.start(id, 2, leases[id].ttl_ms, 7.0)
        deadlines[id] = 7.0 + leases[id].ttl_ms / 1000
    new.forget(1)
    del deadlines[1]
    new.shorten(old.export(103.0), 7.1)
    for step in range(710, 1300):
        for due in new.due(step / 100):
            assert 0 <= step / 100 - deadlines.pop(due.id) <= 3 / BUCKETS_PER_S
    assert not deadlines


@pytest.mark.parametrize(
    ("change", "error"),
    [({"term": 99}, NotApplied), ({"history": "other"}, NotApplied), ({"leases": [[7, 1], [8, -1]]}, InvalidInput)],
)
async def test_invalid_batch_changes_nothing(member, change, error):
    registry = member.registry
    await registry.write(leased("a", 50_000, new_lease=7))
    registry.lead.lessor.promote(registry.lead.now(), registry.store.lease_terms())
    batch = {"term": registry.lead.term - 1, "history": registry.store.history, "leases": [[7, 10_000]]}
    with pytest.raises(error):
        await member.raft.request(member.name, carryover.KIND, msgspec.msgpack.encode(batch | change), 5)
    assert (await registry.remaining([7]))[7] > 10_000
    await member.raft.request(member.name, carryover.KIND, msgspec.msgpack.encode(batch), 5)
    assert (await registry.remaining([7]))[7] <= 10_000
