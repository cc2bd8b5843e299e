"""The drill's TOML configuration file: a command for each action, and optional node addresses. No I/O.

::

    [commands]                    # for every node; {id} is replaced by the node id
    kill = "ssh {id} sudo systemctl kill -s KILL discovery"
    [nodes.n1]                    # overrides for one node
    kill = ["ssh", "10.0.0.1", "…"]
    dns = "10.0.0.1:53"           # if the address in the catalog is not reachable from here
    [edges]                       # the DNS addresses of edges to query
    worker = "10.0.0.9:53"
    [edge]                        # the edge on this host
    partition = "sudo nft -f /etc/discovery/cut-edge.nft"
    heal = "sudo nft delete table inet drill"
"""

import shlex
from typing import Annotated, Final

import msgspec

from discovery.base.syntax import inputs
from discovery.base.system import user_files

ACTIONS: Final = ("kill", "start", "stop", "pause", "resume", "partition", "heal")
UNDO: Final = {"kill": "start", "stop": "start", "pause": "resume", "partition": "heal"}
CommandLine = str | list[str]


class InvalidPlan(ValueError):
    """The plan file is invalid, or it does not support a requested scenario."""


def expand(line: CommandLine, **values: str) -> list[str]:
    """Return the words of a command, with each ``{NAME}`` replaced by its value."""
    words = shlex.split(line) if isinstance(line, str) else line
    for name, value in values.items():
        words = [word.replace(f"{{{name}}}", value) for word in words]
    return words


class Commands(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A command for each action, as a list or as a string with shell quoting. No shell runs the commands."""

    kill: CommandLine | None = None
    start: CommandLine | None = None
    stop: CommandLine | None = None
    pause: CommandLine | None = None
    resume: CommandLine | None = None
    partition: CommandLine | None = None
    heal: CommandLine | None = None


class Node(Commands, frozen=True, forbid_unknown_fields=True):
    """The commands and addresses of one node."""

    http: str = ""
    dns: str = ""


class Edge(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The commands and addresses of the edge on the drill's host. ``{id}`` is replaced by its name."""

    partition: CommandLine
    heal: CommandLine
    http: str = "http://127.0.0.1:8500"
    dns: str = "127.0.0.1:8600"

    def __post_init__(self) -> None:
        if not all(map(expand, (self.partition, self.heal))):
            raise ValueError("partition and heal must not be empty")


class HostLossTarget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The node or edge whose host ``host-loss`` silences. ``{id}`` is its name, and ``provider`` serves ``{port}``."""

    name: str
    provider: CommandLine
    kill: CommandLine
    start: CommandLine
    port: Annotated[int, msgspec.Meta(ge=1, le=65_535)] = 8099

    def __post_init__(self) -> None:
        if not all(map(expand, (self.provider, self.kill, self.start))):
            raise ValueError("provider, kill and start must not be empty")


class Container(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The commands of ``container-death``. ``provider`` runs the container ``{id}`` as an instance of ``{service}``."""

    provider: CommandLine
    kill: CommandLine

    def __post_init__(self) -> None:
        if not all(map(expand, (self.provider, self.kill))):
            raise ValueError("provider and kill must not be empty")


class FaultPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The plan file. ``timeout`` limits each command, in seconds. ``zone`` overrides the zone in the catalog."""

    commands: Commands = Commands()
    nodes: dict[str, Node] = {}
    timeout: float = 60.0
    zone: str = ""
    edge: Edge | None = None
    host: HostLossTarget | None = None
    container: Container | None = None
    edges: dict[str, str] = {}

    def command(self, action: str, node: str) -> list[str] | None:
        """Return the command for an action on a node, or ``None`` if there is none."""
        line = getattr(self.nodes.get(node), action, None) or getattr(self.commands, action)
        if line is None:
            return None
        return expand(line, id=node)

    def actions(self, node: str) -> frozenset[str]:
        """Return the actions that have a command for a node."""
        return frozenset(action for action in ACTIONS if self.command(action, node))


def parse(text: str) -> FaultPlan:
    """Parse a plan file.

    Raises:
        InvalidPlan: the TOML is invalid, a key is unknown, a value has the wrong type, or a fault has no undo command.
    """
    try:
        document = user_files.parse_toml(text, "")
        if isinstance(document.get("timeout"), str):
            document["timeout"] = inputs.duration_s(document["timeout"])
        plan = msgspec.convert(document, FaultPlan)
        for node in ("", *plan.nodes):
            _check(plan, node)
    except user_files.InvalidFile as error:
        raise InvalidPlan(error.reason) from error
    except inputs.InvalidValue as error:
        raise InvalidPlan(f"timeout {error}") from error
    except ValueError as error:  # covers ValidationError and shlex errors
        raise InvalidPlan(str(error)) from error
    return plan


def _check(plan: FaultPlan, node: str) -> None:
    """Check that every fault has a command that undoes it."""
    actions = plan.actions(node)
    for action, undo in UNDO.items():
        if action in actions and undo not in actions:
            section = f"nodes.{node}" if node else "commands"
            raise ValueError(
                f"{section}: {action!r} without {undo!r}: add that command, so that the drill can undo the fault"
            )
