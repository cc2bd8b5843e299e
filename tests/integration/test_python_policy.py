"""A slow request through requests, httpx or aiohttp leaves the policy of its service in force."""

import contextlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.cluster.callers import FAILURES, LIBRARIES, caller
from harness.cluster.cli import run_cli
from harness.cluster.nodes import HOST, free_port

pytestmark = pytest.mark.long
POLICIES = {"split": "service split {} blue=100 green=0", "priority": "service set {} --use-priority"}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/slow":
            self.server.slow_requests.append(self.server.tag)
            self.rfile.read()  # until the caller gives up
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.server.tag.encode())

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def provider(node, service, tag, priority, slow_requests):
    with ThreadingHTTPServer((HOST, port := free_port()), Handler) as server:
        server.tag, server.slow_requests = tag, slow_requests
        node.register(service, f"i{port}", HOST, port=port, tags=[tag], priority=priority, ttl=None)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("library", LIBRARIES)
def test_calls_leave_the_selected_instances_only_when_connections_fail(node, library, policy):
    name, slow_requests = f"{library}-{policy}", []
    green_priority = 1 if policy == "priority" else 0
    with provider(node, name, "green", green_priority, slow_requests), contextlib.ExitStack() as blue:
        for _ in range(2):
            blue.enter_context(provider(node, name, "blue", 0, slow_requests))
        run_cli(*POLICIES[policy].format(name).split())

        with caller(library, [name], timeout_s=2) as call:
            with pytest.raises(FAILURES):
                call("GET", f"http://{name}/slow", None)
            assert slow_requests == ["blue", "blue"]
            assert {call("GET", f"http://{name}/", None).text for _ in range(20)} == {"blue"}

            blue.close()
            assert call("GET", f"http://{name}/", None).text == "green"
