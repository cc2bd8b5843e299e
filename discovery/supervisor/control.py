"""The supervisor's end of the channel to the node process (the node's end: :mod:`discovery.node.control`).

One JSON object a line, over a socket pair made anew for each node process:

* to the node: ``{"workers": [[index, pid], …]}`` whenever that list changes, with ``"children": [[name, starts, seconds
  held back], …]`` and, on SIGHUP, with ``"reload"``: what holds then of DNS and log, or nothing when that is as it was;
* from the node: ``{"ready": true}`` once; until then ``{"waiting": "…"}``; ``{"serving": [pid, …]}``, the workers that
  have joined their port; ``{"fatal": {"exit": 1 | 2, "text": "…"}}`` before it ends for a reason that a restart cannot
  mend.
"""

from __future__ import annotations

import contextlib
import json
import logging
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from discovery.supervisor.child import Child

logger: Final = logging.getLogger("discovery.supervisor")

LINE_BYTES_MAX: Final = 64 * 1024


class Channel:
    """A connected channel. ``sock`` is owned from here on; ``take`` is called with each message."""

    def __init__(self, sock: socket.socket, take: Callable[[dict[str, Any]], None], received: bytes = b"") -> None:
        sock.setblocking(False)
        self.sock = sock
        self.received = received
        self.open = True
        self._on_message = take

    def send_workers(
        self,
        workers: Sequence[tuple[int, int]],
        children: Sequence[Child] = (),
        *,
        reload: Mapping[str, Any] | None = None,
    ) -> None:
        """Send the list of (index, pid), how ``children`` are started again, and what to reload.

        A node that is dying does not read it; its death is handled on its own.
        """
        with contextlib.suppress(OSError):
            now = time.monotonic()
            told: dict[str, Any] = {"workers": workers, "children": [child.status(now) for child in children]}
            told |= {} if reload is None else {"reload": reload}
            self.sock.sendall(json.dumps(told).encode() + b"\n")

    def read(self) -> None:
        """Take what the node says. A closed channel is not its death: that comes as SIGCHLD."""
        while self.open:
            try:
                data = self.sock.recv(65536)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            *lines, self.received = (self.received + data).split(b"\n")
            for line in lines:
                self._on_line(line)
            if not data or len(self.received) > LINE_BYTES_MAX:
                self.open = False

    def _on_line(self, line: bytes) -> None:
        """A line that is no message must not stop the supervisor."""
        try:
            self._on_message(json.loads(line))
        except (ValueError, KeyError, TypeError, AttributeError):
            logger.exception("the node process said something unintelligible, it is passed over: a defect, report it")
