"""Suspects in Envoy's priorities."""

from tests.unit.api.test_suspects import envoy, four_hosts, mark, register

__all__ = ["four_hosts"]


async def test_envoy_does_not_spill_to_a_standby(client, registry):
    register(registry, 3, status="not_ready")
    register(registry, 4, priority=1)
    mark(registry, 1)
    assert await envoy(client) == {2}
    register(registry, 2, status="not_ready")
    assert await envoy(client) == {1}
