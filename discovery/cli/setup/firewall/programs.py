"""Run the program that lists a firewall's rules."""

from __future__ import annotations

import os
import shutil
import subprocess
from typing import Final

TIMEOUT_S: Final = 30.0


class Failed(OSError):
    """A program is missing, or has exited with an error."""


def output_of(program: str, *arguments: str) -> str:
    """Return what a program prints, untranslated. Raises Failed, or OSError if the program hangs."""
    path = shutil.which(program) or shutil.which(program, path="/usr/sbin:/sbin")
    if path is None:
        raise Failed(f"{program} is not installed")
    command = " ".join([program, *arguments])
    try:
        result = subprocess.run(  # noqa: S603
            [path, *arguments],
            capture_output=True,
            errors="replace",
            env=os.environ | {"LC_ALL": "C"},
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(f"`{command}` did not finish within {TIMEOUT_S:g} s") from error
    if result.returncode:
        raise Failed(f"`{command}` failed: {' '.join(result.stderr.split())}")
    return result.stdout
