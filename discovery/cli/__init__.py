"""The command line ``discovery`` (CONTRACT section 1): :mod:`root` holds the group, each other module its commands."""

from __future__ import annotations

import errno
import io
import os
import sys

PYTHON_MIN = (3, 11)
_DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


def main() -> None:
    """The entry point of the program; ends the process with the exit code."""
    if sys.version_info < PYTHON_MIN:  # before anything is loaded that an older one cannot read
        found = ".".join(map(str, sys.version_info[:2]))
        sys.stderr.write(f"error: discovery needs Python 3.11 or newer; this is {found}\n")
        sys.exit(2)
    if sys.argv[1:2] == ["oci-hook"]:  # a container waits for it: nothing else is loaded
        from discovery.cli import oci_hook

        sys.exit(oci_hook.main(sys.argv[2:]))
    from discovery.cli.root import group  # not at the head: whoever imports one command's module needs not all

    if isinstance(sys.stdout, io.TextIOWrapper):  # a terminal that is not for UTF-8 gets escapes
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        group(prog_name="discovery")
    except OSError as problem:
        if problem.errno not in _DISK_FULL_ERRNOS:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # what is still to be written at the end would fail again
        sys.exit(f"error: the output cannot be written: {problem.strerror}")
