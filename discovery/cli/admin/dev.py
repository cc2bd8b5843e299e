"""``discovery dev``: run a local cluster in the foreground."""

import contextlib
import os
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from discovery.base import limits
from discovery.base.system import user_files
from discovery.cli.common import options, output
from discovery.cli.common.command import Command, as_usage_error
from discovery.cli.dev import cluster
lazy from discovery.cli.dev import greeting, procfile
lazy from discovery.cli.dev.console import Console

EPILOG: Final = """\b
The nodes listen on 127.0.0.1: HTTP on 8500 to 8502, DNS on 8600 to 8602, Raft on 8300 to 8302.
They need no token. Try a failover in another terminal:
  discovery drill all

Each process has a log file, which starts empty. The terminal shows only warnings and errors. With --procfile, that
needs --log-dir.

A process that exits is reported, and the others keep running. SIGUSR1 starts it again. Ctrl-C stops everything.

Exit codes: 0 stopped by a signal; 1 a port is in use, or all processes have exited; 2 usage error."""


@click.command(cls=Command, epilog=EPILOG)
@options.directory("--data-dir", help="Keep the data in DIR  [default: a temporary directory that is removed at exit]")
@click.option(
    "--port-offset",
    type=click.IntRange(0, cluster.PORT_OFFSET_MAX),
    default=0,
    metavar="N",
    help="Add N to every port number",
)
@options.file("--procfile", dir_okay=False, help="Run the processes of this Procfile instead")
@options.directory("--log-dir", help="Write the logs to DIR  [default: logs in the data directory]")
@click.option("--verbose", is_flag=True, help="Print all output of the processes")
def dev(data_dir: Path | None, port_offset: int, procfile: Path | None, log_dir: Path | None, verbose: bool) -> None:
    """Run three local nodes and a sample service."""
    if procfile is None:
        sys.exit(_run_default(data_dir, port_offset, log_dir, verbose))
    if data_dir is not None or port_offset:
        raise click.UsageError("--data-dir and --port-offset do not apply to a Procfile: edit its commands instead")
    sys.exit(_run(_read_procfile(procfile), os.environ, "Press Ctrl-C to stop.", log_dir, verbose))


def _read_procfile(file: Path) -> dict[str, list[str]]:
    with as_usage_error(ValueError, prefix=f"{file}: "), as_usage_error(user_files.InvalidFile):
        return procfile.parse(user_files.read_text(file, max_bytes=limits.PROCFILE_BYTES_MAX))


def _run_default(data_dir: Path | None, port_offset: int, log_dir: Path | None, verbose: bool) -> int:
    if taken := [str(port) for port in cluster.ports(port_offset) if not cluster.is_free(port)]:
        output.fail(
            f"cannot start the cluster, because these ports are in use: {', '.join(taken)}. "
            f"Stop the program that uses them, or pass --port-offset {port_offset + 1000}"
        )
    # The settings and the token of a real cluster must not reach these processes.
    env = {name: value for name, value in os.environ.items() if not name.startswith("DISCOVERY_")}
    with contextlib.ExitStack() as stack:
        directory = data_dir or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="discovery-")))
        try:
            cluster.prepare(directory)
        except OSError as error:
            output.fail(f"cannot write to {directory}: {error.strerror}; choose another --data-dir")
        fate = f"is kept in {directory}" if data_dir else "is then deleted; pass --data-dir to keep it"
        # A node that a drill kills leaves its socket directory behind.
        env["RUNTIME_DIRECTORY"] = stack.enter_context(tempfile.TemporaryDirectory(prefix="discovery-"))
        last_line = f"Press Ctrl-C to stop. The data {fate}."
        return _run(cluster.commands(directory, port_offset), env, last_line, log_dir or directory / "logs", verbose)


def _run(
    commands: Mapping[str, list[str]], env: Mapping[str, str], last_line: str, log_dir: Path | None, verbose: bool
) -> int:
    try:
        console = Console(commands, sys.stdout, log_dir, verbose)
    except OSError as error:
        output.fail(f"cannot write to {error.filename}: {error.strerror}; choose another --log-dir")
    return procfile.run(commands, console, lambda runner: greeting.greet(runner, commands, last_line), env)
