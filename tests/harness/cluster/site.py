"""An edge and a ``discovery run`` client that keep running while a test breaks and recovers their cluster."""

import contextlib
import http.client
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from harness.cluster.edges import Edge, running_edge
from harness.cluster.nodes import Node
from harness.waiting import eventually

CLIENT_PATH: Final = "namespaces/default/services/live/instances/live-0"
CLIENT_ADDRESS: Final = "10.0.0.20"
PROBE_S: Final = 0.05


@contextlib.contextmanager
def probing(*checks: Callable[[], None]) -> Iterator[None]:
    """Repeat each check in a thread during the block. Connection errors are ignored; failed assertions are raised."""
    stop = threading.Event()

    def repeat(check: Callable[[], None]) -> None:
        while not stop.wait(PROBE_S):
            with contextlib.suppress(OSError, http.client.HTTPException):
                check()

    with ThreadPoolExecutor(len(checks)) as threads:
        results = [threads.submit(repeat, check) for check in checks]
        try:
            yield
        finally:
            stop.set()
            for result in results:
                result.result()


@contextlib.contextmanager
def _running_client(urls: Sequence[str]) -> Iterator[None]:
    command = [sys.executable, "-P", "-m", "discovery", "run", "live", "--id", "live-0", "-a", CLIENT_ADDRESS]
    command += ["--ttl", "9", *(f"--server={url}" for url in urls), "--", "sleep", "600"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as client:  # noqa: S603
        try:
            yield
        finally:
            client.terminate()


@contextlib.contextmanager
def live_site(folder: Path, nodes: Sequence[Node]) -> Iterator[Edge]:
    """Run an edge and the client of service ``live``, and register the permanent service ``fixed``.

    The edge must resolve both throughout the block. Afterwards it must follow the cluster, and the client's heartbeats
    must be accepted.
    """
    urls = [node.url for node in nodes]
    assert nodes[0].register("fixed", "fixed-0", "10.0.0.21", ttl=None).status == 201
    with _running_client(urls), running_edge(folder, urls) as edge:
        eventually(lambda: edge.query("live.default").addresses == [CLIENT_ADDRESS], what="the client at the edge")

        def resolves() -> None:
            for name in ("live.default", "fixed.default"):
                response = edge.query(name)
                assert response.addresses, f"the edge returned {response.rcode} for {name}"

        with probing(resolves):
            yield edge
            node = next(node for node in nodes if node.process is not None)
            eventually(lambda: node.register("recovered", "0", "10.0.0.22", ttl=None).status < 300, what="a write")
            eventually(lambda: edge.query("recovered.default").addresses, what="a new name at the edge")
            _wait_for_heartbeat(node)
            eventually(lambda: edge.query("live.default").addresses == [CLIENT_ADDRESS], what="the client's address")


def _wait_for_heartbeat(node: Node) -> None:
    remaining_ttls: list[float] = []

    def renewed() -> bool:
        if (remaining := node.request("GET", CLIENT_PATH).json().get("lease", {}).get("remaining")) is not None:
            remaining_ttls.append(remaining)
        return bool(remaining_ttls) and remaining_ttls[-1] > min(remaining_ttls)

    eventually(renewed, what="a heartbeat of the client")
