"""Do for a Consul agent what ``discovery run --drain`` does: register a server, send heartbeats, and drain it.

``python -m harness.bench.consul_run AGENT_URL SERVICE PORT plain|mesh COMMAND...``
"""

import signal
import socket
import subprocess
import sys
import threading
import time
from typing import Any, Final

import requests

from harness.cluster.requirements import require_client
from harness.waiting import eventually

TTL_S, DRAIN_S = 15, 5
_TIMEOUT_S: Final = 60
_PROXY_PORT: Final = 22000  # Consul's default range is also that of our sidecars


def _is_listening(port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


def _main(agent_url: str, service: str, port: str, kind: str, *command: str) -> None:
    def put(path: str, body: dict[str, Any] | None = None) -> None:
        requests.put(f"{agent_url}/v1/agent/{path}", json=body, timeout=_TIMEOUT_S).raise_for_status()

    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    processes = [subprocess.Popen(command)]  # noqa: S603
    eventually(lambda: _is_listening(int(port)), _TIMEOUT_S, "the server to listen")
    sidecar = {"Connect": {"SidecarService": {"Port": _PROXY_PORT}}} if kind == "mesh" else {}
    put("service/register", {"Name": service, "Port": int(port), "Check": {"TTL": f"{TTL_S}s"}, **sidecar})
    if sidecar:
        proxy = [require_client("consul"), "connect", "proxy", f"-http-addr={agent_url}", f"-sidecar-for={service}"]
        processes.append(subprocess.Popen(proxy))  # noqa: S603
        eventually(lambda: _is_listening(_PROXY_PORT), _TIMEOUT_S, "the proxy to listen")
    while not stopping.is_set():
        put(f"check/pass/service:{service}")
        stopping.wait(TTL_S / 3)
    put(f"service/maintenance/{service}?enable=true")
    time.sleep(DRAIN_S)
    put(f"service/deregister/{service}")
    for process in processes:
        process.terminate()
        process.wait()


if __name__ == "__main__":
    _main(*sys.argv[1:])
