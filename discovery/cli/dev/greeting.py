"""Print commands to try once the sample service resolves.

The node addresses and the sample's name are read from the command lines, so the printed commands match what is running.
"""

import math
import shlex
import sys
import sysconfig
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from discovery.base.system import dns_probe
from discovery.cli.dev import procfile

POLL_S: Final = 0.1
PATIENCE_S: Final = 30.0  # a slower start gets a message


def option(command: Sequence[str], flag: str) -> str | None:
    """Return the value of ``flag`` in a command line, or ``None``."""
    return command[command.index(flag) + 1] if flag in command[:-1] else None


def servers(commands: Mapping[str, Sequence[str]], flag: str) -> list[str]:
    """Return the ``HOST:PORT`` of ``flag`` (``--dns`` or ``--http``) for each ``discovery serve`` command."""
    return [address for command in commands.values() if "serve" in command and (address := option(command, flag))]


def sample_name(commands: Mapping[str, Sequence[str]]) -> str | None:
    """Return the DNS name of the first service that is started with ``discovery run``."""
    for command in commands.values():
        if procfile.subcommand(command) == "run" and command[-1] != "run":
            return f"{command[command.index('run') + 1]}.default.svc.cluster.local"
    return None


def resolves(server: str, name: str) -> bool:
    """Return whether the DNS server at ``HOST:PORT`` has an address for ``name``."""
    host, _, port = server.rpartition(":")
    try:
        return bool(dns_probe.ask((host, int(port)), name, "A", "IN"))
    except OSError, ValueError:
        return False


def _program() -> str:
    """Return the shortest command that starts this installation's ``discovery`` in another terminal."""
    script = Path(sysconfig.get_path("scripts"), "discovery")
    if not script.exists():
        return shlex.join([sys.executable, "-m", "discovery"])
    return shlex.quote(str(script.relative_to(Path.cwd()) if script.is_relative_to(Path.cwd()) else script))


def greeting(commands: Mapping[str, Sequence[str]], name: str) -> list[str]:
    """Return the lines that tell the user what to try next."""
    host, _, port = servers(commands, "--dns")[0].rpartition(":")
    url = f"http://{servers(commands, '--http')[0]}"
    return [
        f"{len(servers(commands, '--dns'))} nodes are running and resolve {name}. Try in another terminal:",
        f"  dig @{host} -p {port} {name} +short",
        f"  {_program()} resolve {name} --server {url}",
        f"  {_program()} drill all --short --server {url}",
        f"Web UI: {url}",
    ]


def greet(runner: procfile.Runner, commands: Mapping[str, Sequence[str]], last_line: str) -> None:
    """Wait until every node resolves the sample service, then print the greeting."""
    name, nodes = sample_name(commands), servers(commands, "--dns")
    if name is None or not nodes or not servers(commands, "--http"):
        return
    log_dir = runner.console.log_dir
    logs = [f"The logs are in {log_dir}."] if log_dir else []
    overdue_at = time.monotonic() + PATIENCE_S
    while not all(resolves(server, name) for server in nodes):
        if not runner.running():
            return
        if time.monotonic() >= overdue_at:
            overdue_at = math.inf
            awaited = ", ".join(runner.starting_nodes()) or f"every node to resolve {name}"
            runner.console.show(" ".join([f"Still waiting for {awaited}.", *logs]))
        time.sleep(POLL_S)
    runner.console.show("\n".join([*greeting(commands, name), *logs, last_line]))
