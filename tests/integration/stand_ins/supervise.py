"""Run the real supervisor with fake children. The argument is the HTTP listen address."""

import ctypes
import os
import sys

from discovery import cli
from discovery.base.config import loader
from discovery.supervisor import STARTUP_VARIABLE, launch, main, start


class FakeLauncher(launch.Launcher):
    def node(self, control_fd: int) -> tuple[list[str], list[int]]:
        return ["stand_in_node", str(control_fd)], [control_fd]

    def worker(self, index: int, join: str, keeper_fd: int | None) -> tuple[list[str], list[int]]:
        return ["stand_in_worker", str(index), join], []

    def helpers(self) -> dict[str, tuple[list[str], list[int]]]:
        return {"watcher": (["stand_in_worker", "watcher"], [])} if os.environ["MODE"] == "helper" else {}


launch.Launcher = FakeLauncher  # type: ignore[misc]
main.REPORT_INTERVAL_S = 0.05  # type: ignore[misc]
main.START_WAIT_S = float(os.environ.get("START_WAIT_S", "10"))  # type: ignore[misc]
if os.environ["MODE"] == "orphans":
    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: adopt orphans, as PID 1 does
flags = {"http": (sys.argv[1],), "dns": ("127.0.0.1:0",), "raft": "127.0.0.1:0", "dns_workers": 2}
if STARTUP_VARIABLE in os.environ:  # the supervisor has executed this script again
    cli.main()
sys.exit(start.serve(loader.load(None, {}, flags)))
