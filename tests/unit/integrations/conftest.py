"""An integration extends the API and the command line, so its tests use the fixtures of both."""

from harness.api.fixtures import agent_scope, client, registry
from tests.unit.cli.conftest import cli, patience_for_callers

__all__ = ["agent_scope", "cli", "client", "patience_for_callers", "registry"]
