"""The read scheduler, on a clock that only the readers advance."""

import asyncio
import random

import pytest

from discovery.api.http import read_budget
from discovery.base import limits


class Work:
    """Readers whose steps take simulated time."""

    def __init__(self) -> None:
        self.elapsed_s = 0.0
        self.steps: list[str] = []
        read_budget.current().now = lambda: self.elapsed_s

    async def read(self, lane: str, name: str, costs_s: list[float]) -> None:
        await read_budget.wait_in_lane(lane)
        for position, cost_s in enumerate(costs_s):
            if position:
                await read_budget.checkpoint()
            self.elapsed_s += cost_s
            self.steps.append(name)


@pytest.mark.parametrize("seed", range(10))
async def test_iteration_exceeds_the_budget_by_at_most_one_step(seed: int) -> None:
    rng, work, step_s = random.Random(seed), Work(), 0.001
    tasks: list[asyncio.Task[None]] = []
    for _ in range(5_000):
        for _ in range(rng.randrange(30) if len(tasks) < 300 else 0):
            costs_s = [rng.uniform(0, step_s) for _ in range(rng.randrange(10))]
            tasks.append(asyncio.create_task(work.read(str(rng.randrange(1 + 20 * seed)), "", costs_s)))
        if tasks and rng.random() < 0.02:
            rng.choice(tasks).cancel()
        before_s = work.elapsed_s
        await asyncio.sleep(0)
        assert work.elapsed_s - before_s <= limits.READ_TURN_S_MAX + step_s
    assert all(task.cancelled() or task.result() is None for task in tasks)
    assert read_budget.current().is_free()


async def test_oldest_read_of_a_lane_finishes_first() -> None:
    work = Work()
    await asyncio.gather(*(work.read("big", name, [1.0] * 3) for name in "abc"))
    assert "".join(work.steps) == "aaabbbccc"


async def test_other_work_gets_several_iterations_between_read_steps() -> None:
    work = Work()
    reading = asyncio.create_task(work.read("big", "big", [1.0] * 2))
    while not work.steps:  # on a busy machine, `until` lets several iterations pass between checks
        await asyncio.sleep(0)
    for _ in range(read_budget.REST_ITERATIONS):
        await asyncio.sleep(0)
    assert len(work.steps) == 1
    await reading


async def test_crowded_lane_does_not_delay_another() -> None:
    work = Work()
    await asyncio.gather(*(work.read("big", "big", [1.0]) for _ in range(200)), work.read("small", "small", [1.0]))
    assert work.steps.index("small") == 1
