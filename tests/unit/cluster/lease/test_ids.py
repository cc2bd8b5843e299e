"""The IDs of new leases."""

from discovery.cluster.lease.ids import new_lease_id


def test_ids_are_distinct_and_use_63_bits():
    ids = {new_lease_id() for _ in range(1_000)}
    assert len(ids) == 1_000
    assert min(ids) > 0
    assert max(ids).bit_length() == 63
