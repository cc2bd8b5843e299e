"""``dns.linger``: a real node keeps answering DNS for a while after SIGTERM."""

import signal
import time
from pathlib import Path

import pytest

from discovery.base.limits import DNS_LINGER_S_MAX
from discovery.supervisor.main import DRAIN_TIMEOUT_S, FORCE_STOP_AFTER_S
from harness.cluster.nodes import running_node
from harness.cluster.processes import alive
from harness.waiting import eventually


def test_dns_answers_after_http_has_stopped_until_a_second_signal(tmp_path: Path) -> None:
    with running_node(tmp_path, options=("--dns-linger", "20s")) as node:
        node.register("web", "web-0", "10.0.0.7", ttl=None)
        process = node.node_process()
        assert node.process is not None
        node.process.send_signal(signal.SIGTERM)
        eventually(lambda: not alive(process), what="the node process to exit")
        exited = time.monotonic()
        with pytest.raises(ConnectionRefusedError):
            node.request("GET", "/readyz")
        while time.monotonic() < exited + 2 * FORCE_STOP_AFTER_S:
            assert node.query("web.default").addresses == ["10.0.0.7"]
        assert node.terminate() == 0
        assert "stopping immediately" in node.log()


def test_daemon_exits_when_the_time_has_passed(tmp_path: Path) -> None:
    with running_node(tmp_path, options=("--dns-linger", "2s")) as node:
        started = time.monotonic()
        assert node.terminate() == 0
        assert time.monotonic() - started >= 2


def test_longest_linger_does_not_prolong_the_longest_shutdown() -> None:
    assert DNS_LINGER_S_MAX <= DRAIN_TIMEOUT_S
