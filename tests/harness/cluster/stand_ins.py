"""``systemctl`` and ``ssh`` for the machines of :mod:`harness.cluster.setup_hosts`, which run neither daemon.

``systemctl`` controls the daemon of ``discovery init`` or ``join``. As under the real unit, a start returns when the
daemon is ready, and the daemon runs in the group ``discovery``. ``ssh`` asks the test's process to run its command.
"""

import contextlib
import json
import os
import signal
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.cli.setup import runners
from discovery.cli.setup.layout import default_layout
from harness.cluster.processes import alive, children
from harness.cluster.requirements import CLIENTS
from harness.cluster.setup_hosts import TIMEOUT_S, Machine
from harness.waiting import eventually

_LAYOUT: Final = default_layout(is_root=True, environ={})


@contextlib.contextmanager
def installed(folder: Path, machines: Sequence[Machine]) -> Iterator[None]:
    """Put the stand-ins, ``sudo``, ``scp`` and the third-party programs on the machines' PATH during the block."""
    by_name = {machine.name: machine for machine in machines}

    class Session(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            name, *command = json.loads(self.rfile.readline())
            result = by_name[name].shell(" ".join(command))
            self.wfile.write(json.dumps([result.returncode, result.stdout, result.stderr]).encode())

    (programs := folder / "bin").mkdir()
    paths = "; ".join(f"s,^{name}:/,{m.folder}/,; s,^{name}:,{m.folder}/home/," for name, m in by_name.items())
    scripts = {
        "systemctl": f'exec {sys.executable} -P -m {__name__} systemctl "$@"',
        "ssh": f'exec {sys.executable} -P -m {__name__} ssh {folder}/ssh "$@"',
        "scp": f"exec cp -p $(printf '%s\\n' \"$@\" | sed '{paths}')",
        "sudo": 'exec "$@"',
        "envoy": f'[ $# = 2 ] && set -- "$@" --disable-hot-restart; exec {CLIENTS}/bin/envoy "$@"',  # no /dev/shm
        **{name: f'exec {CLIENTS}/bin/{name} "$@"' for name in ("consul", "kubectl")},
    }
    for name, script in scripts.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    for machine in machines:
        machine.environment["PATH"] = f"{programs}:{machine.environment['PATH']}"
        machine.output("groupadd --system --force discovery")
    with socketserver.ThreadingUnixStreamServer(str(folder / "ssh"), Session) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


def _ssh(address: str, *arguments: str) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        connection.sendall(f"{json.dumps(arguments)}\n".encode())
        status, out, err = json.loads(connection.makefile().read())
    sys.stdout.write(out)
    sys.stderr.write(err)
    sys.exit(status)


def _systemctl(*arguments: str) -> None:
    pid = runners.running_pid(_LAYOUT)
    match arguments:
        case ["start", "discovery"] | ["enable", "--now", "discovery"]:
            _start()
        case ["stop", "discovery"] | ["disable", "--now", "discovery"]:
            _stop()
        case ["restart", "discovery"]:
            _stop()
            _start()
        case ["reload", "discovery"] if pid:
            os.kill(pid, signal.SIGHUP)
        case ["kill", "-s", name, "discovery"] if pid:
            for process in (pid, *children(pid)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal.Signals[f"SIG{name}"])
        case _:
            sys.exit(f"systemctl: cannot {' '.join(arguments)}")


def _stop() -> None:
    if pid := runners.running_pid(_LAYOUT):
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: not alive(pid), TIMEOUT_S, "the end of the daemon")


def _start() -> None:
    if runners.running_pid(_LAYOUT):
        return
    starts = _LAYOUT.log.read_text().count("ready id=")
    command = runners.command(_LAYOUT, is_edge=_LAYOUT.edge_token.exists())
    with _LAYOUT.log.open("ab") as log:
        daemon = subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/", env={"PATH": os.environ["PATH"]},
            start_new_session=True, group="discovery",
        )  # fmt: skip
    eventually(lambda: daemon.poll() is not None or _LAYOUT.log.read_text().count("ready id=") > starts, TIMEOUT_S)
    if daemon.poll() is not None:
        sys.exit(f"systemctl: the daemon has exited:\n{_LAYOUT.log.read_text()[-2000:]}")


if __name__ == "__main__":
    _ssh(*sys.argv[2:]) if sys.argv[1] == "ssh" else _systemctl(*sys.argv[2:])
