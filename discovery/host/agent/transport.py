"""The way in which an agent writes to the registry: a node uses its own, and an edge uses HTTP."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Protocol

from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.store import Store
from discovery.host.agent.entries import Correction, Name, Outcome
from discovery.host.agent.files.model import Definition

CONCURRENT_WRITES_MAX: Final = 16
REFUSAL_RETRY_S: Final = 10.0


class Transport(Protocol):
    """The connection to the registry.

    The methods raise ConsulError or ClientError for a refusal, and any other RegistryError during an outage.
    """

    @property
    def store(self) -> Store:
        """The local state."""

    def describe(self) -> AgentInfo:
        """Return this agent, also during an outage."""

    def agent(self) -> AgentInfo:
        """Return this agent. Raises NotApplied until it can register services."""

    async def catch_up(self) -> None:
        """Wait until the local state is current."""

    async def register(self, definition: Definition) -> None:
        """Register a definition, and wait until the local state shows it."""

    async def deregister(self, name: Name, token: str) -> None:
        """Remove an entry if it exists and is still from this agent's files."""

    async def correct(self, correction: Correction, token: str) -> Outcome:
        """Apply a correction, also before the agent has registered, and wait until the local state shows it."""


async def send_all[T](items: Iterable[T], phase: Callable[[T], object], send: Callable[[T], Awaitable[None]]) -> None:
    """Send the adjacent items of a phase concurrently, so that they share Raft entries. Raises the first error."""
    for _, group in itertools.groupby(items, phase):
        while batch := list(itertools.islice(group, CONCURRENT_WRITES_MAX)):
            errors = await asyncio.gather(*map(send, batch), return_exceptions=True)
            for error in filter(None, errors):
                raise error
