"""Small programs of tests in languages that are compiled: built once on a machine, kept until their source changes."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

OUT: Final = "{out}"  # stands for what the command makes


def build(source: Path, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Path:
    """What ``command`` makes of ``source``, which is given to it as the last word; ``{out}`` in it is where.

    Raises:
        RuntimeError: the command failed; with what it said.
    """
    sign = hashlib.sha256(source.read_bytes() + "\0".join(command).encode()).hexdigest()[:16]
    made = cache() / f"{source.stem}-{sign}"
    if not made.exists():
        fresh = Path(tempfile.mkdtemp(dir=cache())) / source.stem
        line = [*(word.replace(OUT, str(fresh)) for word in command), str(source)]
        done = subprocess.run(  # noqa: S603
            line, capture_output=True, text=True, check=False, env={**os.environ, **(environment or {})}
        )
        if done.returncode:
            raise RuntimeError(f"{' '.join(line)}: {done.stderr}{done.stdout}")
        _install(fresh, made)
    return made


def cache() -> Path:
    """The folder for what is built, and for what compilers keep; of this user alone."""
    folder = Path(tempfile.gettempdir()) / f"discovery-built-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    return folder


def _install(fresh: Path, made: Path) -> None:
    """Move what was made to its place; somebody else may have been there first, with the same."""
    try:
        fresh.rename(made)
    except OSError:
        if not made.exists():
            raise
    shutil.rmtree(fresh.parent, ignore_errors=True)
