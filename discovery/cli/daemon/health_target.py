"""Find what runs here: the data directory of this host's daemon, or the ``discovery`` command of this container."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.config import default_files
from discovery.base.config.loader import load
from discovery.base.errors import NotFound

PROC: Final = Path("/proc")
DATA_DIR_HELP: Final = "Data directory  [default: that of `discovery serve`]"
_START_TIME_INDEX: Final = 19  # field 22 of proc(5), counted from the field after the process name


def data_directory(config: Path | None, data_dir: str | None) -> Path:
    """Return the data directory that ``discovery serve`` would use with these options."""
    if not data_dir:
        data_dir = load(default_files.config_file(config, os.environ), os.environ, {}).data_dir
    return Path(os.path.expanduser(data_dir))


class Invocation(msgspec.Struct, frozen=True):
    """A ``discovery`` command line: the name of the command, and the arguments that follow it."""

    command: str
    arguments: tuple[str, ...]

    def option(self, flag: str) -> str | None:
        """Return the last value of an option, given as ``FLAG VALUE`` or ``FLAG=VALUE``."""
        value = None
        words = iter(self.arguments)
        for word in words:
            name, separator, attached = word.partition("=")
            if name == flag:
                value = attached if separator else next(words, None)
        return value


def parse_invocation(words: Sequence[str]) -> Invocation | None:
    """Return the ``discovery`` command in a process's arguments, which may start with an interpreter or an init."""
    rest = iter(words)
    if not any(word.rpartition("/")[2] == "discovery" for word in rest):
        return None
    for word in rest:
        if not word.startswith("-"):
            return Invocation(word, tuple(rest))
        if "=" not in word and word != "--json":  # a connection option, followed by its value
            next(rest, None)
    return None


def find_main_command() -> Invocation:
    """Return the oldest ``discovery`` command in this container.

    The container is identified by its mount namespace. PID 1 is no guide, because with ``--pid=host`` it is the host's.

    Raises:
        NotFound: there is none, other than health checks.
    """
    oldest = min(_running_commands(), key=lambda entry: entry[0], default=None)
    if oldest is None:
        raise NotFound("no discovery command is running in this container")
    return oldest[1]


def _running_commands() -> Iterator[tuple[int, Invocation]]:
    """Yield the start time and the command of each ``discovery`` process in this mount namespace."""
    namespace = os.readlink(PROC / "self/ns/mnt")
    for process in PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited, or belongs to another user
            if os.readlink(process / "ns/mnt") != namespace:
                continue
            invocation = parse_invocation(os.fsdecode((process / "cmdline").read_bytes()).split("\0")[:-1])
            if invocation is not None and invocation.command != "health":
                yield int((process / "stat").read_bytes().rpartition(b")")[2].split()[_START_TIME_INDEX]), invocation
