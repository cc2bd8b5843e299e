"""``discovery status``: every node is asked, and what is wrong is told with the way out."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from email.utils import parsedate_to_datetime
from typing import Any, Final

import click
import msgspec

from discovery import limits
from discovery.cli.common import options, output
from discovery.cli.common.diagnosis import ClusterView, Finding, NodeReport, Samples, diagnose, summarize
from discovery.client.http import API, Client, Response, Unreachable

PATH: Final = f"{API}cluster"
NODE_TIMEOUT_S: Final = 3.0  # for each question to a node; one that hangs must not hold up the rest
EPILOG: Final = """\b
What it looks at: who is away or not ready and why, the leader, disks, certificates, quotas,
versions, clocks, DNS workers, services whose brake holds, and whether the cluster would
outlive the next loss. A problem needs a hand now, advice can wait.
A certificate is advice from 30 days before it expires, and a problem from 7 days.

\b
Exit codes: 0 healthy, also with advice; 1 a problem, or no server answers.
  discovery upgrade && discovery status && echo "now the next node\""""
SAMPLE: Final = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.M)
LABEL: Final = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


@click.command(epilog=EPILOG)
@options.client
def status(as_json: bool, servers: list[str], token: str, timeout_s: float) -> None:
    """Say whether the cluster is healthy; if not, what is wrong and what to do."""
    answer = options.get_cluster(servers=servers, token=token, timeout_s=timeout_s)
    view = _collect_view(answer.json(), answer.server, token, min(timeout_s, NODE_TIMEOUT_S))
    found = diagnose(view)
    if as_json:
        output.print_json(_to_json(view, found))
    else:
        click.echo(_format_status(view, found))
    sys.exit(any(one.kind == "problem" for one in found))


# What the nodes say


def _collect_view(cluster: Mapping[str, Any], server: str, token: str, timeout_s: float) -> ClusterView:
    """By the node at ``server``; if it knows no leader but another does, by that: the first one is cut off."""
    nodes = _probe_members(cluster, server, token, timeout_s)
    leading = None if cluster["leader"] else next((node for node in nodes if node.cluster.get("leader")), None)
    return (
        ClusterView(cluster, nodes)
        if leading is None
        else _collect_view(leading.cluster, leading.url, token, timeout_s)
    )


def _probe_members(cluster: Mapping[str, Any], server: str, token: str, timeout_s: float) -> list[NodeReport]:
    """Ask every member; the one that answered first, an edge maybe, at the address that we know works."""
    members = list(cluster["members"])
    if cluster["node"] not in [member["id"] for member in members]:
        members.append({"id": cluster["node"]})

    def look(member: Mapping[str, Any]) -> NodeReport:
        url = server if member["id"] == cluster["node"] else member.get("http") or ""
        return _probe_node(str(member["id"]), url, token, timeout_s)

    with ThreadPoolExecutor(limits.PEERS_MAX) as threads:
        return list(threads.map(look, members))


def _probe_node(id: str, url: str, token: str, timeout_s: float) -> NodeReport:
    if not url:
        return NodeReport(id, error="it has never said where its API is")
    try:
        with Client([url], token, timeout_s) as node:
            ready = node.send("GET", "/readyz", failover_on=frozenset())
            now = time.time()
            answer, metrics = node.get(PATH), node.get("/metrics")
            cluster = answer.json() if answer.ok else {}
            quotas = _fetch_quotas(node) if b"discovery_quota_limit" in metrics.body else ()  # 0.1.0 has none
    except (Unreachable, ValueError) as problem:  # or what answers is no node
        return NodeReport(id, url, str(problem).rpartition("\n")[2].strip())
    if cluster.get("node", id) != id and "//127." in url:
        return NodeReport(id, url, f"only its own host reaches {url}")
    return NodeReport(
        id, url,
        readiness_failures=_readiness_failures(ready),
        cluster=cluster,
        metrics=_parse_metrics(metrics.body.decode(errors="replace")) if metrics.ok else {},
        error_status=next((one.status for one in (answer, metrics) if not one.ok), 0),
        clock_offset_s=_clock_offset_s(ready, now),
        now=now,
        quotas=quotas,
    )  # fmt: skip


def _fetch_quotas(node: Client) -> Sequence[Mapping[str, Any]]:
    try:
        answer = node.get(f"{API}quotas")
    except Unreachable:  # an edge redirects to a node, which may be down
        return ()
    return answer.json()["quotas"] if answer.ok else ()


def _readiness_failures(ready: Response) -> tuple[tuple[str, str], ...]:
    if ready.ok:
        return ()
    try:
        body = ready.json()
        errors = body.get("errors") or [{"field": "readyz", "rule": body.get("detail") or body.get("title")}]
        return tuple((str(error["field"]), str(error["rule"])) for error in errors)
    except (ValueError, AttributeError, KeyError, TypeError):
        return (("readyz", f"answered {ready.status}"),)


def _clock_offset_s(answer: Response, now: float) -> float | None:
    try:
        return parsedate_to_datetime(answer.headers["date"]).timestamp() - now
    except (KeyError, ValueError):
        return None


def _parse_metrics(text: str) -> Samples:
    found: dict[str, list[tuple[Mapping[str, str], float]]] = {}
    for name, labels, value in SAMPLE.findall(text):
        found.setdefault(name, []).append((dict(LABEL.findall(labels)), float(value)))
    return found


# What people and programs are told


def _to_json(view: ClusterView, found: Sequence[Finding]) -> dict[str, Any]:
    """``ready`` and ``missing`` are of the node that answered, as is the cluster."""
    own = next(node for node in view.nodes if node.id == view.cluster["node"])
    return {
        "verdict": summarize(view, found),
        "healthy": not any(one.kind == "problem" for one in found),
        "findings": [msgspec.structs.asdict(one) for one in found],
        "ready": not (own.readiness_failures or own.error),
        "missing": [{"field": name, "rule": detail} for name, detail in own.readiness_failures],
        "backup_age_seconds": _backup_ages(view),
        **view.cluster,
    }


def _format_status(view: ClusterView, found: Sequence[Finding]) -> str:
    cluster = view.cluster
    pairs = [(name, cluster[name]) for name in ("node", "leader", "term", "revision", "history")]
    pairs += [("level", cluster.get("level")), ("backup", _newest_backup(view))]
    parts = [output.fields(pairs), output.table(HEADINGS, [_row(view, node) for node in view.nodes])]
    if found:
        parts.append("\n".join(map(_format_finding, found)))
    return "\n\n".join([*parts, summarize(view, found)])


def _backup_ages(view: ClusterView) -> dict[str, int]:
    return {node.id: round(age_s) for node in view.nodes for age_s in node.values("backup_age_seconds")}


def _newest_backup(view: ClusterView) -> str | None:
    ages = _backup_ages(view)
    node = min(ages, key=ages.__getitem__, default=None)
    return None if node is None else f"{timedelta(seconds=ages[node])} ago on {node}"


HEADINGS: Final = ("NODE", "ROLE", "READY", "REVISION", "VERSION", "API")


def _row(view: ClusterView, node: NodeReport) -> tuple[object, ...]:
    member = next((one for one in view.members if one["id"] == node.id), {})
    ready = ("?" if member.get("alive") else "away") if node.error else "no" if node.readiness_failures else "yes"
    return node.id, member.get("role"), ready, node.cluster.get("revision"), member.get("version"), node.url


def _format_finding(found: Finding) -> str:
    """Two lines: what, and the way out; what a server said must not steer the terminal."""
    who = found.node or "the cluster"
    return output.row([f"{found.kind:7}", f"{who} {found.what}"]) + "\n" + output.row([" " * 7, f"-> {found.remedy}"])
