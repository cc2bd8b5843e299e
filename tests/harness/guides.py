"""Run the ``console`` blocks of a guide in a shell."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Final

from harness.cluster.requirements import require_client
from harness.consul.sync import environment
from harness.waiting import eventually

_END: Final = "exit status:"


def commands(page: str, title: str) -> list[tuple[str, list[str]]]:
    """Return the commands under a heading, each with its output."""
    text = re.split(r"\n##+ ", page.partition(f"\n### {title}\n")[2])[0]
    steps: list[tuple[str, list[str]]] = []
    for line in "".join(re.findall(r"^```console\n(.*?)^```$", text, re.M | re.S)).splitlines():
        if line.startswith("$ "):
            steps.append((line[2:], []))
        else:
            steps[-1][1].append(line)
    assert steps
    return steps


class Terminal:
    """A shell that runs the page's commands, with its addresses and paths replaced."""

    def __init__(self, folder: Path, replacements: dict[str, str]) -> None:
        self.log = folder / "terminal.log"
        self._replacements = replacements
        with self.log.open("ab") as log:
            self._shell = subprocess.Popen(
                ["/bin/bash"], cwd=folder, env=environment(folder), text=True, stdin=subprocess.PIPE,
                stdout=subprocess.PIPE, stderr=log, start_new_session=True,
            )  # fmt: skip
        self.run(f'consul() {{ {require_client("consul")} "$@" >&2; }}')

    def localize(self, text: str) -> str:
        """Return a text of the page with the replacements."""
        pattern = "|".join(rf"{re.escape(old)}\b" for old in sorted(self._replacements, key=len, reverse=True))
        return re.sub(pattern, lambda match: self._replacements[match[0]], text)

    def run(self, command: str) -> tuple[int, list[str]]:
        """Run a command as it is, and return its exit status and its lines."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        self._shell.stdin.write(f"{re.sub(' &$', ' >&2 &', command)}\necho {_END}$?\n")
        self._shell.stdin.flush()
        lines = []
        while _END not in (line := self._shell.stdout.readline()):
            assert line, "the shell has exited"
            lines.append(line.rstrip("\n"))
        unterminated, _, status = line.partition(_END)
        return int(status), [*lines, unterminated] if unterminated else lines

    def step(self, command: str, expected: list[str]) -> None:
        """Run a command of the page. Like a user, wait for an edge to be ready, and repeat a query."""
        command, expected = self.localize(command), list(map(self.localize, expected))
        if command.startswith(("dig", "curl", "discovery sync status")):
            eventually(lambda: self.run(command)[1] == expected, 60, f"{expected} from {command}")
            return
        starts = self.log.read_text().count("ready id=")
        status, lines = self.run(command)
        assert status == 0, f"{command}\n{self.log.read_text()[-3000:]}"
        assert not expected or sorted(lines) == sorted(expected)
        if command.startswith("discovery edge"):
            eventually(lambda: self.log.read_text().count("ready id=") > starts or self.run("kill -0 $!")[0], 60)
            assert self.log.read_text().count("ready id=") > starts, self.log.read_text()[-3000:]

    def close(self) -> None:
        """Kill the shell and its jobs."""
        os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()
