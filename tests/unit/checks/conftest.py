"""Run the tests on uvloop, like nodes and edges. Its transports differ from those of asyncio."""

from __future__ import annotations

import uvloop


def pytest_asyncio_loop_factories(config, item):
    return {"uvloop": uvloop.new_event_loop}
