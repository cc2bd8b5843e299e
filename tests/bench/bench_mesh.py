"""Compare a call through two sidecars with a direct call to the same application. Run by ``make bench``.

The caller and the application are on two hosts in network namespaces.
One client makes one call at a time, directly in plain text and through the sidecars in turn. Between sidecars, HTTP
reuses its connections, whereas each TCP connection needs a TLS handshake.

    bench_mesh.py                              run everything (under a minute) and print the tables
    bench_mesh.py TCP                          run only the rows with these prefixes
"""

import contextlib
import socket
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from harness.bench.cpu import own_pss_mib
from harness.bench.dns_load import on_cpu_s
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, program_version, progress, reporting
from harness.cluster.mesh import APP, APP_PORTS, TIMEOUT_S, Mesh, Run, descendants, get, inside, mesh_cluster
from harness.cluster.requirements import require_client
from harness.waiting import eventually

ROUNDS, CALLS = 7, 500
LATENCY = "One call at a time"
MEMORY = "Memory (PSS) after these calls"
Address = tuple[str, int]


def http_call(sock: socket.socket) -> None:
    sock.sendall(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n")
    response = b""
    while not response.endswith(b"}"):
        response += (data := sock.recv(4096))
        if not data or not response.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"unexpected response: {response!r}")


def greeting(sock: socket.socket) -> None:
    if sock.recv(4096) != b"hello from api\n":
        raise RuntimeError("the application sent no greeting")


def echo(sock: socket.socket) -> None:
    sock.sendall(b"ping")
    if sock.recv(4096) != b"ping":
        raise RuntimeError("the application sent no echo")


class Row(NamedTuple):
    """A kind of call. ``first`` runs once on a connection that all calls share; without it, each call connects."""

    port: int
    upstream_port: int
    call: Callable[[socket.socket], None]
    first: Callable[[socket.socket], None] | None


ROWS = {
    "HTTP request on an open connection": Row(8080, 9191, http_call, http_call),
    "HTTP request on a new connection": Row(8080, 9191, http_call, None),
    "TCP round trip": Row(7000, 9192, echo, greeting),
    "TCP connection, until the server's first bytes": Row(7000, 9192, greeting, None),
}


def measure(row: Row, address: Address) -> list[float]:
    """Return the microseconds of each call of one round."""
    durations = []
    with socket.create_connection(address, TIMEOUT_S) as shared:
        if row.first:
            row.first(shared)
        for _ in range(CALLS):
            started = time.perf_counter()
            with contextlib.nullcontext(shared) if row.first else socket.create_connection(address, TIMEOUT_S) as sock:
                row.call(sock)
                durations.append(1e6 * (time.perf_counter() - started))
    return durations


def compare(report: Report, title: str, web: Run, api: Run) -> None:
    """Make direct calls and calls through the sidecars in alternating rounds."""
    row, envoys = ROWS[title], [pid for run in (web, api) if (pid := run.envoy_pid)]
    paths = (api.host.address, row.port), ("127.0.0.1", row.upstream_port)
    before_s = on_cpu_s(envoys)
    with inside(web.host):
        rounds = [[measure(row, path) for path in paths] for _ in range(ROUNDS)]
    cpu_us = 1e6 * (on_cpu_s(envoys) - before_s) / (ROUNDS * CALLS)
    direct, meshed = ([statistics.median(durations) for durations in path] for path in zip(*rounds, strict=True))
    p99s = [statistics.quantiles([us for own in path for us in own], n=100)[-1] for path in zip(*rounds, strict=True)]
    added = Range.of([own - base for own, base in zip(meshed, direct, strict=True)])
    medians = [
        f"{statistics.median(path):,.0f} / {p99:,.0f} us" for path, p99 in zip((direct, meshed), p99s, strict=True)
    ]
    cells = [*medians, f"{added.median:,.0f} us", str(Range.of_ratios(meshed, direct)), f"{cpu_us:,.0f} us"]
    progress(title, " | ".join(cells))
    report.row(LATENCY, title, *cells)


def memory(report: Report, mesh: Mesh, web: Run, api: Run) -> None:
    """Report the memory of the sidecars, and of a ``discovery run`` without one."""
    plain = web.host.start(
        f"exec discovery run plain --token-file {mesh.token('register:default/plain')} -- sleep inf", "plain.log"
    )
    eventually(lambda: mesh.request("GET", "namespaces/default/services/plain", allow=404).get("ready"), TIMEOUT_S)
    report.row(MEMORY, "without `--mesh`", f"{own_pss_mib(descendants(plain.pid, 'run', 'plain')[0]):.0f} MiB", "")
    for title, run in (("the caller", web), ("the application", api)):
        cells = [f"{own_pss_mib(pid):.0f} MiB" for pid in (run.pid, run.envoy_pid) if pid]
        report.row(MEMORY, title, *cells)


def main() -> None:
    options = parse_options("The mesh benchmark.", ROWS)
    report = Report([program_version(require_client("envoy"), "--version")])
    report.table(
        LATENCY, "call", "direct, p50 / p99", "through the sidecars", "added", "ratio (range)", "CPU of both Envoys"
    )
    report.table(MEMORY, "instance", "`discovery run`", "Envoy")
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        mesh_cluster(Path(folder), edges=1) as mesh,
    ):
        api = mesh.run(mesh.nodes[0], "api", APP_PORTS, f"{APP} api 0.0.0.0").wait_ready()
        mesh.allow("api", "web")
        web = mesh.run(mesh.edges[0], "web", "--upstream api=9191 --upstream api:echo=9192", reads=["api"]).wait_ready()
        eventually(lambda: get(web.host, 9191).who, TIMEOUT_S, "the first call")
        for title in filter(options.selects, ROWS):
            compare(report, title, web, api)
        memory(report, mesh, web, api)


if __name__ == "__main__":
    main()
