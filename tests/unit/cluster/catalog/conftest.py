"""Fixtures that serve the API from the real store, without Raft."""

from harness.api.fixtures import agent_scope, client, registry

__all__ = ["agent_scope", "client", "registry"]
