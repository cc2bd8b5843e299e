"""The ``discovery`` command line. :mod:`.root` holds the command group, and the other modules hold its commands."""

import errno
import gc
import io
import os
import signal
import sys

from discovery.supervisor import STARTUP_VARIABLE

PYTHON_MIN = (3, 15)
_DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


def main() -> None:
    """Run the command line and exit with its exit code."""
    if sys.version_info < PYTHON_MIN:  # before importing anything that an older Python cannot parse
        version = ".".join(map(str, sys.version_info[:2]))
        sys.stderr.write(f"error: discovery needs Python 3.15 or newer; this is {version}\n")
        sys.exit(2)
    if os.name != "posix":  # the commands import modules that only Unix has
        sys.stderr.write("error: the discovery command does not run on Windows; use WSL 2 or a Linux container\n")
        sys.exit(2)
    if fd := os.environ.pop(STARTUP_VARIABLE, ""):  # the supervisor keeps whatever is imported before this point
        from discovery.base.system import libraries

        libraries.import_msgspec()
        from discovery.supervisor import main as supervisor

        sys.exit(supervisor.run(supervisor.read_startup(int(fd))))
    gc.disable()  # imports make little garbage; the group enables it again, and the hook ends within a second
    if sys.argv[1:2] == ["oci-hook"]:  # fast path: the container's start is blocked until the hook returns
        from discovery import mounts

        for hook in mounts.load("oci_hook"):
            sys.exit(hook.main(sys.argv[2:]))
    # The imports are slow. A daemon must survive a reload meanwhile; the group unblocks SIGHUP for other commands.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
    from discovery.cli.root import group

    gc.freeze()  # `--help` exits before the group runs, and the collection at exit would visit all these modules
    if isinstance(sys.stdout, io.TextIOWrapper):
        if isinstance(sys.stdout.buffer, io.RawIOBase):  # with PYTHONUNBUFFERED, a signal can cut a write short
            buffered = open(1, "w", buffering=1, encoding=sys.stdout.encoding, closefd=False)  # noqa: SIM115
            sys.stdout = sys.__stdout__ = buffered  # type: ignore[misc]  # or Python reports a closed pipe at exit
        sys.stdout.reconfigure(errors="backslashreplace")  # for characters that the terminal's encoding lacks
    try:
        group(prog_name="discovery")
    except OSError as error:
        if error.errno not in _DISK_FULL_ERRNOS:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # otherwise the flush at exit would fail again
        sys.exit(f"error: cannot write the output: {error.strerror}")
