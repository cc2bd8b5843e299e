"""Read the sets in which the kernel counts the first packets of calls, and those that were refused."""

import socket
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.containers.network.kernel import fence_table, nftables
from discovery.containers.network.kernel.rules import CALLS_MAX, CALLS_TABLE, TABLE
from discovery.containers.network.model.calls import Call

_PROTOCOLS: Final[dict[int, str]] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}


class Readings(msgspec.Struct, frozen=True):
    """The counts of the sets, by the hexadecimal keys of their elements.

    Args:
        was_full: the kernel could not count the calls of further kinds.
        fenced: the calls to bridge addresses that the fence has refused.
    """

    calls: dict[str, int] = {}
    refusals: dict[str, int] = {}
    was_full: bool = False
    fenced: dict[str, int] = {}

    @property
    def is_crowded(self) -> bool:
        """Whether to empty the sets. Their elements outlast the containers."""
        return max(len(self.calls), len(self.refusals)) > CALLS_MAX // 2


def read(before: Readings) -> Readings:
    """Return the current counts. Raises OSError.

    A dump misses elements while the kernel resizes their set. Those keep their last counts, or the next reading would
    add them again. Only a flush removes an element.
    """
    refusals = nftables.element_counts(TABLE)  # first, so that each refusal has its call
    calls = nftables.element_counts(CALLS_TABLE)
    fenced = nftables.element_counts(fence_table.TABLE)
    return Readings(
        calls=_merged(before.calls, calls),
        refusals=_merged(before.refusals, refusals),
        was_full=len(calls) >= CALLS_MAX,
        fenced=_merged(before.fenced, fenced),
    )


def _merged(before: dict[str, int], dumped: dict[str, int]) -> dict[str, int]:
    return before | dumped if dumped else {}  # an empty set is a new one


def increases(before: Mapping[str, int], after: Mapping[str, int]) -> dict[Call, int]:
    """Return how much each count has grown. One that has fallen has started again."""
    found = {}
    for key, count in after.items() - before.items():
        previous = before.get(key, 0)
        found[_call(bytes.fromhex(key))] = count - previous if count > previous else count
    return found


def _call(key: bytes) -> Call:
    """Parse the key of an element, each part of which takes four bytes."""
    port = int.from_bytes(key[12:14], "big")
    return Call(socket.inet_ntoa(key[:4]), socket.inet_ntoa(key[4:8]), f"{port}/{_PROTOCOLS[key[8]]}")
