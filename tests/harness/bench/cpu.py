"""Measure the CPU time and memory of a node's processes.

On a shared machine, only CPU time separates slow code from a busy host.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from harness.cluster.nodes import Node
from harness.cluster.processes import children

_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")


def cpu_s(pid: int, *, with_exited_children: bool = False) -> float:
    """Return a process's user plus system seconds (proc(5), fields 14 to 17 of ``stat``), or 0 if it has exited."""
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks = int(fields[11]) + int(fields[12])
        if with_exited_children:
            ticks += int(fields[13]) + int(fields[14])
        return ticks / _TICKS_PER_S
    return 0.0


def runnable_s(pid: int) -> float:
    """Return the seconds for which the present threads of a process have run or waited for a core."""
    fields = [file.read_text().split() for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(running_ns) + int(waiting_ns) for running_ns, waiting_ns, _ in fields) / 1e9


def node_cpu_s(node: Node) -> float:
    """Return the CPU seconds of a node's supervisor and its children."""
    return sum(map(cpu_s, [node.supervisor, *children(node.supervisor)]))


def pss_mib(pid: int) -> float:
    """Return the proportional set size of a process and its descendants. A shared page counts once in total."""
    return own_pss_mib(pid) + sum(map(pss_mib, children(pid)))


def own_pss_mib(pid: int) -> float:
    """Return the proportional set size of one process."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    own_kib = next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:"))
    return own_kib / 1024


def node_pss_mib(node: Node) -> float:
    """Return the proportional set size of a node's supervisor, node process and DNS workers."""
    return pss_mib(node.supervisor)


class CpuUsage:
    """CPU time that the node processes and DNS workers of some nodes have used since this object was created."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self._node_pids = {node.id: node.node_process() for node in nodes}
        self._worker_pids = {node.id: node.worker_processes() for node in nodes}
        self._before = {pid: cpu_s(pid) for pid in self._all_pids()}

    def _all_pids(self) -> list[int]:
        return [*self._node_pids.values(), *(pid for pids in self._worker_pids.values() for pid in pids)]

    def node_s(self, id: str) -> float:
        """Return the CPU seconds of the node process."""
        return self._used_s(self._node_pids[id])

    def workers_s(self, id: str) -> float:
        """Return the total CPU seconds of the node's DNS workers."""
        return sum(map(self._used_s, self._worker_pids[id]))

    def _used_s(self, pid: int) -> float:
        return cpu_s(pid) - self._before[pid]
