"""Fixtures that serve the API from the real store, without Raft."""

from collections.abc import AsyncIterator

import pytest

from harness.api.registry import MemoryRegistry
from harness.api.server import Client, serving


@pytest.fixture
def registry() -> MemoryRegistry:
    """The registry behind the API."""
    return MemoryRegistry()


@pytest.fixture
def agent_scope(registry: MemoryRegistry) -> None:
    """Give the registry the feature level and the settings of a new cluster."""
    registry.enable_agents()


@pytest.fixture
async def client(registry: MemoryRegistry) -> AsyncIterator[Client]:
    """A client of a node that serves ``registry``."""
    async with serving(registry) as connected:
        yield connected
