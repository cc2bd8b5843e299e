"""An operator who follows the manual's pages at one host of a cluster from ``discovery init`` and ``join``."""

import contextlib
import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster import stand_ins
from harness.cluster.hosts import NETWORK, in_namespace
from harness.cluster.requirements import require_tool
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.guides import Page, Step, Terminal
from harness.waiting import eventually

EDGE: Final = "worker"
CONFIG: Final = "/etc/discovery/discovery.toml"
WAIT_S: Final = 60
_PRINTED_TOKEN: Final = re.compile(r"(discovery-(?:node|edge|login)-)\S+")
_QUERY: Final = re.compile(r"dig |curl (?!.*-X )|kubectl get |discovery (status|sync status|explain)\b")


class Operator:
    """A person with one shell on each machine. A command without a host in its prompt runs on ``host``.

    Attributes:
        replacements: texts of the pages, such as addresses, and what the test has in their place.
    """

    def __init__(self, hosts: Sequence[Machine], host: str) -> None:
        self.machines = {machine.name: machine for machine in hosts}
        self.host = self.machines[host]
        self.is_edge = host == EDGE
        self.replacements = {"10.0.0.": f"{NETWORK}."}
        self._terminals = {machine.name: Terminal(machine.folder, self.replacements, machine) for machine in hosts}
        self._pasted: dict[str, str] = {}
        for terminal in self._terminals.values():
            terminal.run('unset -f consul; curl() { command curl --silent --show-error --fail-with-body "$@"; }')

    def follow(self, page: Page, *titles: str) -> list[str]:
        """Write the files and run the commands below the headings. Return the output of each command."""
        outputs = []
        for block in (block for title in titles for block in page.blocks(title)):
            if block.file:
                self.write(block.file, block.text)
            outputs += [self.step(step) for step in block.steps(self.is_edge)]
        return outputs

    def step(self, step: Step) -> str:
        """Run a step, which must succeed or print what the page shows. Like a user, repeat a query until it does."""
        terminal = self._terminals[step.host or self.host.name]
        command = re.sub(r"discovery-\w+-…", lambda token: self._pasted[token[0]], terminal.localize(step.command))
        step = Step(step.host, command, [*map(terminal.localize, step.output)])
        lines: list[str] = []

        def attempt() -> bool:
            status, lines[:] = terminal.run(command)
            is_empty = command.startswith(("dig", "kubectl get")) and not lines
            if not (step.matches(lines) if step.output else status == 0 and not is_empty):
                raise OSError("\n".join([f"{step}: exit status {status}", *lines]))
            return True

        eventually(attempt, WAIT_S, command) if _QUERY.match(command) else attempt()
        output = "\n".join(lines)
        self._pasted |= {f"{match[1]}…": match[0] for match in _PRINTED_TOKEN.finditer(output)}
        return output

    def run(self, command: str, host: str = "") -> str:
        """Run a command that is not on a page, and return its output. Raises :class:`OSError` if it fails."""
        terminal = self._terminals[host or self.host.name]
        status, lines = terminal.run(terminal.localize(command))
        if status:
            raise OSError("\n".join([f"{command}: exit status {status}", *lines]))
        return "\n".join(lines)

    def expect(self, command: str, *lines: str) -> None:
        """Repeat a command until it prints the lines, in which ``…`` matches anything."""
        terminal = self._terminals[self.host.name]
        step = Step("", terminal.localize(command), [*map(terminal.localize, lines)])

        def prints() -> bool:
            if not step.matches(found := terminal.run(step.command)[1]):
                raise OSError("\n".join(found))
            return True

        eventually(prints, WAIT_S, str(step))

    def resolves(self, name: str, *answers: str) -> None:
        """Wait until the host's DNS gives these answers, in sorted order. ``name`` may be followed by a type."""
        self.expect(f"dig @127.0.0.1 -p 8600 +short {name} | sort", *answers)

    def localize(self, text: str) -> str:
        """Return a text of a page with the replacements."""
        return self._terminals[self.host.name].localize(text)

    def path(self, name: str, host: str = "") -> Path:
        """Return where the test finds a file of the host's ``/etc`` or home directory."""
        return self.machines[host or self.host.name].folder / (name[1:] if name.startswith("/etc/") else f"home/{name}")

    def write(self, name: str, text: str, host: str = "") -> None:
        """Write a file on the host. Text for the daemon's configuration is added to its tables."""
        file, text = self.path(name, host), self.localize(text)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(_merged(file.read_text(), text) if name == CONFIG else text)

    def inside(self) -> contextlib.AbstractContextManager[None]:
        """Give this thread, and the servers that it starts, the host's network during the block."""
        return in_namespace(self.host.network.names[self.host.number])

    def logs(self, tail: int = 0) -> str:
        """Return the distinct lines that the daemons and the shells have logged, or the last characters of each log."""
        folders = [machine.folder for machine in self.machines.values()]
        files = [folder / name for folder in folders for name in ("lib/discovery/discovery.log", "terminal.log")]
        texts = {file: "\n".join(dict.fromkeys(file.read_text().splitlines())) for file in files if file.exists()}
        return "".join(f"--- {file}\n{text[-tail:]}\n" for file, text in texts.items())

    def close(self) -> None:
        """Close the shells."""
        for terminal in self._terminals.values():
            terminal.close()


def _merged(old: str, new: str) -> str:
    document = tomllib.loads(old)
    for key, value in tomllib.loads(new).items():
        document[key] = document.get(key, {}) | value if isinstance(value, dict) else value
    return _toml(document)


def _toml(table: Mapping[str, Any], prefix: str = "") -> str:
    tables = {key: value for key, value in table.items() if isinstance(value, dict)}
    names = {key: json.dumps(key) if "." in key else key for key in table}
    text = "".join(f"{names[key]} = {json.dumps(value)}\n" for key, value in table.items() if key not in tables)
    return text + "".join(f"[{prefix}{key}]\n{_toml(value, f'{prefix}{key}.')}" for key, value in tables.items())


@contextlib.contextmanager
def operating(
    folder: Path, host: str, *, nodes: int = 1, others: Sequence[str] = (), init: str = "", edge: bool = False
) -> Iterator[Operator]:
    """Set up the nodes n1, n2, ... on empty machines, and yield an operator at ``host``. Fail on a logged traceback.

    Args:
        host: a machine's name. With :data:`EDGE`, that joins as an edge, and the operator brings a token there.
        others: the names of further machines, which stay empty.
        init: options of ``discovery init``.
        edge: add the edge even if the operator is elsewhere.
    """
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")
    names = [f"n{number + 1}" for number in range(nodes)] + [EDGE] * (edge or host == EDGE)
    with (
        machines(folder, [*names, *others]) as hosts,
        stand_ins.installed(folder, hosts),
        contextlib.closing(Operator(hosts, host)) as operator,
    ):
        try:
            join_node, join_edge = join_commands(operator.step(Step("n1", f"discovery init {init}", [])))[:2]
            for name in names[1:]:
                operator.run(join_edge if name == EDGE else join_node, name)
            if operator.is_edge:
                operator.follow(Page("guides/commands.md"), "On an edge")
            yield operator
            assert "Traceback" not in operator.logs()
        finally:
            print(operator.logs(3000))  # pytest shows it after a failure
