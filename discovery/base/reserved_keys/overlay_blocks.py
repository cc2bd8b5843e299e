"""Which host holds which block of the overlay's range. No I/O.

One key has the whole table, so a guarded write cannot give a block to two hosts. Blocks are given out in rotation.
The hosts that a backup does not know therefore hold the free blocks that follow its cursor, and the first claim after
a restore skips those.
"""

import zlib
from collections.abc import Collection, Sequence
from ipaddress import IPv4Network
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.errors import Conflict
from discovery.base.reserved_keys import core_keys
from discovery.base.traffic.projects import GroupAddress, Opening

KEY: Final = "consul/overlay"
DEFAULT_RANGE: Final = "10.210.0.0/16"
BLOCK_PREFIX: Final = 24
RANGE_PREFIXES: Final = range(14, BLOCK_PREFIX)
RANGE_RULE: Final = f"must be a private IPv4 network from /14 to /23, such as {DEFAULT_RANGE}"
CHANGE_RANGE: Final = (
    "choose another range with `discovery overlay add CIDR`, after `discovery overlay remove` on any host that has it"
)
OVERLAP_REMEDY: Final = f"give that network another subnet, or {CHANGE_RANGE}"
_PRIVATE: Final = tuple(map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")))


class Holder(msgspec.Struct, frozen=True, array_like=True):
    """The host that holds a block, or held it last.

    Args:
        record: the ID of the host's record. It tells apart two hosts that have had one name.
        vacated_s: the Unix time at which the host was found to have left; 0 while it holds the block.
    """

    name: str
    record: str
    vacated_s: int = 0


class Table(msgspec.Struct, frozen=True):
    """The value of :data:`KEY`.

    Args:
        holders: by block, such as ``10.210.3.0/24``.
        cursor: the position in the range at which the search for a free block starts.
        history: the history of the store in which the cursor last moved. A restore starts a new one.
        service_blocks: those that no host can claim, because they have service addresses (:mod:`.service_addresses`).
        service_cursor: the position at which the search for a free service address starts.
        service_history: the restored history in which that cursor last moved, or empty.
    """

    range: str = ""
    holders: dict[str, Holder] = {}
    cursor: int = 0
    history: str = ""
    service_blocks: tuple[str, ...] = ()
    service_cursor: int = 0
    service_history: str = ""


class OverlayHost(msgspec.Struct, frozen=True):
    """A member with the overlay. Its end of the tunnel is at ``address``. The rest is from its ``HostNetwork``."""

    name: str
    address: str
    block: str
    alive: bool = True
    has_private_projects: bool = False
    environment: str = ""
    group_addresses: tuple[GroupAddress, ...] = ()


class Overlap(msgspec.Struct, frozen=True):
    """The subnet of a member's container bridge that overlaps a range."""

    host: str
    subnet: str


class OverlayHosts(msgspec.Struct, frozen=True):
    """The members with the overlay at one revision. ``range`` is empty if there are none."""

    range: str = ""
    hosts: tuple[OverlayHost, ...] = ()
    history: str = ""
    revision: int = 0
    overlaps: tuple[Overlap, ...] = ()
    openings: tuple[Opening, ...] = ()


def read(value: bytes) -> Table:
    """Decode the table. An invalid value gives an empty one, in which the hosts claim their blocks again."""
    return core_keys.decode(value, Table) or Table()


def is_private(text: str) -> bool:
    """Return whether a text is an IPv4 address or network of RFC 1918 or RFC 6598."""
    try:
        return any(map(IPv4Network(text).subnet_of, _PRIVATE))
    except ValueError:
        return False


def is_range(text: str) -> bool:
    """Return whether a text obeys :data:`RANGE_RULE`."""
    if not is_private(text):
        return False
    network = IPv4Network(text)
    return str(network) == text and network.prefixlen in RANGE_PREFIXES


def blocks_of(cidr: str) -> list[str]:
    """Return the blocks of a range, in order."""
    return [str(block) for block in IPv4Network(cidr).subnets(new_prefix=BLOCK_PREFIX)]


def describe_overlaps(cidr: str, overlaps: Sequence[Overlap]) -> str:
    """Return a clause that names the first of some overlaps, and counts the others."""
    first, *others = overlaps
    text = f"the range {cidr} overlaps the container network {first.subnet} of {first.host}"
    return f"{text}, and {len(others)} more" if others else text


def vacate(table: Table, blocks: Collection[str], now_s: int) -> Table:
    """Return the table in which the holders of some blocks have left."""
    holders = dict(table.holders)
    for block in blocks:
        if not holders[block].vacated_s:
            holders[block] = replace(holders[block], vacated_s=now_s)
    return replace(table, holders=holders)


def claim(table: Table, host: Holder, cidr: str, saved: str, history: str, now_s: int) -> tuple[Table, str]:
    """Return the table in which a host holds a block, and that block. The block is empty if the range is full.

    Args:
        saved: the block that the host already uses, or empty.

    Raises:
        Conflict: the other hosts use another range, or one of them holds ``saved``.
    """
    others = {block: each for block, each in table.holders.items() if each.name != host.name and not each.vacated_s}
    if table.range != cidr:
        if others:
            raise Conflict(f"the other hosts use the range {table.range}, not {cidr}")
        # Where a host already has a block, the table was lost, and more such hosts may follow.
        table = Table(cidr, history="" if saved else history)
    if saved in others:
        raise Conflict(f"its block {saved} now belongs to {others[saved].name}")
    if saved in table.service_blocks:
        raise Conflict(f"its block {saved} now has service addresses")

    held = (block for block, holder in table.holders.items() if holder == host)
    block = saved or next(held, "")
    if not block:
        block = _free_block(table, history, now_s)
        if not block:
            return table, ""
        table = replace(table, cursor=blocks_of(cidr).index(block) + 1, history=history)
    table = vacate(table, table.holders.keys() - others.keys(), now_s)  # a host holds only one block
    return replace(table, holders=table.holders | {block: host}), block


def _free_block(table: Table, history: str, now_s: int) -> str:
    blocks = blocks_of(table.range)
    rotation = blocks[table.cursor :] + blocks[: table.cursor]
    for_hosts = (block for block in rotation if block not in table.service_blocks)
    free = [block for block in for_hosts if is_vacant(table.holders.get(block), now_s)]
    if not free:
        return ""
    if table.history == history:
        return free[0]
    # After a restore, hosts that the backup does not know may hold the first free blocks.
    spread = zlib.crc32(history.encode()) % max(1, len(free) // 4)  # one backup may be restored twice
    return free[len(free) // 2 + spread]


def is_vacant(holder: Holder | None, now_s: int) -> bool:
    """Return whether no host holds a block, or has held it lately."""
    return holder is None or 0 < holder.vacated_s <= now_s - limits.OVERLAY_QUARANTINE_S
