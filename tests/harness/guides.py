"""Read the examples of a manual page, and run them in one shell or on several machines."""

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from harness.cluster.hosts import NETWORK
from harness.cluster.requirements import CLIENTS
from harness.cluster.setup_hosts import Machine, join_commands
from harness.consul.sync import environment
from harness.dev.tree import ROOT
from harness.waiting import eventually

_END: Final = "exit status:"
_QUERY: Final = re.compile(r"(sleep \d+; )?(dig|discovery status|discovery events)\b")


class Step(NamedTuple):
    """A command of a page, and the lines that it prints. ``host`` is the name in its prompt, or empty."""

    host: str
    command: str
    output: list[str]

    def matches(self, lines: Sequence[str]) -> bool:
        """Return whether ``lines`` are the page's output. ``…`` matches anything, including further lines."""
        pattern = re.escape("\n".join(self.output)).replace("…", ".*")
        return re.fullmatch(pattern, "\n".join(lines), re.S) is not None


class Block(NamedTuple):
    """A code block of a page."""

    language: str
    text: str

    @property
    def file(self) -> str:
        """The file that a comment in the first line names, or an empty string."""
        match = re.match(r"# (\S+\.\w+)\n", self.text)
        return match[1] if match else ""

    def steps(self, is_edge: bool = False) -> list[Step]:
        """Return the commands of an ``sh`` or ``console`` block. ``NAME=A  # on an edge: B`` depends on the host."""
        text = self.text.replace("\\\n", "")
        if is_edge:
            text = re.sub(r"=\S+ +# on an edge: (\S+)$", r"=\1", text, flags=re.M)
        return {"sh": _script_steps, "console": _console_steps}.get(self.language, lambda _: [])(text)


def _console_steps(text: str) -> list[Step]:
    found: list[Step] = []
    for line in text.splitlines():
        if prompt := re.match(r"(\w*)\$ (.*)", line):
            found.append(Step(prompt[1], prompt[2], []))
        else:
            found[-1].output.append(line)
    return found


def _script_steps(text: str) -> list[Step]:
    found, command = [], ""
    for line in text.splitlines():
        command = f"{command}\n{line}" if command else re.sub(r"(^| +)# .*", "", line)
        if command and _is_complete(command):
            found.append(Step("", command, []))
            command = ""
    return found


def _is_complete(command: str) -> bool:
    if document := re.search(r"<<'?(\w+)", command):
        return command.endswith(f"\n{document[1]}")
    try:
        return bool(shlex.split(command))
    except ValueError:  # a quotation continues on the next line
        return False


def _sections(page: str) -> list[tuple[str, list[Block]]]:
    """Return each heading with the blocks up to the next one of any level."""
    found: list[tuple[str, list[Block]]] = [("", [])]
    for title, language, text in re.findall(r"^#+ ([^\n]+)$|^```(\w*)\n(.*?)^```$", page, re.M | re.S):
        found.append((title, [])) if title else found[-1][1].append(Block(language, text))
    return found


class Page:
    """A page below ``docs/``. ``tests/unit/project/test_guides.py`` finds the tests of a page by this class's name."""

    def __init__(self, name: str) -> None:
        self.text = (ROOT / "docs" / name).read_text()
        self.sections = _sections(self.text)

    def blocks(self, title: str, language: str | None = None) -> list[Block]:
        """Return the blocks below the first heading with this title, or those in one language."""
        blocks = next(blocks for heading, blocks in self.sections if heading == title)
        found = [block for block in blocks if language in (None, block.language)]
        assert found, f"{title} has no such block"
        return found

    def steps(self, title: str, is_edge: bool = False) -> list[Step]:
        """Return the commands of all blocks below a heading."""
        return [step for block in self.blocks(title) for step in block.steps(is_edge)]


def steps(page: str, title: str) -> list[Step]:
    """Return the steps of the ``console`` blocks between a heading and the next one of any level."""
    blocks = next(blocks for heading, blocks in _sections(page) if heading == title)
    found = [step for block in blocks if block.language == "console" for step in block.steps()]
    assert found
    return found


def commands(page: str, title: str) -> list[tuple[str, list[str]]]:
    """Return the commands under a heading, each with its output."""
    return [(step.command, step.output) for step in steps(page, title)]


class Terminal:
    """A shell that runs the page's commands, with its addresses and paths replaced."""

    def __init__(self, folder: Path, replacements: dict[str, str], machine: Machine | None = None) -> None:
        self.log = folder / "terminal.log"
        self._replacements = replacements
        argv, env = (machine.argv("bash"), machine.environment) if machine else (["/bin/bash"], environment(folder))
        with self.log.open("ab") as log:
            self._shell = subprocess.Popen(  # noqa: S603
                argv, cwd=folder, env=env, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                start_new_session=True,
            )  # fmt: skip
        self.run(f'consul() {{ {CLIENTS}/bin/consul "$@" >&2; }}')

    def localize(self, text: str) -> str:
        """Return a text of the page with the replacements."""
        pattern = "|".join(rf"{re.escape(old)}\b" for old in sorted(self._replacements, key=len, reverse=True))
        return re.sub(pattern, lambda match: self._replacements[match[0]], text)

    def run(self, command: str) -> tuple[int, list[str]]:
        """Run a command as it is, and return its exit status and its lines."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        self._shell.stdin.write(f"{re.sub('(?<!2>&1) &$', ' >&2 &', command)}\necho {_END}$?\n")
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


class Reader:
    """A person who follows a page with one terminal on each machine. A prompt without a name means the first one."""

    def __init__(self, machines: Sequence[Machine]) -> None:
        self._terminals = {host.name: Terminal(host.folder, {"10.0.0.": f"{NETWORK}."}, host) for host in machines}
        self._first = machines[0].name
        self._joins: list[str] = []

    def follow(self, page_steps: Iterable[Step]) -> None:
        """Run each step, and assert that it prints what the page shows. Only queries are repeated."""
        for host, command, output in page_steps:
            terminal = self._terminals[host or self._first]
            step = Step(host, self._paste_token(terminal.localize(command)), list(map(terminal.localize, output)))
            if _QUERY.match(command):
                eventually(lambda: self._run(terminal, step), 60, str(step))  # noqa: B023
            else:
                self._run(terminal, step)

    def _run(self, terminal: Terminal, step: Step) -> bool:
        """Run a step, and raise OSError if its result differs. A step without output must succeed."""
        shows_error = bool(step.output) and step.output[0].startswith("error:")
        status, lines = terminal.run(step.command + " 2>&1" * shows_error)
        if not step.matches(lines) or (status and not step.output):
            raise OSError("\n".join([f"{step}: exit status {status}", *lines, terminal.log.read_text()[-3000:]]))
        self._joins += join_commands("\n".join(lines))
        return True

    def _paste_token(self, command: str) -> str:
        """Complete ``discovery-node-…`` or ``discovery-edge-…`` from the join commands that were printed."""
        tokens = [join.split()[2] for join in self._joins]
        return re.sub(r"(\S+)…", lambda start: next(token for token in tokens if token.startswith(start[1])), command)

    def close(self) -> None:
        """Close all terminals."""
        for terminal in self._terminals.values():
            terminal.close()
