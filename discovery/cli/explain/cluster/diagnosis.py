"""Diagnose a cluster from the reports of its nodes, and summarize the result. No I/O.

Each rule inspects all reports and yields findings; :data:`RULES` gives the order in which they are printed. A *problem*
needs action now, and *advice* can wait. A remedy must be usable without the manual, which may not be installed.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from discovery.api.schema.responses.cluster import Member
from discovery.api.schema.responses.outages import Outages
from discovery.base.conditions import AWAITS_ROLE, MAX_STALE, Condition
from discovery.base.text import counted
from discovery.cli.explain.cluster import contents, hosts, projects, quorum, security
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding, NodeReport, is_pod
from discovery.cluster.registry import lost_data

SUMMARY_NO_LEADER: Final = "BROKEN: writes fail, leases do not expire, and DNS serves the last known state"
SUMMARY_PARTITIONED: Final = "BROKEN as seen from this host, which cannot reach most nodes"
SUMMARY_CUT_OFF: Final = "BROKEN as seen from this host, whose edge is cut off"
SUMMARY_LEADERLESS_NODES: Final = "BROKEN as seen from this host, which reaches only nodes without a leader"
SUMMARY_AWAITS_BACKUP: Final = "BROKEN: all data is lost, and the nodes wait for a backup"
_AWAY: Final = "away for maintenance"
_EMPTY: Final = "has an empty data directory, so it neither votes nor serves"


def diagnose(facts: ClusterFacts) -> list[Finding]:
    """Return all findings, problems first. A host that withholds its own service leads, because that has a remedy."""
    findings = _all_findings(facts)
    hosts = filter(None, (*facts.reachable, facts.cut_off_edge))
    raised = ((host.id, each) for host in hosts for each in host.conditions if each.name == AWAITS_ROLE)
    return list(dict.fromkeys([*(Finding.of(*each) for each in raised), *findings]))


def _all_findings(facts: ClusterFacts) -> list[Finding]:
    if not facts.reachable:
        return [_no_reports(facts.nodes[0])]
    if edge := facts.cut_off_edge:
        return _diagnose_edge(edge, facts)
    if not facts.bootstrapped:
        return [_not_bootstrapped(facts)]
    # An empty node fails most checks, all for the same reason.
    empty = {member.id: _empty_member(member, facts) for member in facts.empty_members}
    findings = [finding for rule in RULES for finding in rule(facts) if finding.node not in empty]
    findings += empty.values()
    if facts.refusing_edge:
        findings = [*_diagnose_edge(facts.refusing_edge, facts), *findings]
    return sorted(dict.fromkeys(findings), key=lambda finding: finding.kind != "problem")


def _diagnose_edge(edge: NodeReport, facts: ClusterFacts) -> list[Finding]:
    """Return the findings of an edge that follows no node."""
    raised = edge.conditions
    if _is_expired(edge) and MAX_STALE not in raised:  # the conditions need a token, which it may be unable to verify
        raised = [*raised, MAX_STALE]
    own = [Finding.of(edge.id, condition) for condition in raised]
    is_explained = any(condition.name in ("token", lost_data.OTHER_CLUSTER, "lag") for condition in raised)
    return own if is_explained else [_cut_off(edge, facts), *own]


def summarize(facts: ClusterFacts, findings: Sequence[Finding]) -> str:
    """Summarize the cluster and its services in one line. It lacks the word "healthy" while one is down or away."""
    counts = _count_outages(facts.outages)
    services = ", ".join(_describe_services(count, state) for state, count in counts.items() if count)
    problems = [finding for finding in findings if finding.kind == "problem"]
    advice = f", with {counted(len(findings), 'piece')} of advice" if findings else ""
    if problems:
        parts = [_summarize_problems(facts, problems), services]
    elif counts["down"] or counts[_AWAY]:
        parts = [services, f"the cluster itself works{advice}"]
    else:
        parts = [f"healthy{advice}", services]
    return "; ".join(filter(None, parts))


def _count_outages(outages: Outages | None) -> Counter[str]:
    """Count the services in each state, worst first. The server counts those that are away as drained."""
    if outages is None:
        return Counter()
    away = sum(1 for each in outages.services if each.state == "drained" and each.maintenance_hosts)
    drained = outages.drained - away
    return Counter({"down": outages.down, _AWAY: away, "degraded": outages.degraded, "drained": drained})


def _describe_services(count: int, state: str) -> str:
    return f"1 service is {state}" if count == 1 else f"{count:,} services are {state}"


def _summarize_problems(facts: ClusterFacts, problems: Sequence[Finding]) -> str:
    if _awaited_backup(facts):
        return SUMMARY_AWAITS_BACKUP
    if facts.reachable and not facts.bootstrapped:
        return "this node is not a member yet" if _peers_with_data(facts) else "not bootstrapped yet"
    if facts.has_leader:
        state = "running, but needs attention"
    elif facts.cut_off_edge:
        state = SUMMARY_LEADERLESS_NODES if facts.leaderless_members else SUMMARY_CUT_OFF
    else:
        state = SUMMARY_NO_LEADER if facts.half_reachable else SUMMARY_PARTITIONED
    return f"{state}: {counted(len(problems), 'problem')}"


def _no_reports(node: NodeReport) -> Finding:
    what = f"cannot be checked from this host, because no node sent its report ({node.id}: {node.error})"
    remedy = "run `discovery status` on a node. This host's link may be slow, or full while its edge catches up"
    return Finding("problem", "", what, remedy)


def _rejoin_remedy(member: Member) -> str:
    id = member.id
    raft = member.raft
    commands = f"on another node, run `discovery members remove {id}`, then `discovery members add {id} --raft {raft}`"
    if is_pod(member):
        return f"with TLS, it rejoins by itself, or the log of its container setup says why. Without TLS, {commands}"
    return f"{commands}. If its host was set up by `init` or `join`, run `discovery join` there as the second step"


def _empty_member(member: Member, facts: ClusterFacts) -> Finding:
    remedy = _rejoin_remedy(member) if facts.has_leader else "it can be added again only when the cluster has a leader"
    return Finding("problem", member.id, _EMPTY, remedy)


def _peers_with_data(facts: ClusterFacts) -> list[str]:
    """Return the connected peers that belong to a cluster, if the node that gave these facts does not."""
    empty = {member.id for member in facts.empty_members}
    if facts.cluster.node not in empty:
        return []
    return [member.id for member in facts.members if member.alive and member.id not in empty]


def _awaited_backup(facts: ClusterFacts) -> Condition | None:
    raised = (condition for node in facts.reachable for condition in node.conditions)
    return next((condition for condition in raised if condition.name == lost_data.AWAITS_BACKUP), None)


def _not_bootstrapped(facts: ClusterFacts) -> Finding:
    """Explain why no node that this client may read belongs to a cluster."""
    if awaited := _awaited_backup(facts):
        return Finding.of("", awaited)
    if peers := _peers_with_data(facts):
        [own] = [member for member in facts.members if member.id == facts.cluster.node]
        remedy = f"{_rejoin_remedy(own)}. That needs a leader, so check `discovery status` on {peers[0]}"
        return Finding("problem", own.id, _EMPTY, remedy)
    reasons = (text for node in facts.reachable for name, text in node.readiness_failures if name == "bootstrap")
    if reason := next(reasons, ""):
        remedy = "start all nodes; those that have --restore must name the same, intact backup file"
        return Finding("problem", "", f"has not formed yet: {reason}", remedy)
    missing = ", ".join(member.id for member in facts.members if not member.alive)
    remedy = (
        "start all nodes with the same --peer list. "
        "If the cluster already exists, add this node to it with `discovery members add`"
    )
    return Finding("problem", "", f"has not formed yet: waiting for {missing or 'its members to agree'}", remedy)


def _is_expired(edge: NodeReport) -> bool:
    return MAX_STALE.name in dict(edge.readiness_failures)


def _cut_off(edge: NodeReport, facts: ClusterFacts) -> Finding:
    what = f"has had {dict(edge.readiness_failures).get('leader', 'a slow link')}"
    if not _is_expired(edge):
        what += ", and serves its last known state"
    if leaderless := facts.leaderless_members:
        remedy = (
            f"run `discovery status` on {leaderless[0]}, which responds but has no leader. "
            "The edge reconnects by itself when the nodes have one"
        )
        return Finding("problem", edge.id, what, remedy)
    if refusing := [node.id for node in facts.reachable if node.error_status == 401]:
        verb = "refuses" if len(refusing) == 1 else "refuse"
        what += f"; {', '.join(refusing)} {verb} this host's token"
    rebuild = lost_data.rebuild_remedy(member.raft for member in facts.members)
    remedy = (
        "check its network, see its log, and run `discovery status` on a node "
        "(docs/troubleshooting.md, An edge is cut off). "
        f"If all nodes have lost their data, {rebuild}. If the nodes refuse its token, or have new addresses, "
        "run `discovery tokens join --edge` on a node, and the printed command on this edge's host"
    )
    return Finding("problem", edge.id, what, remedy)


RULES: Final[tuple[Callable[[ClusterFacts], Iterator[Finding]], ...]] = (
    quorum.check_floor,
    quorum.check_addresses,
    quorum.check_external_urls,
    quorum.check_leader,
    quorum.check_reachability,
    quorum.check_identities,
    quorum.check_readiness,
    quorum.check_disks,
    quorum.check_stale_dns,
    hosts.check_name_servers,
    security.check_access,
    security.check_certificates,
    security.check_rotations,
    security.check_tokens,
    security.check_token_dates,
    security.check_host_tokens,
    security.check_key_readers,
    hosts.check_conditions,
    quorum.check_cluster_size,
    quorum.check_replication_lag,
    hosts.check_edges,
    hosts.check_suspect_hosts,
    hosts.check_calls,
    hosts.check_projects,
    projects.check_copies,
    projects.check_apart,
    projects.check_network_names,
    contents.check_syncs,
    contents.check_sync_tokens,
    contents.check_quotas,
    contents.check_rivals,
    contents.check_brakes,
    quorum.check_versions,
)
