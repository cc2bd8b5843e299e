"""What an operator must see during a lasting fault, and after it."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster import processes
from harness.fleet import views
from harness.fleet.freshness import BEACON, query_beacon
from harness.fleet.plan import NODES, Fault, FaultKind
from harness.fleet.site import Host, Site

CONDITIONS: Final = {
    FaultKind.SLOW: "lag",
    FaultKind.FULL: "disk",
    FaultKind.CLOCK: "clock",
    FaultKind.COPY: "duplicate_id",
    FaultKind.REVERT: "reverted",
}
"""The condition that ``discovery status`` must report. After any other fault, it must report some problem."""
STRONG_READ_S_MAX: Final = 15.0


def is_reported_at(status: Mapping[str, Any], fault: Fault, site: Site) -> bool:
    """Return whether a result of ``status --json`` names a fault as a problem of its host."""
    cluster = views.read(site[fault.host], "/api/v1/cluster")[0] if fault.kind in CONDITIONS else {}
    return is_reported(status, fault, cluster.get("conditions", ()))


def is_reported(status: Mapping[str, Any], fault: Fault, own: Sequence[Mapping[str, str]] = ()) -> bool:
    """Return whether a result of ``status --json`` names a fault. ``own`` has the conditions that its host lists.

    A finding has the text of its condition and not the name. The numbers in that text may change between two reads.
    A slow link may also block the heartbeats that carry an edge's conditions, and the edge is then reported as failed.
    """
    findings = [each for each in status["findings"] if each["kind"] == "problem" and each["node"] == fault.host]
    if status["healthy"] or not findings:
        return False
    if fault.kind not in CONDITIONS:
        return True
    agent: Mapping[str, Any] = next((each for each in status["agents"] if each["name"] == fault.host), {})
    raised = [each for each in (*own, *agent.get("conditions", ())) if each["name"] == CONDITIONS[fault.kind]]
    if fault.kind is FaultKind.SLOW and agent.get("role") == "edge" and agent["status"] != "alive":
        return bool(raised)
    return not set(map(_wording, findings)).isdisjoint(map(_wording, raised))


def _wording(finding: Mapping[str, str]) -> str:
    return re.sub(r"[\d.,]+", "", finding["what"])


def problems(status: Mapping[str, Any]) -> list[str]:
    """Return the problems in a result of ``status --json``."""
    found = [
        f"{each['node'] or 'the cluster'} {each['what']}" for each in status["findings"] if each["kind"] == "problem"
    ]
    return found or ([] if status["healthy"] else [status["verdict"]])


def busy_processes(site: Site) -> Iterator[str]:
    """Yield the processes of the daemons that do not rest. ``discovery status`` does not notice a loop that spins."""
    hosts = {}
    for host in site:
        for pid in (host.agent.supervisor, *processes.descendants(host.agent.supervisor)):
            hosts[pid] = host
    for pid in processes.busy(hosts):
        command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
        yield f"{hosts[pid]}: process {pid} is busy: {command:.200}"


def of_lag(host: Host, edges: Sequence[Host]) -> Iterator[str]:
    """Yield how a lagging host differs from one without a leader. ``edges`` must not follow it."""
    if not query_beacon(host)[1]:
        yield f"{host} does not mark its DNS answers as stale"
    if host.request("GET", "/readyz").status == 200:
        yield f"{host} passes /readyz"
    if host.request("GET", "/readyz?for=dns").status != 200:
        yield f"{host} fails /readyz?for=dns"
    for edge in edges if host.name in NODES else ():
        metrics = edge.request("GET", "/metrics", token=edge.operator_token).body.decode()
        if re.search(rf'edge_following{{url="https://{re.escape(host.address)}:\d+"}} 1', metrics):
            yield f"{edge} follows {host}"
    strong = f"{BEACON}?consistency=strong"
    if host.request("GET", strong, token=host.operator_token, timeout_s=STRONG_READ_S_MAX).status < 500:
        yield f"{host} answers strong reads"
