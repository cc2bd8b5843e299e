"""Inject a fault, and confirm that it took effect. A command that exits with 0 does not prove it.

Every fault makes the other nodes lose contact with the node. Every fault except a partition also stops its HTTP API.
The injector here runs the operator's commands; that of :mod:`.local_injector` signals local processes.
"""

import asyncio
import contextlib
import os
import shlex
import signal
from collections.abc import Awaitable, Iterable
from typing import Final, Protocol

import aiohttp

from discovery.api.schema.responses.cluster import Cluster, Member
from discovery.cli.drill.cluster import POLL_S, POLL_TIMEOUT, TargetCluster
from discovery.cli.drill.plan import FaultPlan
from discovery.cli.drill.workload import running

OUTPUT_CHARS_MAX: Final = 300
SILENCE_MS: Final = 1000  # after this long without a response, a node counts as unreachable
_PROBE_TIMEOUT: Final = aiohttp.ClientTimeout(total=SILENCE_MS / 1000)


class InjectionError(Exception):
    """An action on a node failed or had no effect."""


class FaultInjector(Protocol):
    """The actions that a scenario can perform on a node. An action returns once it appears to be complete."""

    description: str

    def actions(self, node: str) -> frozenset[str]:
        """Return the actions that are available for a node; see :data:`discovery.cli.drill.plan.ACTIONS`."""

    async def perform(self, action: str, node: str) -> None:
        """Perform an action. Raises :class:`InjectionError`."""


class CommandInjector:
    """An injector that runs the plan's commands without a shell.

    The node and the action are also passed in ``DISCOVERY_DRILL_NODE`` and ``DISCOVERY_DRILL_ACT``.
    """

    description = "the commands in the --config file"

    def __init__(self, plan: FaultPlan) -> None:
        self._plan = plan

    def actions(self, node: str) -> frozenset[str]:
        """Return the actions for which the plan has a command."""
        return self._plan.actions(node)

    async def perform(self, action: str, node: str) -> None:
        """Run the command and wait for it to exit. Raises :class:`InjectionError` if it fails or times out.

        If the caller is cancelled, it still waits for the command, because a fault that is only partly applied cannot
        be undone reliably.
        """
        command = self._plan.command(action, node)
        if command is None:
            raise InjectionError(f"no command configured to {action} {node}")
        task = asyncio.ensure_future(self._run(command, {"DISCOVERY_DRILL_NODE": node, "DISCOVERY_DRILL_ACT": action}))
        try:
            code, output = await asyncio.shield(task)
        except asyncio.CancelledError:
            with contextlib.suppress(OSError):
                await asyncio.shield(task)
            raise
        except TimeoutError:  # must precede OSError, its base class
            raise InjectionError(f"{shlex.join(command)} timed out after {self._plan.timeout:g} s") from None
        except OSError as error:
            raise InjectionError(f"cannot run {shlex.join(command)}: {error.strerror}") from error
        if code:
            raise InjectionError(f"{shlex.join(command)} exited with code {code}: {output}")

    async def _run(self, command: list[str], env: dict[str, str]) -> tuple[int, str]:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={**os.environ, **env},
            start_new_session=True,  # Ctrl-C must not kill a command that restores a node
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), self._plan.timeout)
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # with its children, which could still apply the fault
            await process.wait()
            raise
        assert process.returncode is not None
        return process.returncode, " ".join(output.decode(errors="replace").split())[-OUTPUT_CHARS_MAX:]


class Fault:
    """The observed effects of one command on one node."""

    def __init__(self, action: str, node: str, members: Iterable[str]) -> None:
        self.action = action
        self.node = node
        # Node id -> why its latest response does not confirm the fault.
        self._unconfirmed = {member: f"{member} has not reported" for member in members}
        if action == "partition":
            del self._unconfirmed[node]
        self.observers = list(self._unconfirmed)

    @property
    def confirmed(self) -> bool:
        """Whether every observer has confirmed the fault."""
        return not self._unconfirmed

    @property
    def unconfirmed_reasons(self) -> str:
        """The observations that contradict the fault."""
        return ", ".join(self._unconfirmed.values())

    def observe(self, observer: str, view: Cluster | None) -> None:
        """Record a node's response to ``GET /api/v1/cluster``; ``None`` means no response.

        A confirmation is final, because a service manager may restart a killed node at once.
        """
        if observer in self._unconfirmed:
            self._unconfirmed[observer] = self._unconfirmed_reason(observer, view)
            if not self._unconfirmed[observer]:
                del self._unconfirmed[observer]

    def _unconfirmed_reason(self, observer: str, view: Cluster | None) -> str:
        if observer == self.node:
            return "" if view is None else f"{observer} still responds to HTTP requests"
        if view is None:
            return f"{observer} does not respond"
        connected = any(member.id == self.node and _in_contact(member) for member in view.members)
        return f"{observer} is still in contact with {self.node}" if connected else ""


def _in_contact(member: Member) -> bool:
    silence_ms = member.last_contact_ms
    return member.alive and silence_ms is not None and silence_ms < SILENCE_MS


async def confirm(
    target: TargetCluster, fault: Fault, timeout_s: float, command: Awaitable[None] | None = None
) -> None:
    """Poll the nodes while ``command`` runs and for up to ``timeout_s`` after it, until the fault is confirmed."""
    done = asyncio.Event()

    async def poll(observer: str) -> None:
        timeout = _PROBE_TIMEOUT if observer == fault.node else POLL_TIMEOUT
        while not done.is_set():
            fault.observe(observer, await target.cluster_view(observer, timeout))
            if fault.confirmed:
                done.set()
            await asyncio.sleep(POLL_S)

    async with running(*map(poll, fault.observers)):
        try:
            if command is not None:
                await command
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(done.wait(), timeout_s)
        finally:
            done.set()
