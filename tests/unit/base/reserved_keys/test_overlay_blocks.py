"""The allocation of the overlay's blocks to hosts."""

import random

import pytest

from discovery.base.errors import Conflict
from discovery.base.limits import OVERLAY_QUARANTINE_S
from discovery.base.reserved_keys.overlay_blocks import DEFAULT_RANGE, Holder, Table, claim, is_range, vacate


class Cluster:
    def __init__(self, cidr=DEFAULT_RANGE):
        self.table, self.range, self.history, self.now_s = Table(), cidr, "first", 1_000_000

    def claim(self, name, saved="", record="r"):
        self.table, block = claim(self.table, Holder(name, record), self.range, saved, self.history, self.now_s)
        return block

    def add(self, prefix, count):
        return {f"{prefix}{number}": self.claim(f"{prefix}{number}") for number in range(count)}


def test_default_range_serves_256_hosts():
    cluster = Cluster()
    assert len(set(cluster.add("host", 256).values()) - {""}) == 256
    assert cluster.claim("extra") == ""


def test_repeated_claim_gets_the_same_block_and_a_replaced_host_another():
    cluster = Cluster()
    block = cluster.claim("a")
    assert cluster.claim("a") == block
    assert cluster.claim("a", record="new") != block
    assert cluster.table.holders[block].vacated_s


def test_vacated_block_is_given_out_after_the_quarantine_and_refused_to_its_former_holder():
    cluster = Cluster("10.210.0.0/23")
    block = cluster.add("host", 2)["host0"]
    cluster.table = vacate(cluster.table, [block], cluster.now_s)
    assert cluster.claim("new") == ""

    cluster.now_s += OVERLAY_QUARANTINE_S

    assert cluster.claim("new") == block
    with pytest.raises(Conflict, match="belongs to new"):
        cluster.claim("host0", block)


@pytest.mark.parametrize("seed", range(8))
def test_new_hosts_avoid_the_blocks_of_hosts_that_the_backup_does_not_know(seed):
    rng, cluster = random.Random(seed), Cluster()
    cluster.add("old", rng.randrange(1, 50))
    backup = cluster.table
    unknown = cluster.add("unknown", rng.randrange(1, 100))
    cluster.table, cluster.history = backup, f"restored-{seed}"

    new = cluster.add("new", rng.randrange(1, 50))

    assert set(new.values()).isdisjoint(unknown.values())
    assert {name: cluster.claim(name, block) for name, block in unknown.items()} == unknown


@pytest.mark.parametrize("text", ["", "10.210.0.1/16", "10.0.0.0/8", "10.1.1.0/24", "8.8.0.0/16", "fd00::/16", "x"])
def test_invalid_range(text):
    assert not is_range(text)
