"""Fixtures that serve the API from the real store, without Raft."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from discovery import feature_levels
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


@pytest.fixture(params=[feature_levels.EXACT, feature_levels.LEVEL], ids="level{}".format)
def level(request: pytest.FixtureRequest, registry: MemoryRegistry) -> int:
    """Run a test at the level of release 0.1.0, which has no Batch command, and at the current one."""
    registry.level = request.param
    return registry.level


@pytest.fixture
async def client(registry: MemoryRegistry) -> AsyncIterator[Client]:
    """A client of a node that serves ``registry``."""
    async with serving(registry) as connected:
        yield connected
