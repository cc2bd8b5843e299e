"""The order in which service addresses are given out."""

import pytest

from discovery.base import limits
from discovery.base.errors import Conflict
from discovery.base.reserved_keys import overlay_blocks, service_addresses
from discovery.base.reserved_keys.overlay_blocks import Holder, Table

RANGE = "10.210.0.0/16"
SMALL = "10.210.0.0/22"  # one block for services
NOW_S = 1_800_000_000


def allocate(table, count, known=(), released=None, history=""):
    return service_addresses.allocate(table, count, set(known), released or {}, history, NOW_S)


def test_addresses_come_from_the_end_of_the_range_and_take_their_blocks():
    table, addresses = allocate(Table(RANGE), 255)

    assert addresses[0] == "10.210.255.1"
    assert addresses[-2:] == ["10.210.255.254", "10.210.254.1"]
    assert table.service_blocks == ("10.210.254.0/24", "10.210.255.0/24")


def test_default_range_has_room_for_ten_thousand_services():
    _, addresses = allocate(Table(RANGE), 20_000)

    assert len(set(addresses)) == service_addresses.capacity(RANGE) == 16_256


def test_block_of_a_host_is_skipped():
    _, addresses = allocate(Table(RANGE, {"10.210.255.0/24": Holder("h1", "r")}), 1)

    assert addresses == ["10.210.254.1"]


def test_no_host_gets_a_block_with_service_addresses():
    table, _ = allocate(Table(SMALL, cursor=3, history="h"), 1)

    _, block = overlay_blocks.claim(table, Holder("h1", "r"), SMALL, "", "h", NOW_S)
    assert block == "10.210.0.0/24"
    with pytest.raises(Conflict, match="now has service addresses"):
        overlay_blocks.claim(table, Holder("h1", "r"), SMALL, "10.210.3.0/24", "h", NOW_S)


def test_released_addresses_are_used_last_and_the_oldest_first():
    table, known = allocate(Table(SMALL), 253)
    aged_s = NOW_S - limits.OVERLAY_QUARANTINE_S
    released = {known[0]: aged_s, known[1]: aged_s - 1, known[2]: aged_s + 1}

    _, addresses = allocate(table, 4, known, released)

    assert addresses == ["10.210.3.254", known[1], known[0]]


def test_full_range_gives_no_address():
    table, known = allocate(Table(SMALL), 254)

    assert allocate(table, 1, known) == (table, [])


def test_restored_cluster_skips_the_addresses_that_its_backup_does_not_know():
    backup, known = allocate(Table(RANGE), 10)
    _, forgotten = allocate(backup, 3000, known)

    restored, first = allocate(backup, 1, known, history="restored")
    _, second = allocate(restored, 1, known + first, history="restored")

    assert not {*first, *second} & {*known, *forgotten}
    assert restored.service_cursor < 16_256 // 2
