"""Compile small test programs, and cache them until their source changes."""

import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

OUT: Final = "{out}"  # placeholder for the output path


def build(source: Path, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Path:
    """Run ``command`` with ``source`` as its last argument and return the output path, which replaces ``{out}``.

    Raises:
        RuntimeError: the command failed. The message includes its output.
    """
    digest = hashlib.sha256(source.read_bytes() + "\0".join(command).encode()).hexdigest()[:16]
    target = cache() / f"{source.stem}-{digest}"
    if not target.exists():
        temporary = Path(tempfile.mkdtemp(dir=cache())) / source.stem
        argv = [*(argument.replace(OUT, str(temporary)) for argument in command), str(source)]
        result = subprocess.run(  # noqa: S603
            argv, capture_output=True, text=True, check=False, env={**os.environ, **(environment or {})}
        )
        if result.returncode:
            raise RuntimeError(f"{' '.join(argv)}: {result.stderr}{result.stdout}")
        _install(temporary, target)
    return target


def cache() -> Path:
    """Return this user's private directory for build outputs and compiler caches."""
    folder = Path(tempfile.gettempdir()) / f"discovery-built-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    return folder


def _install(temporary: Path, target: Path) -> None:
    """Move a build output into place. Another process may already have installed an identical one."""
    try:
        temporary.rename(target)
    except OSError:
        if not target.exists():
            raise
    shutil.rmtree(temporary.parent, ignore_errors=True)
