"""A daemon's event loop goes on while the host's process table is full."""

import asyncio
import threading

from discovery.base.system.tasks import allow_more_threads


async def test_call_waits_for_a_busy_thread_if_no_other_can_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    allow_more_threads()
    loop, release = asyncio.get_running_loop(), threading.Event()
    busy = loop.run_in_executor(None, release.wait, 30)

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        try:
            waiting = loop.run_in_executor(None, int, "7")
        finally:
            release.set()

    assert await busy
    assert await waiting == 7
