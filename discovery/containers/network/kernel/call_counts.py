"""Read the sets in which the kernel counts the first packets of calls, and those that were refused."""

import socket
from collections.abc import Mapping
from typing import Final

import msgspec

from discovery.containers.network.kernel import nftables
from discovery.containers.network.kernel.rules import CALLS_MAX, CALLS_TABLE, TABLE
from discovery.containers.network.model.calls import Call

_PROTOCOLS: Final[dict[int, str]] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}


class Readings(msgspec.Struct, frozen=True):
    """The counts of the two sets, by the hexadecimal keys of their elements.

    Args:
        was_full: the kernel could not count the calls of further kinds.
    """

    calls: dict[str, int] = {}
    refusals: dict[str, int] = {}
    was_full: bool = False

    @property
    def is_crowded(self) -> bool:
        """Whether to empty the sets. Their elements outlast the containers."""
        return max(len(self.calls), len(self.refusals)) > CALLS_MAX // 2


def read() -> Readings:
    """Return the current counts. Raises OSError."""
    refusals = nftables.element_counts(TABLE)  # first, so that each refusal has its call
    calls = nftables.element_counts(CALLS_TABLE)
    return Readings(calls, refusals, was_full=len(calls) >= CALLS_MAX)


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
