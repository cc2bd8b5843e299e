"""A process that stops during an outage must tell its host's agent before it runs out of time."""

import asyncio
import threading

import pytest

from discovery.client import async_http, http, runner
from discovery.client.protocol import Sleep, drive, drive_async
from discovery.client.registration_state import DEREGISTER_TIMEOUT_S, RegistrationState

AGENT = "http://127.0.0.1:8500"
SERVERS = [AGENT, *(f"https://10.0.0.{number}:8500" for number in range(1, 6))]


class Outage:
    """Servers that never respond, on a simulated clock. The process is told to stop during one attempt."""

    def __init__(self, stops_in_attempt):
        self.state = RegistrationState("/web", {}, None, lambda _: None)
        self.now = 0.0
        self.stopped_at = None
        self.heard_after_s = {}
        self._attempts_left = stops_in_attempt

    def attempt(self, url, method, path, timeout_s):
        self._attempts_left -= 1
        if self._attempts_left == 0:
            self.state.leave()
            self.stopped_at = self.now
        if url == AGENT and self.stopped_at is not None:
            self.heard_after_s.setdefault(f"{method} {path}", self.now - self.stopped_at)
        self.now += timeout_s
        raise TimeoutError

    def sleep(self, step):
        self.now += max(0.0, step.seconds)


@pytest.fixture(params=["blocking", "asyncio"])
def keep(request, monkeypatch):
    def blocking(outage, drain_s):
        def attempt(connection, method, path, body, headers, timeout_s, read_body, attempts):
            outage.attempt(connection.url, method, path, timeout_s)

        def perform(step):
            return outage.sleep(step) if isinstance(step, Sleep) else runner.perform(client, threading.Event(), step)

        monkeypatch.setattr(http.Connection, "request", attempt)
        client = http.Client(SERVERS)
        drive(outage.state.keep(lambda: outage.now, drain_s), perform)

    def with_asyncio(outage, drain_s):
        async def attempt(step):
            outage.attempt(step.url, step.request.method, step.request.path, step.request.timeout_s)

        async def perform(step):
            return outage.sleep(step) if isinstance(step, Sleep) else await client.perform(step)

        client = async_http.AsyncClient(SERVERS)
        monkeypatch.setattr(client, "_request", attempt)
        asyncio.run(drive_async(outage.state.keep(lambda: outage.now, drain_s), perform))

    return blocking if request.param == "blocking" else with_asyncio


@pytest.mark.parametrize("attempt", [1, 3, 8])
def test_agent_hears_of_a_stop_in_time(keep, attempt):
    outage = Outage(attempt)
    outage.state.lease = "aa"

    keep(outage, None)

    assert outage.heard_after_s["DELETE /web?lease=aa"] < DEREGISTER_TIMEOUT_S


@pytest.mark.parametrize("drain_s", [0, 5, 20])
def test_agent_hears_of_a_drain_and_the_stop_in_time(keep, drain_s):
    outage = Outage(2)
    outage.state.lease = "aa"

    keep(outage, drain_s)

    assert outage.heard_after_s["PUT /web/status?lease=aa"] < DEREGISTER_TIMEOUT_S
    # `discovery run` waits both before it signals the command and after the command has exited.
    assert drain_s <= outage.heard_after_s["DELETE /web?lease=aa"] < drain_s + 2 * DEREGISTER_TIMEOUT_S


def test_queued_registration_is_withdrawn_in_time(keep):
    outage = Outage(2)

    keep(outage, 0)

    assert outage.heard_after_s["DELETE /web?if_revision=0"] < 2 * DEREGISTER_TIMEOUT_S
