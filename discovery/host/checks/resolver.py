"""Resolve the host names of check targets with the system's resolver.

A lookup cannot be canceled and can take many seconds. Each therefore runs in a daemon thread of its own, so that it
delays neither the event loop's shared threads nor the exit of the process.
"""

import asyncio
import contextlib
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from discovery.base.model import is_host_name
from discovery.base.system.resources import Shortage, raise_if_shortage
from discovery.cluster.catalog.checks.allowlist import LOOPBACK_ADDRESSES, is_localhost

LOOKUPS_MAX: Final = 32
CACHE_NAMES_MAX: Final = 4_096
CACHE_S: Final = 5.0
ADDRESSES_MAX: Final = 8
Addresses = tuple[str, ...]


def system_lookup(name: str) -> Addresses:
    """Return the addresses of a name, or none if the lookup fails. It blocks. Raises Shortage."""
    try:
        entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise_if_shortage(error)
        return ()
    return tuple(dict.fromkeys(str(entry[4][0]) for entry in entries))


class Resolver:
    """A bounded, caching resolver. Concurrent requests for a name share one lookup.

    Args:
        lookup: resolves a name; called in a thread.
        clock: returns monotonic seconds.
    """

    def __init__(
        self, lookup: Callable[[str], Addresses] = system_lookup, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._lookup: Final = lookup
        self._clock: Final = clock
        self._running: Final[dict[str, asyncio.Future[Addresses]]] = {}
        self._cache: Final[OrderedDict[str, tuple[float, Addresses]]] = OrderedDict()

    async def resolve(self, host: str) -> Addresses:
        """Return the IP addresses of a host, or none if it does not resolve. The caller limits the time."""
        if not is_host_name(host):
            return (host,)
        if is_localhost(host):
            return LOOPBACK_ADDRESSES
        while True:
            expires_s, addresses = self._cache.get(host, (0.0, ()))
            busy = len(self._running) >= LOOKUPS_MAX
            # While other names occupy all threads, an old answer keeps this check working.
            if self._clock() < expires_s or (busy and addresses):
                return addresses
            if host in self._running or not busy:
                return await asyncio.shield(self._running.get(host) or self._start(host))
            await asyncio.wait(self._running.values(), return_when=asyncio.FIRST_COMPLETED)

    def _start(self, name: str) -> asyncio.Future[Addresses]:
        loop = asyncio.get_running_loop()

        def run() -> None:
            try:
                result: Addresses | Shortage = self._lookup(name)[:ADDRESSES_MAX]
            except Shortage as shortage:
                result = shortage
            with contextlib.suppress(RuntimeError):  # the loop has been closed
                loop.call_soon_threadsafe(self._finish, name, result)

        threading.Thread(target=run, name="check-resolver", daemon=True).start()
        future = self._running[name] = loop.create_future()
        return future

    def _finish(self, name: str, addresses: Addresses | Shortage) -> None:
        if isinstance(addresses, Shortage):
            self._running.pop(name).set_exception(addresses)
            return
        self._cache.pop(name, None)
        if addresses:
            self._cache[name] = (self._clock() + CACHE_S, addresses)
            if len(self._cache) > CACHE_NAMES_MAX:
                self._cache.popitem(last=False)
        self._running.pop(name).set_result(addresses)
