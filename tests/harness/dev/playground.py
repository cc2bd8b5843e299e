"""``make run``: run the Procfile in the foreground, and print commands to try once the sample service resolves.

The node addresses and the sample's name are read from the Procfile, so the printed commands match what is running.
"""

from __future__ import annotations

import shlex
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import dnslib

from harness.dev import procfile

QUERY_TIMEOUT_S: Final = 1.0
POLL_S: Final = 0.1


def option(command: Sequence[str], flag: str) -> str | None:
    """Return the value of ``flag`` in a command line, or ``None``."""
    return command[command.index(flag) + 1] if flag in command[:-1] else None


def servers(commands: Mapping[str, Sequence[str]], flag: str) -> list[str]:
    """Return the ``HOST:PORT`` of ``flag`` (``--dns`` or ``--http``) for each ``discovery serve`` command."""
    return [address for command in commands.values() if "serve" in command and (address := option(command, flag))]


def sample_name(commands: Mapping[str, Sequence[str]]) -> str | None:
    """Return the DNS name of the first service that the Procfile starts with ``discovery run``."""
    for command in commands.values():
        if "run" in command[:-1]:
            return f"{command[command.index('run') + 1]}.default.svc.cluster.local"
    return None


def resolves(server: str, name: str) -> bool:
    """Return whether the DNS server at ``HOST:PORT`` has an address for ``name``."""
    host, _, port = server.rpartition(":")
    query = dnslib.DNSRecord.question(name)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(QUERY_TIMEOUT_S)
        try:
            sock.connect((host, int(port)))
            sock.send(query.pack())
            return bool(dnslib.DNSRecord.parse(sock.recv(4096)).rr)
        except (OSError, dnslib.DNSError):
            return False


def greeting(commands: Mapping[str, Sequence[str]], name: str) -> str:
    """Return the message that tells the user what to try next."""
    host, _, port = servers(commands, "--dns")[0].rpartition(":")
    program = Path(sys.executable).with_name("discovery")
    try:
        program_path = str(program.relative_to(Path.cwd()))
    except ValueError:
        program_path = str(program)
    lines = [
        f"{len(servers(commands, '--dns'))} nodes are running and resolve {name}. Try in another terminal:",
        f"  dig @{host} -p {port} {name} +short",
        f"  {shlex.quote(program_path)} resolve {name} --server http://{servers(commands, '--http')[0]}",
        f"Web UI: http://{servers(commands, '--http')[0]}",
        "Press Ctrl-C to stop. Data is kept in .run/ until you run `make clean`.",
    ]
    return "\n".join(lines)


def greet(runner: procfile.Runner, commands: Mapping[str, Sequence[str]]) -> None:
    """Wait until every node resolves the sample service, then print the greeting."""
    name, nodes = sample_name(commands), servers(commands, "--dns")
    if name is None or not nodes:
        return
    while not all(resolves(server, name) for server in nodes):
        if not runner.running():
            return
        time.sleep(POLL_S)
    for line in greeting(commands, name).splitlines():
        runner.print_line("", line)


def main(arguments: list[str]) -> int:
    """Run the Procfile and return the exit code, which is 2 if the file is missing or invalid."""
    path = Path(arguments[0] if arguments else "Procfile")
    try:
        commands = procfile.parse(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        print(f"{path}: {error}", file=sys.stderr)
        return 2
    return procfile.run(commands, sys.stdout, lambda runner: greet(runner, commands))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
