"""Run another program for a step of a setup."""

import os
import shlex
import shutil
import subprocess
from typing import Final

from discovery.base.text import printable
from discovery.cli.setup.errors import SetupError

TIMEOUT_S: Final = 30.0
SYSTEMCTL_TIMEOUT_S: Final = 90.0  # it waits for a unit to stop


class Failed(SetupError):
    """A program has exited with an error, or is missing. One that hangs has not failed."""


def run(program: str, *arguments: str, timeout_s: float | None = TIMEOUT_S) -> str:
    """Return what a program prints, untranslated. Raises Failed, or SetupError if it hangs."""
    command = shlex.join([program, *arguments])
    hint = "fix the cause, then run this command again"
    try:
        result = subprocess.run(  # noqa: S603
            [shutil.which(program) or shutil.which(program, path="/usr/sbin:/sbin") or program, *arguments],
            capture_output=True,
            errors="replace",
            env=os.environ | {"LC_ALL": "C"},
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise SetupError(f"`{command}` did not finish within {timeout_s:g} s", hint) from error
    except OSError as error:
        raise Failed(f"cannot run {program}: {error.strerror}", hint) from error
    if result.returncode:
        raise Failed(printable(f"`{command}` failed: {' '.join(result.stderr.split())}"), hint)
    return result.stdout.strip()


def succeeds(*arguments: str, timeout_s: float | None = TIMEOUT_S) -> bool:
    """Run a program, and return whether it has exited with 0 in time."""
    try:
        run(*arguments, timeout_s=timeout_s)
    except SetupError:
        return False
    return True


def systemctl(*arguments: str) -> str:
    """Like :func:`run`, for ``systemctl``."""
    return run("systemctl", *arguments, timeout_s=SYSTEMCTL_TIMEOUT_S)
