"""Properties of the endpoint selection, for random services whose instances share addresses and ports."""

import random

import pytest

from discovery.base.model import STATUSES, Instance, InstanceRecord, Port
from discovery.base.traffic.socket_owners import FAMILIES, Owners, dual_stack_groups, preferred

ADDRESSES = [*(f"10.0.0.{number}" for number in range(1, 5)), *(f"fd00::{number}" for number in range(1, 5))]
seeds = pytest.mark.parametrize("seed", range(40))


def instances(rng: random.Random) -> list[Instance]:
    return [
        Instance(
            "default", "web", f"i{number}", tuple(rng.sample(ADDRESSES, rng.randint(1, 3))),
            (Port("http", rng.choice((80, 81))),), f"i{number}", weight=rng.randint(0, 3), priority=rng.randint(0, 2),
            status=rng.choice(STATUSES),
        )
        for number in range(rng.randint(1, 12))
    ]  # fmt: skip


@seeds
def test_each_address_and_port_has_the_best_owner_in_any_order(seed: int) -> None:
    rng = random.Random(seed)
    records = [InstanceRecord(spec, 0, rng.randint(1, 3), 0, 1) for spec in instances(rng)]
    expected: dict[tuple[str, int], str] = {}
    for record in sorted(records, key=lambda item: (item.spec.priority, -item.create_revision, item.spec.id)):
        for address in record.spec.addresses:
            expected.setdefault((address, record.spec.ports[0].port), record.spec.id)
    for _ in range(5):
        rng.shuffle(records)
        owners = Owners(lambda record: (record.spec.priority,))
        claims = [(record, record.spec.addresses, record.spec.ports[0].port) for record in records]
        for claim in claims:
            owners.claim(*claim)
        owned = [((address, claim[2]), claim[0].spec.id) for claim in claims for address in owners.owned(*claim)]
        assert sorted(owned) == sorted(expected.items())


@seeds
def test_grouping_and_family_choice_lose_no_server(seed: int) -> None:
    rng = random.Random(seed)
    addresses = rng.sample(ADDRESSES, rng.randint(1, 5))
    for ipv6_first in (False, True):
        groups = dual_stack_groups(addresses, ipv6_first)
        assert sorted(address for group in groups for address in group) == sorted(addresses)
        assert [group[0] for group in groups] == preferred(addresses, "ipv6" if ipv6_first else "ipv4")
        assert all((":" in address) != (":" in group[0]) for group in groups for address in group[1:])
    for family in FAMILIES:
        wanted = [address for address in addresses if family in ("all", "ipv6" if ":" in address else "ipv4")]
        assert preferred(addresses, family) == (wanted or addresses)
