"""Have the supervisor on this host replace its processes while DNS keeps answering, and follow its progress.

The new processes run the installed version with the current configuration. Only the listening sockets stay the same.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from discovery.errors import NotFound, RegistryError, Unavailable
from discovery.supervisor import old_daemon, upgrade_status
from discovery.supervisor.upgrade_status import Daemon, Progress

POLL_INTERVAL_S: Final = 0.05
FIND_TIMEOUT_S: Final = 3.0  # long enough for the supervisor to restart a node process that has just exited
STEP_DESCRIPTIONS: Final = {  # by the step's name in the progress file
    upgrade_status.STEP_IDLE: "waiting for the supervisor to start the upgrade",
    upgrade_status.STEP_PREFLIGHT: "preflight check",
    upgrade_status.STEP_REPLACING: "replacing the node process and DNS workers",
}


class Busy(Unavailable):
    """The supervisor is starting, stopping, reloading or already upgrading."""


def replace(daemon: Daemon, before: Progress, deadline: float, report: Callable[[str], None]) -> Progress:
    """Signal the supervisor, and return its progress once it has replaced its children.

    Raises:
        NotFound: the daemon has stopped.
        RegistryError: the supervisor is too old, or has refused, failed or not finished in time.
    """
    old_daemon.refuse(daemon.directory)  # the preflight check does this too, but older supervisors hide its reason
    try:
        os.kill(daemon.supervisor, signal.SIGUSR2)
    except PermissionError as error:
        problem = f"the supervisor (process {daemon.supervisor}) belongs to another user"
        raise RegistryError(f"{problem}: run this as that user or as root") from error
    except ProcessLookupError as error:
        raise NotFound(f"the supervisor (process {daemon.supervisor}) has exited") from error
    last = before
    while time.monotonic() < deadline:
        current = _poll(daemon)
        _report_changes(last, current, report)
        last = current
        if current.refused > before.refused:
            raise Busy(f"{current.error}; nothing has changed")
        if current.failed > before.failed:
            raise Unavailable(f"{current.error}; nothing has changed")
        if current.started > before.started and current.step == upgrade_status.STEP_IDLE:
            if current.node == before.node:
                raise NotFound("the daemon was stopped during the upgrade; nothing has changed")
            return current
        time.sleep(POLL_INTERVAL_S)
    step = STEP_DESCRIPTIONS.get(last.step, last.step)
    raise Unavailable(f"timed out waiting for the upgrade (current step: {step}); check the daemon's log")


def find_daemon(directory: Path) -> Daemon:
    deadline = time.monotonic() + FIND_TIMEOUT_S
    while True:
        try:
            return upgrade_status.find(directory)
        except NotFound:
            if time.monotonic() >= deadline:
                raise
        time.sleep(POLL_INTERVAL_S)


def _poll(daemon: Daemon) -> Progress:
    try:
        os.kill(daemon.supervisor, 0)
        return upgrade_status.read(daemon)
    except ProcessLookupError as error:
        raise NotFound(f"the supervisor (process {daemon.supervisor}) has exited; check its log") from error


def _report_changes(last: Progress, current: Progress, report: Callable[[str], None]) -> None:
    """Report each change since the previous poll."""
    if current.step == upgrade_status.STEP_PREFLIGHT != last.step:
        report("running the preflight check of the installed version")
    if current.step == upgrade_status.STEP_REPLACING != last.step:
        report(f"the supervisor now runs version {current.version}; replacing the node process and DNS workers")
    if current.node and current.node != last.node:
        report(f"started node process {current.node}")
    for index, (old, new) in enumerate(zip(last.workers, current.workers, strict=False)):
        if new and new != old:
            report(f"started DNS worker {index} (process {new})")
