"""Find the scheduled backups that have outlived the data directories of all nodes."""

from pathlib import Path

from discovery.base.config.schema import Config
from discovery.daemon.node import backup_files


def find(config: Config) -> list[Path]:
    """Return the files that any configured member has left in ``backup.dir``, newest first. Blocks; raises OSError.

    The states that restores have replaced come last, because an operator has rejected them.
    """
    directory = Path(config.backup.dir).absolute()
    if not config.backup.dir or not directory.exists():
        return []
    ranks = {}
    for path in directory.iterdir():
        for node in (config.id, *config.peers):  # another release may share the directory
            if file := backup_files.parse(path.name, node):
                ranks[path] = (not file.is_replaced, file.time_s)
    return sorted(ranks, key=ranks.__getitem__, reverse=True)
