"""Run ``make run`` with the real Procfile, on other ports and data directories, and try the commands it prints."""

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
        self.logs = folder / "logs"
        procfile.write_text(relocate((ROOT / "Procfile").read_text(), self.data))
        # Without RUN_STAMP, make installs nothing while other tests use the environment.
        variables = [f"PROCFILE={procfile}", f"LOG_DIR={self.logs}", "RUN_STAMP="]
        with self._output.open("wb") as out:
            self.process = subprocess.Popen(
                ["make", "--no-print-directory", "run", *variables], env=os.environ | {"MAKEFLAGS": ""},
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
        logs = "".join(path.read_text() for path in self.logs.iterdir())
        return [int(port) for port in re.findall(r"^ready id=.* dns=127.0.0.1:([0-9]+)", logs, re.M)]

    def lines_without_warnings(self) -> list[str]:
        """Return the lines of the output, except the warnings that a node on a busy machine may log."""
        return [line for line in self.output().splitlines() if not re.match(r"n\d +\| \S+ WARNING ", line)]


@pytest.fixture
def playground(tmp_path: Path) -> Iterator[Playground]:
    playground = Playground(tmp_path)
    yield playground
    with suppress(ProcessLookupError):
        os.killpg(playground.process.pid, signal.SIGKILL)
    playground.process.wait()


@pytest.mark.quick
def test_output_is_only_the_welcome_and_the_logs_are_in_files(playground: Playground) -> None:
    playground.wait_for("Press Ctrl-C to stop")
    welcome = playground.lines_without_warnings()
    assert welcome[0].startswith(f"3 nodes are running and resolve {NAME}.")
    assert welcome[-2:] == [f"The logs are in {playground.logs}.", "Press Ctrl-C to stop."]
    assert " INFO " in (playground.logs / "n1.log").read_text()
    assert "Connection refused" not in (playground.logs / "hello.log").read_text()

    playground.interrupt()
    playground.process.wait(40)
    assert playground.lines_without_warnings() == welcome
    assert (playground.logs / "n3.log").read_text().endswith("exited (code 0)\n")


def test_printed_commands_work_and_killing_one_node_keeps_the_others(playground: Playground, require_tool) -> None:
    require_tool("dig", "bind9-dnsutils")
    dig = playground.wait_for(r"  (dig @[^\n]*)")[1]
    resolve = playground.wait_for(r"  ([^\n]*discovery resolve [^\n]*)")[1]
    assert _run(dig) == "127.0.0.1\n"
    assert _run(resolve) == f"{NAME}. 1 IN A 127.0.0.1\n"

    assert len(playground.dns_ports()) == 3
    pid = int(_run(f"pgrep -o -f 'discovery serve --id n1 --data-dir {playground.data}'"))
    os.kill(pid, signal.SIGKILL)
    playground.wait_for(r"n1 +\| exited \(SIGKILL\); the other processes keep running")
    eventually(lambda: sum(map(_resolves, playground.dns_ports())) == 2, what="answers from two nodes")

    playground.interrupt()
    playground.process.wait(40)
    assert (playground.logs / "n3.log").read_text().endswith("exited (code 0)\n")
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
