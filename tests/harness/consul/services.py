"""Sample services for a deployment, and views of them in the catalog."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Final

from harness.consul.host import Host, Program
from harness.waiting import eventually

WEB_PORT: Final = 8080
WAIT_S: Final = 60.0


@contextlib.contextmanager
def web_server(host: Host) -> Iterator[Program]:
    """Run an HTTP server on all addresses of a host. It responds to ``GET /`` with the host's name."""
    (host.folder / "index.html").write_text(host.name)
    with host.running(sys.executable, "-m", "http.server", str(WEB_PORT)) as server:
        eventually(lambda: host.request("GET", "/", port=WEB_PORT).status == 200, WAIT_S, "the web server")
        yield server


@contextlib.contextmanager
def registered(host: Host, name: str, **fields: object) -> Iterator[None]:
    """Register a service at the host's agent, without an ID or an address, for the duration of the block."""
    host.call("PUT", "/v1/agent/service/register", {"Name": name, "Port": WEB_PORT, **fields})
    try:
        yield
    finally:
        if host.agent.process:
            host.request("PUT", f"/v1/agent/service/deregister/{name}")


def passing_nodes(reader: Host, service: str, query: str = "") -> list[str]:
    """Return the nodes that have a passing instance of a service, sorted. ``query`` adds URL parameters."""
    response = reader.request("GET", f"/v1/health/service/{service}?passing&{query}")
    if response.status >= 500:
        raise ConnectionError(response.body)  # during an election
    return sorted(entry["Node"]["Node"] for entry in response.json())


def wait_passing(reader: Host, service: str, *hosts: Host, query: str = "", timeout_s: float = WAIT_S) -> None:
    """Wait until exactly ``hosts`` have a passing instance of a service."""
    names = sorted(host.name for host in hosts)
    try:
        eventually(lambda: passing_nodes(reader, service, query) == names, timeout_s, f"{service} to pass on {names}")
    except TimeoutError as error:
        error.add_note(reader.request("GET", f"/v1/health/service/{service}").body.decode())
        raise
