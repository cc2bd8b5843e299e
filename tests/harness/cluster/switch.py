"""A user-space switch between network namespaces that delays, reorders, drops and duplicates frames.

It replaces tc netem, which not every kernel has. Each host has a TAP device whose other end belongs to this process.
The last device is the test client's, and its frames pass without faults.

``python -m harness.cluster.switch`` takes the rules and the namespace names as arguments. It prints a line when all
devices exist and exits when its stdin closes.
"""

import argparse
import contextlib
import fcntl
import heapq
import itertools
import os
import random
import selectors
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from harness.cluster.hosts import Hosts, run

FRAME_BYTES_MAX: Final = 65_536
QUEUED_FRAMES_MAX: Final = 100_000  # further frames are dropped, as on a real switch
_TUNSETIFF, _IFF_TAP, _IFF_NO_PI = 0x400454CA, 0x0002, 0x1000


class Rules:
    """The faults applied to frames between hosts. ``loss`` and ``doubled`` are probabilities."""

    def __init__(self, delay_s: float, jitter_s: float, loss: float, doubled: float, seed: int) -> None:
        self.delay_s, self.jitter_s, self.loss, self.doubled = delay_s, jitter_s, loss, doubled
        self._random = random.Random(seed)  # noqa: S311 -- must be reproducible

    def delays(self) -> list[float]:
        """Return the delay of each copy of a frame: none if it is lost, two if it is duplicated."""
        copies = 0 if self._random.random() < self.loss else 2 if self._random.random() < self.doubled else 1
        return [max(0.0, self.delay_s + self._random.uniform(-self.jitter_s, self.jitter_s)) for _ in range(copies)]


class Switch:
    """A learning switch between TAP devices."""

    def __init__(self, ports: Sequence[int], rules: Rules) -> None:
        self._ports, self._rules = ports, rules
        self._port_by_mac: dict[bytes, int] = {}
        self._queue: list[tuple[float, int, int, bytes]] = []
        self._numbers = itertools.count()

    def run(self, until: int) -> None:
        """Forward frames until the file descriptor ``until`` reaches end of file."""
        selector = selectors.DefaultSelector()
        for port, device in enumerate(self._ports):
            selector.register(device, selectors.EVENT_READ, port)
        selector.register(until, selectors.EVENT_READ, -1)
        while True:
            timeout = max(0.0, self._queue[0][0] - time.monotonic()) if self._queue else None
            for key, _ in selector.select(timeout):
                if key.data < 0:
                    return
                self._enqueue(key.data, os.read(self._ports[key.data], FRAME_BYTES_MAX))
            self._deliver_due()

    def _enqueue(self, port: int, frame: bytes) -> None:
        self._port_by_mac[frame[6:12]] = port
        known_port = self._port_by_mac.get(frame[:6])
        targets = (
            [known_port] if known_port is not None else [other for other in range(len(self._ports)) if other != port]
        )
        client, now = len(self._ports) - 1, time.monotonic()
        for target in targets:
            for delay in [0.0] if client in (port, target) else self._rules.delays():
                if len(self._queue) < QUEUED_FRAMES_MAX:
                    heapq.heappush(self._queue, (now + delay, next(self._numbers), target, frame))

    def _deliver_due(self) -> None:
        now = time.monotonic()
        while self._queue and self._queue[0][0] <= now:
            _, _, target, frame = heapq.heappop(self._queue)
            try:
                os.write(self._ports[target], frame)
            except OSError:  # the host is not up yet, or is overloaded
                continue


def _tap(namespace: str) -> int:
    """Create a TAP device ``eth0`` in a namespace and return its descriptor. This process stays in the namespace."""
    with (Path("/run/netns") / namespace).open() as handle:
        os.setns(handle, os.CLONE_NEWNET)
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"eth0", _IFF_TAP | _IFF_NO_PI))
    return device


class SwitchedHosts(Hosts):
    """Hosts connected by a :class:`Switch` instead of a bridge. Code in :meth:`inside` acts as the client."""

    def __init__(self, count: int, rules: Sequence[str]) -> None:
        super().__init__(count)
        self._rules = rules
        self._process: subprocess.Popen[str] | None = None

    def create(self) -> None:
        """Create the namespaces and start the switch. Raises :class:`OSError` if TAP devices are unavailable."""
        namespaces = [*self.names, self.bridge]
        for name in namespaces:
            run("ip", "netns", "add", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
        argv = [sys.executable, "-P", "-m", "harness.cluster.switch", *self._rules, *namespaces]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)  # noqa: S603
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise OSError("cannot create TAP devices")
        for number, name in enumerate(namespaces):
            address = self.address(number) if name != self.bridge else self.address(253)
            run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", name, "link", "set", "eth0", "up")

    def remove(self) -> None:
        """Stop the switch and remove the namespaces."""
        if self._process is not None:
            self._process.communicate("")
        super().remove()


def main() -> None:
    """Parse the command line and forward."""
    parser = argparse.ArgumentParser(description="A switch between network namespaces")
    parser.add_argument("--delay", type=float, default=0.0)
    parser.add_argument("--jitter", type=float, default=0.0)
    parser.add_argument("--loss", type=float, default=0.0)
    parser.add_argument("--doubled", type=float, default=0.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("namespaces", nargs="+")
    options = parser.parse_args()
    with contextlib.suppress(PermissionError):
        os.nice(-20)  # a real switch does not slow down when its hosts are busy
    ports = [_tap(name) for name in options.namespaces]
    print("ready", flush=True)
    Switch(ports, Rules(options.delay, options.jitter, options.loss, options.doubled, options.seed)).run(
        sys.stdin.fileno()
    )


if __name__ == "__main__":
    main()
