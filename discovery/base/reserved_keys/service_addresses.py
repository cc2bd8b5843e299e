"""Which service has which service address. No I/O.

The addresses come from the last quarter of the overlay's range, whose blocks are taken from the hosts one by one. They
are given out in order. A caller may keep an address for as long as it runs, so a released one is used again only when
no other is left. Each address that was ever given out has one key: that of its service, or that of its release.
"""

import contextlib
import zlib
from collections.abc import Callable, Container, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network
from itertools import chain, islice
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import KeyRecord, is_name
from discovery.base.reserved_keys import overlay_blocks
from discovery.base.reserved_keys.overlay_blocks import Table
from discovery.base.syntax import inputs
from discovery.base.traffic.reach import block_of

PREFIX: Final = "consul/address/"
_RELEASED: Final = f"{PREFIX}-/"  # no namespace has this name
_PER_BLOCK: Final = 254
_POOL_SHARE: Final = 4


class AddressRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service address.

    Args:
        revision: that of the state in which it was allocated. Later allocations have higher ones.
        obstacle: why DNS does not answer with it (:data:`discovery.base.traffic.balancing.Reason`), or empty. Hosts go
            on balancing it for the callers that have it.
        unused_s: the Unix time since which its service has not needed it, or at which it was released. 0 while in use.
    """

    address: str
    revision: int = 0
    obstacle: str = ""
    unused_s: int = 0


_decode: Final = msgspec.json.Decoder(AddressRecord).decode


def key(namespace: str, service: str) -> str:
    """Return the key of a service's address."""
    return f"{PREFIX}{namespace}/{service}"


def released_key(address: str) -> str:
    """Return the key of an address that no service has any longer."""
    return _RELEASED + address


def service_of(key: str) -> tuple[str, str] | None:
    """Return the namespace and the name of the service whose address a key holds, or ``None`` for any other key."""
    if not key.startswith(PREFIX):
        return None
    namespace, _, service = key.removeprefix(PREFIX).partition("/")
    return (namespace, service) if is_name(namespace) and is_name(service) else None


def read(value: bytes) -> AddressRecord | None:
    """Decode a record, or return ``None`` if it is invalid."""
    with contextlib.suppress(msgspec.MsgspecError, ValueError, RecursionError):
        record = _decode(value)
        if inputs.IPV4.fullmatch(record.address):
            return record
    return None


def find(lookup: Callable[[str], KeyRecord | None], namespace: str, service: str) -> AddressRecord | None:
    """Return the address of a service, given the function that looks up the keys of a state."""
    stored = lookup(key(namespace, service))
    return None if stored is None else read(stored.value)


def capacity(cidr: str) -> int:
    """Return the number of service addresses that a range has, unless hosts hold some of their blocks."""
    blocks = 1 << (overlay_blocks.BLOCK_PREFIX - IPv4Network(cidr).prefixlen)
    return max(1, blocks // _POOL_SHARE) * _PER_BLOCK


def usable_blocks(table: Table, now_s: int) -> set[str]:
    """Return the blocks in which service addresses may lie."""
    if not table.range:
        return set()
    pool = overlay_blocks.blocks_of(table.range)[-capacity(table.range) // _PER_BLOCK :]
    return {block for block in pool if overlay_blocks.is_vacant(table.holders.get(block), now_s)}


def allocate(
    table: Table, count: int, known: Container[str], released: Mapping[str, int], restored_history: str, now_s: int
) -> tuple[Table, list[str]]:
    """Return up to ``count`` free addresses, and the table in which their blocks are taken.

    Args:
        known: the addresses that have a key, including those in ``released``.
        released: the Unix time at which each released address was released.
        restored_history: the history of the store if it began with a restore, and otherwise empty.
    """
    size = capacity(table.range)
    cursor = table.service_cursor
    if restored_history != table.service_history:
        # Callers may have the addresses that were given out after the backup. They follow its cursor.
        remaining = size - cursor
        spread = zlib.crc32(restored_history.encode()) % max(1, remaining // 8)  # one backup may be restored twice
        cursor += remaining // 4 + spread

    blocks = usable_blocks(table, now_s)
    in_order = _addresses(table.range, chain(range(cursor, size), range(cursor)))
    never_used = ((at, address) for at, address in in_order if address not in known and block_of(address) in blocks)
    addresses = []
    for position, address in islice(never_used, count):
        addresses.append(address)
        cursor = position + 1

    # Every host must have forgotten the former service of an address.
    aged = [address for address, since_s in released.items() if since_s <= now_s - limits.OVERLAY_QUARANTINE_S]
    reusable = sorted((address for address in aged if block_of(address) in blocks), key=released.__getitem__)
    addresses += reusable[: count - len(addresses)]
    if not addresses:
        return table, []
    table = replace(table, service_cursor=cursor, service_history=restored_history)
    return with_blocks(table, set(map(block_of, addresses))), addresses


def with_blocks(table: Table, blocks: set[str]) -> Table:
    """Return the table in which no host can claim these blocks."""
    return replace(table, service_blocks=tuple(sorted(blocks.union(table.service_blocks))))


def _addresses(cidr: str, positions: Iterator[int]) -> Iterator[tuple[int, str]]:
    """Yield each position with its address. Blocks count down from the end of the range, away from those of hosts."""
    last_block = int(IPv4Network(cidr).broadcast_address) - 255
    for position in positions:
        block, offset = divmod(position, _PER_BLOCK)
        yield position, str(IPv4Address(last_block - 256 * block + 1 + offset))
