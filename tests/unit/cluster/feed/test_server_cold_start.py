"""On a cold start, a worker binds the DNS port only after every worker already on it has a copy."""

import time

import pytest

from discovery.base.command import Meta, StartHistory, encode
from discovery.cluster.feed import frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from harness.waiting import until


@pytest.fixture
async def hub(tmp_path):
    """Yield a hub on an empty store with two newly started workers. Only the first is on the port."""
    feed_hub, store = FeedHub(lambda pid: None, time.monotonic, lambda sock: 0), Store()
    store.apply(encode(StartHistory("h1")), Meta(1, 1, 1_000))
    await feed_hub.start(str(tmp_path / "feed"))
    feed_hub.set_store(store)
    feed_hub.set_workers([(0, 4711), (1, 4799)])
    yield feed_hub
    await feed_hub.stop()


def counted(worker):
    return any(isinstance(frame, frames.State) and frame.counted for frame in worker.frames)


async def test_worker_may_not_bind_while_another_has_no_copy(hub, worker, tmp_path):
    """Otherwise some queries would get SERVFAIL although another worker could answer them."""
    second = await worker(str(tmp_path / "feed"), 4799)
    await until(second.has_copy)
    hub.publish_state(True, 0)
    await until(lambda: isinstance(second.frames[-1], frames.State))
    assert not counted(second), "the first worker is on the port but has not connected"
    await worker(str(tmp_path / "feed"), 4711)
    await until(lambda: counted(second))
    assert not hub.lagging_workers()


async def test_worker_may_bind_after_viewless_worker_is_replaced(hub, worker, tmp_path):
    second = await worker(str(tmp_path / "feed"), 4799)
    await until(second.has_copy)
    hub.set_workers([(0, 4712), (1, 4799)])
    hub.publish_state(True, 0)
    await until(lambda: counted(second))
