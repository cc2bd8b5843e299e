"""Find out whether this process, or one that it has started, listens on the ports that it registers.

An open port proves nothing, because it may be that of the process which is to be replaced.
"""

import contextlib
import os
from collections.abc import Collection, Iterable
from typing import Final, Literal

from discovery.base.system import host, proc_sockets

type Listening = Literal["own", "unknown", "no"]
"""``unknown`` is a new listener of another process. A container engine or a set-user-id command opens such a one."""


class OwnPorts:
    """The TCP ports of an instance. Create this before its server starts.

    Attributes:
        are_visible: whether the server can be expected to listen on one of them where this process sees that.
    """

    def __init__(self, ports: Collection[int], addresses: Iterable[str]) -> None:
        self._ports: Final = frozenset(ports)
        is_here = [host.has_address(address) for address in addresses] or [True]
        self.are_visible: Final = bool(ports) and any(is_here) and os.path.exists("/proc/self/net/tcp")
        self._earlier: Final = set(self._listeners())

    def listening(self) -> Listening:
        """Return who listens. A server that has only some of its ports, while another has the rest, will fail."""
        listeners = self._listeners()
        if not listeners:
            return "no"
        own = proc_sockets.held_by_tree("self")
        if {port for inode, port in listeners.items() if inode in own} == set(listeners.values()):
            return "own"
        return "unknown" if listeners.keys() - self._earlier - own else "no"

    def _listeners(self) -> dict[int, int]:
        """Return the port of each listening socket, by its inode."""
        with contextlib.suppress(OSError):
            if self._ports:
                return {each.inode: each.port for each in proc_sockets.listeners() if each.port in self._ports}
        return {}
