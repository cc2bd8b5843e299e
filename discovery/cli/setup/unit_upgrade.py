"""Give the units in ``/etc/systemd/system`` the settings of this release. The package replaces only its own units."""

import re
from pathlib import Path
from typing import Final

from discovery.cli.setup import overlay_runner, programs, runners
from discovery.cli.setup.layout import PUBLIC, write

NEW_SETTINGS: Final = ("CPUWeight", "IOWeight", "MemoryLow", "OOMPolicy", "WatchdogSec", "WatchdogSignal")
"""Only these are added, because an operator may have removed others on purpose."""


def completed(installed: str, template: str) -> str:
    """Return a unit with the new settings that it lacks. All its lines stay, also the operator's."""
    lines = []
    for name in NEW_SETTINGS:
        if not re.search(rf"(?m)^\s*{name}\s*=", installed):
            lines += re.findall(rf"(?m)^{name}=.*\n", template)
    return installed.replace("[Service]\n", "".join(["[Service]\n", *lines]), 1)


def upgrade(supervisor: int) -> bool:
    """Update the units if one runs this supervisor. Return whether that has restarted the container process.

    Raises:
        OSError, SetupError.
    """
    if not runners.UNIT.exists() or not _is_main_process(supervisor):
        return False
    has_new_daemon_unit = _complete(runners.UNIT, runners.UNIT_TEMPLATE)
    has_new_overlay_unit = _complete(overlay_runner.UNIT, overlay_runner.UNIT_TEMPLATE)
    has_new_slice = runners.install_slice_setting()
    if has_new_daemon_unit or has_new_overlay_unit or has_new_slice:
        programs.systemctl("daemon-reload")  # applies the priorities to the running processes
    if has_new_overlay_unit:
        programs.systemctl("try-restart", overlay_runner.UNIT.name)  # a watchdog begins only with a start
    return has_new_overlay_unit


def _is_main_process(pid: int) -> bool:
    try:
        return programs.systemctl("show", "--value", "--property=MainPID", runners.UNIT.name) == str(pid)
    except programs.Failed:  # systemd does not run
        return False


def _complete(unit: Path, template: Path) -> bool:
    """Return whether the unit has changed. A link leads to the package's unit, or masks it."""
    if unit.is_symlink() or not unit.exists():
        return False
    installed = unit.read_text("utf-8", "surrogateescape")
    wanted = completed(installed, template.read_text("utf-8"))
    if wanted != installed:
        write(unit, wanted, PUBLIC)
    return wanted != installed
