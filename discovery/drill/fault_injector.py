"""The fault injector protocol, and the injector that runs the operator's commands.

:mod:`discovery.drill.local_injector` has the injector that signals local processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
from typing import Final, Protocol

from discovery.drill.plan import Plan

OUTPUT_CHARS_MAX: Final = 300


class InjectionError(Exception):
    """An action on a node failed or had no effect."""


class FaultInjector(Protocol):
    """The actions that a scenario can perform on a node. An action returns once it appears to be complete."""

    description: str

    def actions(self, node: str) -> frozenset[str]:
        """Return the actions that are available for a node; see :data:`discovery.drill.plan.ACTIONS`."""

    async def perform(self, action: str, node: str) -> None:
        """Perform an action. Raises :class:`InjectionError`."""


class CommandInjector:
    """An injector that runs the plan's commands without a shell.

    The node and the action are also passed in ``DISCOVERY_DRILL_NODE`` and ``DISCOVERY_DRILL_ACT``.
    """

    description = "the commands in the --config file"

    def __init__(self, plan: Plan) -> None:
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
