"""What a node tells the operator about lost or damaged files.

The way out depends on the size of the cluster. No advice deletes the data directory, which may hold the only backups
and the only CA key.
"""

import contextlib
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.config.schema import Config
from discovery.base.errors import RegistryError
from discovery.cluster.raft.protocol.status import FileLoss
from discovery.cluster.raft.storage import data_dir
from discovery.daemon.node import backup_files

REPORTED_S: Final = 24 * 3600  # until a nightly job would have struck again
_KEEP: Final = "Do not delete the data directory, which holds this node's backups and keys."


def conditions(loss: FileLoss | None, now_s: float) -> Iterator[Condition]:
    """Yield the condition of a running node that has lost a file."""
    if loss is None:
        return
    if not loss.is_repaired:
        remedy = (
            "do not stop it. Run `discovery snapshot save --stale FILE` on its host, and give it a data directory that "
            "it can write; it resumes by itself (docs/recovery.md)"
        )
        yield Condition("lost_files", f"has its state only in memory, because {loss.what}", remedy)
    elif now_s - loss.time_s < REPORTED_S:
        when = time.strftime("%H:%M UTC", time.gmtime(loss.time_s))
        remedy = "no write was lost. Keep cleanup jobs out of its data directory, and check that it still has backups"
        what = f"wrote its state again from memory at {when}, because {loss.what}"
        yield Condition("lost_files", what, remedy, "advice")


def advice(config: Config) -> str:
    """Return the steps for a node that cannot start from its data directory. Blocks."""
    try:
        voters = data_dir.stored_identity(Path(config.data_dir)).configuration().voters()
    except OSError, RegistryError:
        return f"{_KEEP} If it is the only node: {_rebuild(config)} Otherwise: {_replace(config)} See docs/recovery.md."
    others = sorted(voters - {config.id})
    if not others:
        steps = f"This is the cluster's only voting node, so rebuild it: {_rebuild(config)}"
    elif len(others) == 1 and config.id in voters:
        steps = (
            f"{others[0]} has no quorum without this node. Stop it, run `discovery recover` on its host, and start it. "
            f"Then {_rejoin(config)}"
        )
    else:
        steps = f"Replace this node: {_replace(config)} If most nodes are damaged, recover from an intact one instead."
    return f"{_KEEP} {steps} See docs/recovery.md."


def _replace(config: Config) -> str:
    return f"run `discovery members remove {config.id}` on another node. Then {_rejoin(config)}"


def _rejoin(config: Config) -> str:
    return f"{_set_aside(config)}, and run the command that `discovery tokens join` prints there on this host."


def _rebuild(config: Config) -> str:
    backup = _newest_backup(config)
    file = "YOUR_BACKUP" if backup is None else shlex.quote(str(backup))
    if not config.tls.ca_key:  # not set up by `discovery init`
        return f"run {_move(config)}, and start the node once with `--restore {file}`. Later writes are lost."
    return (
        f"run `discovery certs save cluster-ca.pem`, {_set_aside(config)}, and run "
        f"`discovery init --restore {file} --ca cluster-ca.pem` with the options of the first init. "
        "Writes since that backup are lost."
    )


def _set_aside(config: Config) -> str:
    return f"move discovery.toml aside, run {_move(config)}"


def _move(config: Config) -> str:
    return f"`{shlex.join(['mv', config.data_dir, str(_aside(config))])}`"


def _aside(config: Config) -> Path:
    """Return an unused name for the data directory. ``mv`` would put it inside an existing one."""
    aside = Path(f"{Path(config.data_dir)}.damaged")
    while aside.exists():
        aside = Path(f"{aside}.1")
    return aside


def _newest_backup(config: Config) -> Path | None:
    """Return where the node's newest backup is once the data directory has been moved aside."""
    directory = Path(config.backup.dir or Path(config.data_dir, backup_files.DIRECTORY))
    files = []
    with contextlib.suppress(OSError):
        files = [backup_files.parse(path.name, config.id) for path in directory.iterdir()]
    newest = max((file for file in files if file is not None and not file.is_replaced), default=None)
    if newest is None:
        return None
    if directory.is_relative_to(config.data_dir):
        directory = _aside(config) / directory.relative_to(config.data_dir)
    return directory / newest.name(config.id)
