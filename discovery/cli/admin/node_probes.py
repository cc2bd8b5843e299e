"""Get each node's report on itself for ``discovery status``, directly or through a load balancer.

One URL need not mean one node. A balancer or a round-robin name chooses a node for each connection, and an HTTP proxy
for each request. Every response therefore counts only for the node that its header names.
"""

import contextlib
import re
import time
from collections.abc import Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec
lazy from prometheus_client.parser import text_string_to_metric_families  # slow to import

from discovery.api.schema.responses.cluster import Cluster, Member, Quotas
from discovery.api.schema.responses.problems import ProblemView
from discovery.api.schema.responses.tokens import Tokens, TokenView
from discovery.base import limits
from discovery.base.retry import server_list
from discovery.cli.admin.cluster import is_edge_without_leader
from discovery.cli.common import decoding
from discovery.cli.explain.cluster.facts import NodeReport, Samples
from discovery.client.http import API, Client, Response, Unreachable
from discovery.client.protocol import CONNECT_TIMEOUT_S

ATTEMPTS: Final = 30  # a balancer that chooses one of five nodes at random then misses it once in 800 times
TOKENS_DUE: Final = re.compile(rb"^discovery_(?:tokens_expiring|token_old_secrets) [1-9]", re.M)


class _Missed(Exception):
    """Other nodes have responded."""


def probe_members(cluster: Cluster, server: str, token: str, timeout_s: float, balancer: str) -> list[NodeReport]:
    """Probe all members, and the host at ``server`` that reported ``cluster``, which may be an edge.

    Args:
        balancer: the external URL, if that is the only way to the members.
    """
    ids = [member.id for member in cluster.members]
    if balancer:
        reports = _probe_through(balancer, ids, token, timeout_s)
    else:
        reports = _probe_directly(cluster, server, token, timeout_s)
    if cluster.node not in ids:
        # An edge comes last: if the members have timed out because of a new cut, it has noticed the cut by now.
        reports.append(_probe_again(cluster.node, server, token, timeout_s))
    return reports


def _probe_directly(cluster: Cluster, server: str, token: str, timeout_s: float) -> list[NodeReport]:
    """Probe the members at their own URLs. If that fails, try ``server``, which may be an unknown balancer."""

    def probe(member: Member) -> NodeReport:
        if member.id == cluster.node:
            report = _probe_again(member.id, server, token, timeout_s)
            if not report.is_missed:
                return report
        return probe_node(member.id, member.http, token, timeout_s)

    with ThreadPoolExecutor(limits.PEERS_MAX) as pool:
        reports = {report.id: report for report in pool.map(probe, cluster.members)}
    is_own_url = server in server_list.complete_urls(member.http for member in cluster.members)
    if cluster.node in reports and not is_own_url:
        distant = [member.id for member in cluster.members if member.alive and reports[member.id].error]
        found = _probe_through(server, distant, token, timeout_s)
        reports |= {report.id: report for report in found if not report.error}
    return list(reports.values())


def _probe_again(id: str, server: str, token: str, timeout_s: float) -> NodeReport:
    """Probe a host at the URL at which it has just responded, and which is therefore known to work."""
    try:
        return _probe(id, server, token, timeout_s, {id})
    except _Missed:
        [report] = _probe_through(server, [id], token, timeout_s)
        return report


def _probe_through(balancer: str, ids: Sequence[str], token: str, timeout_s: float) -> list[NodeReport]:
    """Keep connecting to a load balancer until each of these hosts has responded."""
    found: dict[str, NodeReport] = {}
    reason = f"no connection to {balancer} has led to it"
    has_responses = False
    started = time.monotonic()
    with ThreadPoolExecutor(limits.PEERS_MAX) as pool:
        for _ in range(ATTEMPTS):
            missing = set(ids) - found.keys()
            for attempt in [pool.submit(_probe, "", balancer, token, timeout_s, missing) for _ in missing]:
                try:
                    report = attempt.result()
                except _Missed:
                    has_responses = True
                    continue
                if report.error:
                    reason = report.error
                else:
                    found[report.id] = report
                    has_responses = True
            patience_s = timeout_s if has_responses else min(timeout_s, CONNECT_TIMEOUT_S)  # it may be cut off itself
            if not missing or time.monotonic() - started >= patience_s:
                break
    return [found.get(id) or NodeReport(id, balancer, reason, is_missed=has_responses) for id in ids]


def probe_node(id: str, url: str, token: str, timeout_s: float) -> NodeReport:
    """Return the report of the host that responds at a URL, which should be ``id``. With an empty one, any may."""
    if not url:
        return NodeReport(id, error="its API address is unknown")
    try:
        return _probe(id, url, token, timeout_s)
    except _Missed:
        return NodeReport(id, url, f"a proxy at {url} keeps choosing other hosts")


def _probe(id: str, url: str, token: str, timeout_s: float, wanted: Set[str] = frozenset()) -> NodeReport:
    """Probe over one connection. Raises _Missed if some hosts are ``wanted`` and another responds."""
    try:
        with Client([url], token, timeout_s) as node:
            ready = node.send("GET", "/readyz", failover_on=frozenset())
            responder = _responder(ready)
            if wanted and responder and responder not in wanted:
                raise _Missed
            response = _get_from(responder, node, f"{API}cluster")
            metrics = _get_from(responder, node, "/metrics?per_service=false")  # those would be thousands of lines
            cluster = msgspec.json.decode(response.body, type=Cluster) if response.ok else None
            can_list = not (cluster and is_edge_without_leader(cluster))
            has_quotas = b"discovery_quota_limit" in metrics.body
            quotas = decoding.read_optional(node, f"{API}quotas", Quotas) if can_list and has_quotas else None
            tokens = fetch_tokens(node) if can_list and TOKENS_DUE.search(metrics.body) else ()
    except (Unreachable, ValueError) as error:  # ValueError: the server is not a discovery node
        return NodeReport(id, url, str(error).rpartition("\n")[2].strip())
    id = id or responder
    if cluster and cluster.node != id and "//127." in url:
        return NodeReport(id, url, f"{url} is a loopback address, reachable only on that node's host")
    return NodeReport(
        id,
        url,
        readiness_failures=_readiness_failures(ready),
        cluster=cluster,
        metrics=_parse_metrics(metrics.body.decode(errors="replace")) if metrics.ok else {},
        error_status=next((reply.status for reply in (response, metrics) if not reply.ok), 0),
        now=time.time(),
        quotas=quotas.quotas if quotas else (),
        tokens=tokens,
        response=response,
    )


def _responder(response: Response) -> str:
    """Return the host that has sent a response, or an empty string for the page of a proxy."""
    return response.headers.get("x-registry-node", "")


def _get_from(responder: str, node: Client, target: str) -> Response:
    """Repeat a request until a proxy has passed it to this host. Raises _Missed or Unreachable."""
    for _ in range(ATTEMPTS):
        response = node.get(target)
        if not responder or _responder(response) in ("", responder):
            return response
    raise _Missed


def fetch_tokens(node: Client) -> Sequence[TokenView]:
    listing = decoding.read_optional(node, f"{API}tokens", Tokens, limit=10000)
    return listing.tokens if listing else ()


def _readiness_failures(ready: Response) -> tuple[tuple[str, str], ...]:
    if ready.ok:
        return ()
    try:
        problem = msgspec.json.decode(ready.body, type=ProblemView)
    except ValueError:  # such as the page of a proxy
        return (("readyz", f"HTTP status {ready.status}"),)
    if not problem.errors:
        return (("readyz", problem.detail or problem.title),)
    return tuple((fault.field, fault.rule) for fault in problem.errors)


def _parse_metrics(text: str) -> Samples:
    samples: dict[str, list[tuple[Mapping[str, str], float]]] = {}
    with contextlib.suppress(ValueError):  # such as the page of a proxy
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                samples.setdefault(sample.name, []).append((sample.labels, sample.value))
    return samples
