"""Run ``make run`` with the real Procfile, on other ports and data directories, and try the commands it prints."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import HOST, free_port
from harness.cluster.processes import alive
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
NAME = "hello.default.svc.cluster.local"


def relocate(procfile: str, data: Path) -> str:
    """Return the Procfile with each port consistently replaced by a free one, and its data in ``data``."""
    ports = sorted(set(re.findall(r"\b8[0-9]{3}\b", procfile)))
    for port, free in [(port, str(free_port())) for port in ports]:
        procfile = re.sub(rf"\b{port}\b", free, procfile)
    return procfile.replace(".run/", f"{data}/")


class Playground:
    """A running ``make run`` whose output goes to a file."""

    def __init__(self, folder: Path) -> None:
        procfile, self._output, self.data = folder / "Procfile", folder / "output", folder / "data"
        procfile.write_text(relocate((ROOT / "Procfile").read_text(), self.data))
        with self._output.open("wb") as out:
            self.process = subprocess.Popen(
                ["make", "--no-print-directory", "run", f"PROCFILE={procfile}"],
                cwd=ROOT, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True,
            )  # fmt: skip

    def output(self) -> str:
        return self._output.read_text()

    def wait_for(self, pattern: str, timeout_s: float = 60) -> re.Match[str]:
        """Wait for ``pattern`` in the output and return the first match."""
        return eventually(lambda: re.search(pattern, self.output()), timeout_s, f"{pattern!r} in {self._output}")

    def interrupt(self) -> None:
        """Simulate Ctrl-C by sending SIGINT to the process group."""
        os.killpg(self.process.pid, signal.SIGINT)

    def dns_ports(self) -> list[int]:
        return [int(port) for port in re.findall(r"\| ready id=.* dns=127.0.0.1:([0-9]+)", self.output())]


@pytest.fixture
def playground(tmp_path: Path) -> Iterator[Playground]:
    playground = Playground(tmp_path)
    yield playground
    with suppress(ProcessLookupError):
        os.killpg(playground.process.pid, signal.SIGKILL)
    playground.process.wait()


def test_printed_commands_work_and_killing_one_node_keeps_the_others(playground: Playground, require_tool) -> None:
    require_tool("dig", "bind9-dnsutils")
    dig = playground.wait_for(r"\| +(dig @[^\n]*)")[1]
    resolve = playground.wait_for(r"\| +([^\n]*discovery resolve [^\n]*)")[1]
    assert _run(dig) == "127.0.0.1\n"
    assert _run(resolve) == f"{NAME}. 5 IN A 127.0.0.1\n"

    eventually(lambda: len(playground.dns_ports()) == 3, what="three ready lines")
    pid = int(_run(f"pgrep -o -f 'discovery serve --id n1 --data-dir {playground.data}'"))
    os.kill(pid, signal.SIGKILL)
    playground.wait_for(r"n1 +\| exited \(SIGKILL\); the other processes keep running")
    serving = [port for port in playground.dns_ports() if _resolves(port)]
    assert len(serving) == 2

    playground.interrupt()
    playground.process.wait(40)
    assert re.search(r"n3 +\| exited \(code 0\)", playground.output())
    assert not alive(pid)


def _run(command: str) -> str:
    result = subprocess.run(shlex.split(command), cwd=ROOT, capture_output=True, text=True, timeout=20, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def _resolves(port: int) -> bool:
    try:
        return query_dns((HOST, port), NAME, timeout_s=1).addresses == ["127.0.0.1"]
    except OSError:
        return False
