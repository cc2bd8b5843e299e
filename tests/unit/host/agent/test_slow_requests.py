"""Requests share one timer, and only the slow ones run their action."""

import asyncio

from discovery.host.agent.slow_requests import IfSlow, SlowRequests
from harness.waiting import until


async def test_only_requests_that_still_wait_start_their_action_and_in_order():
    requests, started = SlowRequests(), []

    def request(name):
        async def action():
            started.append(name)

        return IfSlow(requests, action)

    for _ in range(2):  # the timer stops in between
        started.clear()
        with request("quick"):
            await asyncio.sleep(0)
        with request("first"), request("second"):
            await until(lambda: "second" in started)
        assert started == ["first", "second"]


async def test_cancelled_action_leaves_no_reference_cycle(freed):
    has_started = asyncio.Event()

    async def action():
        has_started.set()
        await asyncio.Event().wait()

    with IfSlow(SlowRequests(), action):
        await has_started.wait()

    await freed(lambda item: isinstance(item, IfSlow))
