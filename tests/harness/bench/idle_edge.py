"""Measure each process of an idle edge with the container network, on a host that boots."""

import time
from pathlib import Path
from typing import Final

from harness.bench.cpu import cpu_s, own_pss_mib
from harness.cluster.debian_hosts import TIMEOUT_S, Host
from harness.containers import workloads
from harness.containers.platform import set_up
from harness.waiting import eventually

PROCESSES: Final = {
    "edge": "Supervisor",
    "discovery.edge": "Edge",
    "discovery.dns.worker": "DNS worker",
    "overlay": "Container process",
}
"""The name of each kind of process, by an argument that only this kind has."""
_SERVICES: Final = ("web", "db")


class IdleEdge:
    """The edge of a new secured cluster with one node. It has two registered containers."""

    def __init__(self, node: Host, edge: Host) -> None:
        self._node = node
        self._edge = edge
        set_up("discovery init --systemd --container-network", [node], [edge])
        for service in _SERVICES:
            workloads.start(edge, service, service=service)
        self.wait_until_working()
        self._pids = self._lasting_pids()

    def wait_until_working(self) -> None:
        """Wait until the cluster is healthy, and the node reaches both containers by name through the overlay."""
        for service in _SERVICES:
            eventually(lambda: workloads.call(self._node, None, service) == {service: 1}, TIMEOUT_S, service)  # noqa: B023
        eventually(lambda: self._node.output("discovery status"), TIMEOUT_S, "a healthy cluster")

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds so far of each kind of process, including those of the programs that it has run."""
        used = dict.fromkeys(PROCESSES.values(), 0.0)
        for pid in self._pids:
            used[_name(pid)] += cpu_s(pid, with_exited_children=True)
        return used

    def pss_mib(self) -> dict[str, float]:
        """Return the memory of each kind of process. Raises AssertionError if one has started or ended meanwhile."""
        assert self._lasting_pids() == self._pids, f"the processes have changed:\n{self._edge.log()}"
        sizes = dict.fromkeys(PROCESSES.values(), 0.0)
        for pid in self._pids:
            sizes[_name(pid)] += own_pss_mib(pid)
        return sizes

    def _lasting_pids(self) -> set[int]:
        """Return the processes of the product's units, without short-lived programs such as nft."""
        before = self._unit_pids()
        time.sleep(1)
        return before & self._unit_pids()

    def _unit_pids(self) -> set[int]:
        units = Path(f"/proc/{self._edge.pid}/root/sys/fs/cgroup/system.slice")
        pids: set[int] = set()
        for members in units.glob("discovery*.service/cgroup.procs"):
            pids.update(map(int, members.read_text().split()))
        return pids


def _name(pid: int) -> str:
    arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    for argument, name in PROCESSES.items():
        if argument in arguments:
            return name
    raise ValueError(f"cannot name the process {' '.join(arguments)}; add it to PROCESSES")
