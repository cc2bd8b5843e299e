"""The supervisor's end of the control channel to the node process. ``frontend.control`` is the other end.

Each node process gets a new socket pair, which carries one JSON object per line. The format must stay compatible across
versions.

To the node:

* ``{"workers": [[index, pid], …], "children": [[name, starts, restart delay], …]}`` whenever these change.
* On SIGHUP, the same with ``"reload"``: the new DNS and log settings, or an empty object if they are unchanged.
  ``"read_at"`` is the monotonic time at which the reading began.
  If the configuration is invalid, ``"reload_error"`` gives the reason, also in later messages until a reload succeeds.
* After an upgrade has failed to load the new processes, every message has the reason in ``"upgrade_error"``.
* Once the whole daemon is stopping, every message has ``"is_stopping": true``. It precedes the node's SIGTERM.
* After a hosts or zone file has changed, the same with ``"records"``: the DNS settings, which name the new snapshot.

From the node:

* ``{"waiting": "…"}`` until it is ready, then ``{"ready": true}`` once. The former has ``"dns": true`` if DNS already
  answers from the stored state.
* ``{"serving": [pid, …]}``: the workers that are serving on the DNS port.
* ``{"reread": "…"}``: the hosts or zone files have changed and settled. The value is the digest of their versions.
* ``{"left": true}``: the host leaves its cluster, so the SIGTERM that follows is meant to last.
* ``{"fatal": {"exit": 1 | 2, "text": "…"}}`` before it exits for a reason that a restart cannot fix.
"""

import contextlib
import json
import logging
import socket
from collections.abc import Callable, Mapping
from typing import Any, Final

logger: Final = logging.getLogger("discovery.supervisor")

LINE_BYTES_MAX: Final = 64 * 1024


class Channel:
    """A control channel. It takes ownership of ``sock`` and calls ``on_message`` with each message."""

    def __init__(
        self, sock: socket.socket, on_message: Callable[[dict[str, Any]], None], received: bytes = b""
    ) -> None:
        sock.setblocking(False)
        self.sock = sock
        self.received = received
        self.open = True
        self._on_message = on_message

    def send(self, message: Mapping[str, Any]) -> None:
        """Send a message. Errors are ignored: they mean that the node is exiting, which is handled elsewhere."""
        with contextlib.suppress(OSError):
            self.sock.sendall(json.dumps(message).encode() + b"\n")

    def read(self) -> None:
        """Process all available messages.

        The end of the stream is not treated as the node's exit; SIGCHLD reports that.
        """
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
        """Handle one line. An invalid message must not crash the supervisor."""
        try:
            self._on_message(json.loads(line))
        except ValueError, KeyError, TypeError, AttributeError:
            logger.exception("internal error: ignoring an invalid control message from the node process")
