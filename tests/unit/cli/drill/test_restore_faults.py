"""A drill says so if it could not bring a node back."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from discovery.cli.drill.cluster import ClusterError
from discovery.cli.drill.context import DrillContext


async def test_node_that_stays_down_after_its_start_command_is_named():
    lines = []
    context = Mock(progress=lines.append, injector=AsyncMock())
    context._active_faults = {"n2": (SimpleNamespace(action="kill", confirmed=True), 0.0)}
    context.target.wait_ready = AsyncMock(side_effect=ClusterError("connection refused"))

    await DrillContext.restore(context)

    assert lines == ["n2 is not ready after the start command; if it stays so, start it yourself: connection refused"]
