"""Find the peers to which the tunnel is blocked.

A probe connects to the peer's own address in the overlay. The peer's rules refuse that, and the refusal proves that the
tunnel works in both directions. No host has to listen, or to accept anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final

from discovery.conditions import Condition
from discovery.overlay.plan import PORT, gateway
from discovery.reserved_keys.overlay_blocks import OverlayHost

INTERVAL_S: Final = 3.0
TIMEOUT_S: Final = 3.0
FAILURES_MIN: Final = 3  # these take longer than the cluster needs to notice that a host has failed
NAMES_MAX: Final = 5


async def responds(peer: OverlayHost) -> bool:
    """Return whether a peer's kernel answers through the tunnel."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            _, writer = await asyncio.open_connection(gateway(peer), PORT)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return True


class Probes:
    """The probes of the live hosts among ``peers``, which the owner keeps current."""

    def __init__(self) -> None:
        self.peers: Sequence[OverlayHost] = ()
        self._failures: dict[OverlayHost, int] = {}

    async def run(self) -> None:
        """Probe until canceled."""
        while True:
            peers = [peer for peer in self.peers if peer.alive]
            results = await asyncio.gather(*map(responds, peers))
            silent = (peer for peer, has_responded in zip(peers, results, strict=True) if not has_responded)
            self._failures = {peer: self._failures.get(peer, 0) + 1 for peer in silent}
            await asyncio.sleep(INTERVAL_S)

    def conditions(self) -> Iterator[Condition]:
        """Yield the condition of a blocked tunnel."""
        silent = [peer for peer in self.peers if self._failures.get(peer, 0) >= FAILURES_MIN]
        if not silent:
            return
        named = silent[:NAMES_MAX]
        what = f"gets no response through the overlay's tunnel from {', '.join(peer.name for peer in named)}"
        if len(silent) > NAMES_MAX:
            what += f" and {len(silent) - NAMES_MAX} more"
        # A block in one direction fails the probes of both hosts, so each reports its own rule.
        rules = "; ".join(f"ufw allow from {peer.address} to any port {PORT} proto udp" for peer in named)
        remedy = (
            f"allow UDP port {PORT} between the hosts in both directions, and check that each runs the overlay. "
            f"If it has ufw, run `{rules}` on it. "
            "Repeat any `discovery overlay remove` that has failed"
        )
        yield Condition("overlay_tunnel", what, remedy)
