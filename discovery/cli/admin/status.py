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
from discovery.cli.common.diagnosis import Finding, Samples, Seen, View, findings, verdict
from discovery.client.http import API, Answer, Client, Unreachable

PATH: Final = f"{API}cluster"
NODE_S_MAX: Final = 3.0  # for each question to a node; one that hangs must not hold up the rest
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
    answer = options.ask_cluster(servers=servers, token=token, timeout_s=timeout_s)
    view = _view(answer.json(), answer.server, token, min(timeout_s, NODE_S_MAX))
    found = findings(view)
    if as_json:
        output.show_json(_told(view, found))
    else:
        click.echo(_shown(view, found))
    sys.exit(any(one.kind == "problem" for one in found))


# What the nodes say


def _view(cluster: Mapping[str, Any], server: str, token: str, timeout_s: float) -> View:
    """By the node at ``server``; if it knows no leader but another does, by that: the first one is cut off."""
    nodes = _look(cluster, server, token, timeout_s)
    leading = None if cluster["leader"] else next((node for node in nodes if node.cluster.get("leader")), None)
    return View(cluster, nodes) if leading is None else _view(leading.cluster, leading.url, token, timeout_s)


def _look(cluster: Mapping[str, Any], server: str, token: str, timeout_s: float) -> list[Seen]:
    """Ask every member; the one that answered first, an edge maybe, at the address that we know works."""
    members = list(cluster["members"])
    if cluster["node"] not in [member["id"] for member in members]:
        members.append({"id": cluster["node"]})

    def look(member: Mapping[str, Any]) -> Seen:
        url = server if member["id"] == cluster["node"] else member.get("http") or ""
        return _ask(str(member["id"]), url, token, timeout_s)

    with ThreadPoolExecutor(limits.PEERS_MAX) as threads:
        return list(threads.map(look, members))


def _ask(id: str, url: str, token: str, timeout_s: float) -> Seen:
    if not url:
        return Seen(id, error="it has never said where its API is")
    try:
        with Client([url], token, timeout_s) as node:
            ready = node.send("GET", "/readyz", pass_on=frozenset())
            now = time.time()
            answer, metrics = node.get(PATH), node.get("/metrics")
            cluster = answer.json() if answer.ok else {}
            quotas = _quotas(node) if b"discovery_quota_limit" in metrics.body else ()  # 0.1.0 has none
    except (Unreachable, ValueError) as problem:  # or what answers is no node
        return Seen(id, url, str(problem).rpartition("\n")[2].strip())
    if cluster.get("node", id) != id and "//127." in url:
        return Seen(id, url, f"only its own host reaches {url}")
    return Seen(
        id, url,
        missing=_missing(ready),
        cluster=cluster,
        metrics=_samples(metrics.body.decode(errors="replace")) if metrics.ok else {},
        refused=next((one.status for one in (answer, metrics) if not one.ok), 0),
        clock_s=_clock_s(ready, now),
        now=now,
        quotas=quotas,
    )  # fmt: skip


def _quotas(node: Client) -> Sequence[Mapping[str, Any]]:
    try:
        answer = node.get(f"{API}quotas")
    except Unreachable:  # an edge redirects to a node, which may be down
        return ()
    return answer.json()["quotas"] if answer.ok else ()


def _missing(ready: Answer) -> tuple[tuple[str, str], ...]:
    if ready.ok:
        return ()
    try:
        body = ready.json()
        errors = body.get("errors") or [{"field": "readyz", "rule": body.get("detail") or body.get("title")}]
        return tuple((str(error["field"]), str(error["rule"])) for error in errors)
    except (ValueError, AttributeError, KeyError, TypeError):
        return (("readyz", f"answered {ready.status}"),)


def _clock_s(answer: Answer, now: float) -> float | None:
    try:
        return parsedate_to_datetime(answer.headers["date"]).timestamp() - now
    except (KeyError, ValueError):
        return None


def _samples(text: str) -> Samples:
    found: dict[str, list[tuple[Mapping[str, str], float]]] = {}
    for name, labels, value in SAMPLE.findall(text):
        found.setdefault(name, []).append((dict(LABEL.findall(labels)), float(value)))
    return found


# What people and programs are told


def _told(view: View, found: Sequence[Finding]) -> dict[str, Any]:
    """``ready`` and ``missing`` are of the node that answered, as is the cluster."""
    own = next(node for node in view.nodes if node.id == view.cluster["node"])
    return {
        "verdict": verdict(view, found),
        "healthy": not any(one.kind == "problem" for one in found),
        "findings": [msgspec.structs.asdict(one) for one in found],
        "ready": not (own.missing or own.error),
        "missing": [{"field": name, "rule": detail} for name, detail in own.missing],
        "backup_age_seconds": _backup_ages(view),
        **view.cluster,
    }


def _shown(view: View, found: Sequence[Finding]) -> str:
    cluster = view.cluster
    pairs = [(name, cluster[name]) for name in ("node", "leader", "term", "revision", "history")]
    pairs += [("level", cluster.get("level")), ("backup", _newest_backup(view))]
    parts = [output.fields(pairs), output.table(HEADINGS, [_row(view, node) for node in view.nodes])]
    if found:
        parts.append("\n".join(map(_lines, found)))
    return "\n\n".join([*parts, verdict(view, found)])


def _backup_ages(view: View) -> dict[str, int]:
    return {node.id: round(age_s) for node in view.nodes for age_s in node.values("backup_age_seconds")}


def _newest_backup(view: View) -> str | None:
    ages = _backup_ages(view)
    node = min(ages, key=ages.__getitem__, default=None)
    return None if node is None else f"{timedelta(seconds=ages[node])} ago on {node}"


HEADINGS: Final = ("NODE", "ROLE", "READY", "REVISION", "VERSION", "API")


def _row(view: View, node: Seen) -> tuple[object, ...]:
    member = next((one for one in view.members if one["id"] == node.id), {})
    ready = ("?" if member.get("alive") else "away") if node.error else "no" if node.missing else "yes"
    return node.id, member.get("role"), ready, node.cluster.get("revision"), member.get("version"), node.url


def _lines(found: Finding) -> str:
    """Two lines: what, and the way out; what a server said must not steer the terminal."""
    who = found.node or "the cluster"
    return output.row([f"{found.kind:7}", f"{who} {found.what}"]) + "\n" + output.row([" " * 7, f"-> {found.remedy}"])
