"""Start and stop the container process, in the same way as the daemon: as a systemd unit, or detached."""

import os
import shlex
import signal
from pathlib import Path
from typing import Final

from discovery.cli.setup import programs, runners
from discovery.cli.setup.layout import PUBLIC, Layout, delete, make_way, write, write_setting
from discovery.cli.setup.runners import quote
from discovery.containers import lock
from discovery.containers.model import overlay_files

UNIT: Final = runners.UNIT.with_name("discovery-overlay.service")
UNIT_TEMPLATE: Final = Path(__file__).with_name(UNIT.name)
PACKAGED_UNIT: Final = runners.PACKAGED_UNIT.with_name(UNIT.name)
DROP_IN: Final = Path(f"{UNIT}.d/host.conf")


def directory_of(layout: Layout) -> Path:
    """Return the directory of the overlay's files."""
    return layout.data_dir / overlay_files.DIRECTORY


def command(config: Path) -> list[str]:
    """Return the command line of the container process."""
    return [*runners.program(), "overlay", "run", "--config", str(config)]


def how_to_start(layout: Layout, runner: runners.Runner) -> str:
    """Return the commands that start the daemon and the container process. They need no leader."""
    if isinstance(runner, runners.Systemd):
        return "`systemctl start discovery discovery-overlay`"
    process = f"setsid {shlex.join(command(layout.config))} </dev/null >>{shlex.quote(str(layout.log))} 2>&1 &"
    return f"`{dict(runner.instructions())['start']}` and `{process}`"


def restart(layout: Layout, runner: runners.Runner) -> None:
    """Start a new container process in place of any that runs. Calls continue meanwhile."""
    systemd = isinstance(runner, runners.Systemd)
    directory = directory_of(layout)
    owner = layout.data_dir.stat()
    directory.mkdir(0o700, exist_ok=True)
    os.chown(directory, owner.st_uid, owner.st_gid, follow_symlinks=False)
    if systemd:
        _write_unit(layout)
        programs.systemctl("stop", UNIT.name)
    if pid := lock.holder(directory):
        runners.terminate(pid)
    if systemd:
        programs.systemctl("reenable", UNIT.name)
        programs.systemctl("start", UNIT.name)
    else:
        runners.spawn(command(layout.config), layout.log)


def _write_unit(layout: Layout) -> None:
    if PACKAGED_UNIT.exists():
        make_way(UNIT)
    else:
        text = UNIT_TEMPLATE.read_text("utf-8")
        make_way(UNIT, text)
        write(UNIT, text, PUBLIC)
    lines = [
        "[Service]",
        "ExecStart=",
        "ExecStart=" + " ".join(quote(word).replace("$", "$$") for word in command(layout.config)),
        "# Hide the daemon's keys and tokens.",
        f"TemporaryFileSystem={quote(str(layout.data_dir))}",
        f"BindPaths={quote(str(directory_of(layout)))}",
        f"InaccessiblePaths={quote(f'-{layout.edge_token}')} -/run/discovery",
    ]
    write_setting(DROP_IN, "".join(f"{line}\n" for line in lines))
    programs.systemctl("daemon-reload")


def uninstall(layout: Layout) -> None:
    """Stop the container process, and remove its unit."""
    if DROP_IN.exists():
        programs.systemctl("disable", "--now", UNIT.name)
        UNIT.unlink(missing_ok=True)
        delete(DROP_IN)
        programs.systemctl("daemon-reload")
    if pid := lock.holder(directory_of(layout)):
        runners.terminate(pid)


def upgrade(data_dir: Path) -> None:
    """Make a running container process switch to the installed version. Raises OSError."""
    if pid := lock.holder(data_dir / overlay_files.DIRECTORY):
        os.kill(pid, signal.SIGHUP)
