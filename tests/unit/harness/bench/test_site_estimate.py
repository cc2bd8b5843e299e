"""The calculation of how much many sites can mirror."""

from discovery.base import limits
from harness.bench.site_estimate import OTHERS, OWN, Costs, Usage, mirrored_per_site

USAGE = Usage(1, 1, 1, 1, 1)


def fitting(catalog_bytes: int) -> dict[str, int]:
    return mirrored_per_site(Costs(USAGE, 1, USAGE, USAGE, USAGE, OWN, catalog_bytes, 5))


def test_each_token_gets_half_of_what_the_others_leave() -> None:
    each = fitting(100)["Quota, with one token for each sync"]
    assert each == (limits.INSTANCES_MAX - OWN - (OTHERS - 1) * each) // 2
    assert fitting(100)["Quota, with one token for all syncs"] == (limits.INSTANCES_MAX - OWN) // 2 // OTHERS


def test_large_instances_reach_the_byte_limit_first() -> None:
    each = fitting(1024)["Quota, with one token for each sync"]
    assert each == (limits.CATALOG_BYTES_MAX // 1024 - OWN) // (OTHERS + 1)
