"""Steady calls with every adapter to three uvicorn providers, which are killed, deployed and frozen."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from discovery.client import Client
from harness.cluster.callers import FAILURES, LIBRARIES, caller
from harness.cluster.nodes import HOST, free_port
from harness.cluster.processes import children
from harness.cluster.requirements import require_client
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
ROUNDS = int(os.environ.get("CALL_ROUNDS", "20"))
TIMEOUT_S = 5
APPLICATION = """
import os

deliveries = os.open("deliveries", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

async def app(scope, receive, send):
    if scope["type"] == "http":
        os.write(deliveries, f"{scope['method']} {scope['path']}\\n".encode())
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"ok"})
"""
_numbers = itertools.count()


class Outcome(NamedTuple):
    library: str
    method: str
    started: float
    ended: float
    error: Exception | None


class Provider:
    """Uvicorn with its default settings, under ``discovery run``."""

    def __init__(self, folder, service, client):
        self.port = free_port()
        run = f"run {service} --address {HOST} --port http={self.port} --check-http http/ --drain 1".split()
        server = [require_client("uvicorn"), "--port", str(self.port), "--log-level", "error", "application:app"]
        self.process = subprocess.Popen([sys.executable, "-m", "discovery", *run, "--", *server], cwd=folder)
        eventually(lambda: any(instance.port == self.port for instance in client.instances(service)), 120)
        self._pids = [self.process.pid, *children(self.process.pid)]

    def signal_all(self, number):
        for pid in self._pids:
            os.kill(pid, number)

    def kill(self):
        if self.process.poll() is None:
            self.signal_all(signal.SIGKILL)
            self.process.wait()


class Traffic:
    """Three providers, and for each library one caller that sends GET and one that sends POST."""

    def __init__(self, folder, stack):
        self._folder, self._stack, self._service = folder, stack, f"orders-{next(_numbers)}"
        self._client = stack.enter_context(Client())
        self._stop, self.outcomes = threading.Event(), []
        (folder / "application.py").write_text(APPLICATION)
        self.providers = [self.start_provider() for _ in range(3)]
        pool = stack.enter_context(ThreadPoolExecutor(2 * len(LIBRARIES)))
        stack.callback(self._stop.set)
        self._callers = [pool.submit(self._call, *each) for each in itertools.product(LIBRARIES, ("GET", "POST"))]
        self.wait_for_calls(20)

    def start_provider(self):
        provider = Provider(self._folder, self._service, self._client)
        self._stack.callback(provider.kill)
        return provider

    def _call(self, library, method):
        with caller(library, [self._service], TIMEOUT_S) as call:
            while not self._stop.wait(0.01):
                started, error = time.monotonic(), None
                try:
                    assert call(method, f"http://{self._service}/{next(_numbers)}", None).text == "ok"
                except FAILURES as failure:
                    error = failure
                self.outcomes.append(Outcome(library, method, started, time.monotonic(), error))

    def wait_for_calls(self, count):
        """Wait until every caller has made so many more calls."""
        first = len(self.outcomes)

        def is_done():
            counts = Counter(outcome[:2] for outcome in self.outcomes[first:])
            return len(counts) == len(self._callers) and min(counts.values()) >= count

        eventually(is_done, 120, "more calls")

    def wait_until_unlisted(self, provider):
        eventually(lambda: all(each.port != provider.port for each in self._client.instances(self._service)), 120)

    def finish(self):
        """Stop the callers, check that no POST was delivered twice, and return the failed calls."""
        self._stop.set()
        for future in self._callers:
            future.result()
        posts = [line for line in (self._folder / "deliveries").read_text().splitlines() if line.startswith("POST")]
        assert len(posts) == len(set(posts)) > 0
        return [outcome for outcome in self.outcomes if outcome.error]


@pytest.fixture
def traffic(secured, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Traffic(tmp_path, stack)


def test_kills_fail_only_the_posts_in_flight(traffic, print_result):
    kills = []
    for _ in range(ROUNDS):
        started = time.monotonic()
        traffic.providers.pop(0).kill()
        kills.append((started, time.monotonic() + 0.2))  # the kernel closes the sockets of the server a little later
        traffic.providers.append(traffic.start_provider())
        traffic.wait_for_calls(20)

    failed = traffic.finish()
    print_result(f"{ROUNDS} kills failed {len(failed)} of {len(traffic.outcomes)} calls")
    assert [call for call in failed if call.method == "GET"] == []
    assert [call for call in failed if not any(call.started < end and call.ended > start for start, end in kills)] == []


def test_rolling_deployments_fail_no_call(traffic, print_result):
    for _ in range(ROUNDS * len(traffic.providers)):
        old = traffic.providers.pop(0)
        old.process.terminate()
        traffic.providers.append(traffic.start_provider())
        old.process.wait(60)

    failed = traffic.finish()
    print_result(f"{ROUNDS} deployments failed {len(failed)} of {len(traffic.outcomes)} calls")
    assert failed == []


def test_frozen_provider_costs_each_caller_one_timeout(traffic):
    frozen = traffic.providers[0]
    frozen.signal_all(signal.SIGSTOP)
    traffic.wait_until_unlisted(frozen)
    traffic.wait_for_calls(20)

    failed = traffic.finish()
    slow = Counter(call[:2] for call in traffic.outcomes if call.ended - call.started >= TIMEOUT_S)
    assert slow == dict.fromkeys(itertools.product(LIBRARIES, ("GET", "POST")), 1)
    assert sorted(call[:2] for call in failed) == sorted((library, "POST") for library in LIBRARIES)
