"""Notice when links, routes or firewall rules that matter to the overlay change."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine
from functools import partial
from ipaddress import IPv4Network
from typing import Final

from discovery.base.system import netlink
from discovery.containers.network.kernel import nftables, routing

PAUSE_S: Final = 0.5  # between two reactions, because a firewall's reload or a container's start is many changes


def followers(cidr: str, on_change: Callable[[], None]) -> list[Coroutine[None, None, None]]:
    """Return the coroutines that call ``on_change`` until they are canceled."""
    return [
        _follow(routing.subscribe, partial(routing.concerns, IPv4Network(cidr)), on_change),
        _follow(nftables.subscribe, nftables.concerns, on_change),
    ]


async def _follow(
    subscribe: Callable[[], socket.socket], concerns: Callable[[int, bytes], bool], on_change: Callable[[], None]
) -> None:
    while True:
        try:
            with subscribe() as notifications:
                on_change()  # for the time without a subscription
                while True:
                    await _wait_for_change(notifications, concerns)
                    on_change()
                    await asyncio.sleep(PAUSE_S)
        except OSError:  # notifications were lost, or there are none, which turns this loop into polling
            on_change()
            await asyncio.sleep(PAUSE_S)


async def _wait_for_change(notifications: socket.socket, concerns: Callable[[int, bytes], bool]) -> None:
    while True:
        data = await asyncio.get_running_loop().sock_recv(notifications, netlink.RECV_BYTES)
        if any(concerns(kind, payload) for kind, payload in netlink.messages(data)):
            break
        await asyncio.sleep(0)  # a flood of other notifications must not hold up the event loop
    with contextlib.suppress(BlockingIOError):  # the reaction covers the waiting ones too
        while True:
            notifications.recv(1)
