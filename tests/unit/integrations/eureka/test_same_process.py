"""A new Eureka process is not taken for the one that has crashed."""

from tests.unit.api.agents.test_same_process import (
    TIMESTAMPS,
    crashes,
    edge,
    lose,
    register_eureka,
    send_eureka_heartbeat,
    start,
)

__all__ = ["edge"]


async def test_heartbeat_of_a_new_eureka_process_hides_no_crash(edge, registry):
    await start(edge, "eureka")
    await lose(registry, "eureka")
    await send_eureka_heartbeat(edge, next(TIMESTAMPS))
    await start(edge, "eureka")
    assert crashes(registry) == 1


async def test_new_eureka_process_that_starts_out_of_service_hides_no_crash(edge, registry):
    await start(edge, "eureka")
    await lose(registry, "eureka")
    await register_eureka(edge, next(TIMESTAMPS), overriddenStatus="OUT_OF_SERVICE")
    assert registry.store.intent("default", "web", "web").holds == ("drain",)
    assert crashes(registry) == 1
