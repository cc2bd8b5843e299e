"""Start and end the faults of a plan on real hosts. The runner records their effects in the model."""

import itertools
import os
import signal
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from harness.cluster.disks import fill_disk
from harness.cluster.hosts import run
from harness.fleet.clients import attempt
from harness.fleet.plan import POWER_OFF, Fault, FaultKind, dropped
from harness.fleet.site import Host, Site
from harness.waiting import eventually

SLOW_RATE: Final = "2mbit"
BALLAST: Final = "/api/v1/kv/ballast/"
BALLAST_KEYS: Final = 26
BALLAST_KEY_BYTES: Final = 400_000  # large, so that even a loaded machine writes faster than the link carries
BALLAST_GAP_S: Final = 0.5  # still more than the slow link carries


class Ballast:
    """Writes that a slow link cannot carry: 10 MB at once, and then enough to keep its host behind."""

    def __init__(self, nodes: Sequence[Host]) -> None:
        self._nodes, self._node = itertools.cycle(nodes), nodes[0]
        self._stop, self.written = threading.Event(), 0
        self._thread = threading.Thread(target=self._write)
        self._thread.start()

    def _write(self) -> None:
        while not self._stop.wait(BALLAST_GAP_S if self.written >= BALLAST_KEYS else 0):
            path, node = f"{BALLAST}{self.written % BALLAST_KEYS}", self._node
            response = attempt(node, "PUT", path, os.urandom(BALLAST_KEY_BYTES), token=node.operator_token)
            if response and response.status == 200:
                self.written += 1
            else:
                self._node = next(self._nodes)
                self._stop.wait(BALLAST_GAP_S)

    def stop(self) -> None:
        """End the writes."""
        self._stop.set()
        self._thread.join()


class Injector:
    """The faults of a site."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._copies: dict[str, Path] = {}
        self._fillers: dict[str, Path] = {}
        self._clones: dict[str, Host] = {}
        self._numbers = itertools.count(1)

    def copy_disk(self, name: str) -> None:
        """Take the copy to which a host's disk is reverted later."""
        self._copies[name] = self._site.folder / f"{name}-copy-{next(self._numbers)}"
        self._site[name].copy_disk(self._copies[name])

    def cut(self, faults: Sequence[Fault]) -> None:
        """Drop the packets that these faults drop, and no others."""
        site = self._site
        site.network.cut([(site[a].number, site[b].number) for fault in faults for a, b in dropped(fault)])

    def start(self, fault: Fault) -> None:
        """Start a fault, apart from its cut."""
        host = self._site[fault.host]
        match fault.kind:
            case FaultKind.FREEZE:
                host.agent.signal_processes(signal.SIGSTOP)
            case FaultKind.KILL | FaultKind.RECREATE:
                host.agent.kill()
            case FaultKind.REBOOT | FaultKind.REPLACE:
                host.kill()
            case FaultKind.SLOW:
                host.network.limit_bandwidth(host.number, SLOW_RATE)
            case FaultKind.FULL | FaultKind.FULL_OFFLINE:
                self._fillers[host.name] = fill_disk(host.agent.data)
            case FaultKind.CLOCK:
                host.clock.set(fault.offset_s)
            case FaultKind.COPY:
                self._clones[host.name] = self._site.clone(host)
                self._clones[host.name].agent.start()
            case FaultKind.REVERT:
                host.agent.kill()
                host.erase_disk()
                run("cp", "-aT", str(self._copies.pop(host.name)), str(host.agent.data))
                host.agent.start()

    def end(self, fault: Fault) -> None:
        """Repair a fault, apart from its cut. An agent that starts may not be ready yet."""
        host = self._site[fault.host]
        if fault.kind in POWER_OFF:
            host.new_boot_id()
            host.network.plug(host.number)
        match fault.kind:
            case FaultKind.FREEZE:
                host.agent.signal_processes(signal.SIGCONT)
            case FaultKind.KILL | FaultKind.REBOOT:
                host.agent.start()
            case FaultKind.RECREATE:
                host.erase_disk()
                host.agent.start()
            case FaultKind.REPLACE:
                host.reinstall()
                eventually(lambda: self._site.join(host), 120, f"{host} to join")  # the manual says to repeat it
            case FaultKind.SLOW:
                host.network.limit_bandwidth(host.number, "")
            case FaultKind.FULL:
                self._fillers.pop(host.name).unlink()
            case FaultKind.FULL_OFFLINE:
                self._fillers.pop(host.name).unlink()
                host.agent.start()
            case FaultKind.CLOCK:
                host.clock.set(0)
            case FaultKind.COPY:
                self._clones.pop(host.name).kill()
