"""Runs the real supervisor over stand-ins for node and workers. Arguments: HTTP address, folder of the feed."""

from __future__ import annotations

import ctypes
import os
import sys

from discovery.config import loader
from discovery.supervisor import launch, main


class StandIns(launch.Launcher):
    def node(self, control_fd: int) -> tuple[list[str], list[int]]:
        return ["stand_in_node", str(control_fd)], [control_fd]

    def worker(self, index: int, join: str) -> tuple[list[str], list[int]]:
        return ["stand_in_worker", str(index), join], []

    def helpers(self) -> dict[str, tuple[list[str], list[int]]]:
        return {"watcher": (["stand_in_worker", "watcher"], [])} if os.environ["MODE"] == "helper" else {}


launch.Launcher = StandIns  # type: ignore[misc]
main.REPORT_INTERVAL_S = 0.05  # type: ignore[misc]
if os.environ["MODE"] == "orphans":
    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: orphans come to us, as to PID 1
flags = {"http": (sys.argv[1],), "dns": ("127.0.0.1:0",), "raft": "127.0.0.1:0", "dns_workers": 2}
sys.exit(main.serve(loader.load(None, {}, flags)))
