"""Diagnose a cluster from the reports of its nodes. No I/O.

Each rule inspects all reports and yields findings; :data:`RULES` gives the order in which they are printed. A *problem*
needs action now, and *advice* can wait. A remedy must be usable without the manual, which may not be installed.

A node's ``history`` is the id of its sequence of revisions; it is empty until the cluster is bootstrapped. The other
terms (eviction brake, feature level) are defined in docs/reference/glossary.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal

import msgspec

from discovery import conditions
from discovery.access import host_tokens, join_token
from discovery.client.instance import Instance
from discovery.conditions import DISK_REMEDY, RENEW_REMEDY, Condition
from discovery.explain import compat, obstacles
from discovery.registry import lost_data
from discovery.reserved_keys import sync_keys, sync_tokens
from discovery.reserved_keys.compat import learns_members
from discovery.security import rotation_plan
from discovery.text import brief, counted
from discovery.traffic.name_servers import NameServer

SILENCE_MS_MAX: Final = 5_000
LAG_ENTRIES_MAX: Final = 1_000  # a smaller lag is normal under load
SYNC_S_MAX: Final = 0.1  # the mean fsync time above which a disk is reported as slow
SYNCS_MIN: Final = 50  # one slow fsync among the first few does not indicate a slow disk
CERTIFICATE_S_SOON: Final = 30 * 24 * 3600.0
CERTIFICATE_S_URGENT: Final = 7 * 24 * 3600.0
CERTIFICATE_EXPIRED: Final = "certificate has expired"  # OpenSSL's message
CERTIFICATE_TOO_NEW: Final = "certificate is not yet valid"
EDGE_NO_CONTACT: Final = "no contact with a node"  # how an edge of any release says why it is not ready
CERTIFICATE_USES: Final = {"peers": "Raft", "clients": "HTTPS"}
QUOTA_PERCENT_ADVICE: Final = 80
QUOTA_PERCENT_PROBLEM: Final = 95
VOTERS_RECOMMENDED_MAX: Final = 5
SUMMARY_NO_LEADER: Final = "BROKEN: writes fail, leases do not expire, and DNS serves the last known state"
SUMMARY_PARTITIONED: Final = "BROKEN as seen from this host, which cannot reach most nodes"
SUMMARY_CUT_OFF: Final = "BROKEN as seen from this host, whose edge is cut off"
SUMMARY_LEADERLESS_NODES: Final = "BROKEN as seen from this host, which reaches only nodes without a leader"
SUMMARY_AWAITS_BACKUP: Final = "BROKEN: all data is lost, and the nodes wait for a backup"
_AWAY: Final = "away for maintenance"
RECOVER_REMEDY: Final = (
    "If a majority is lost permanently, stop all survivors, run `discovery recover --data-dir DIR` on the one with the "
    "highest revision only, start it, and add the others again with empty data directories. In Kubernetes, keep that "
    "pod running, delete the other pods with their claims, and run `discovery recover --live` in it "
    "(docs/recovery.md, A majority is lost; docs/deploy/kubernetes-recovery.md, Recover from a lost majority)"
)
REPLACE_REMEDY: Final = (
    "run `discovery members remove {id}`, then `discovery join` on its host, or start it with an empty data directory "
    "and run `discovery members add {id} --raft HOST:PORT`"
)
_POD_REMEDY: Final = (
    "check its pod. If a rollback or scaling has deleted it, undo that, for example with `helm upgrade` and nodes=5. "
    "If its volume is lost, delete its claim and the pod (docs/deploy/kubernetes.md, Replace a lost volume)"
)
_EMPTY: Final = "has an empty data directory, so it neither votes nor serves"
TOKEN_URGENT_S: Final = 24 * 3600.0
TOKEN_EARLY_S_MAX: Final = 3600.0
OVERLAP_URGENT_S: Final = 15 * 60.0
TOKENS_SHOWN_MAX: Final = 10
_REPAIR_EDGE: Final = (
    "run `discovery tokens join --edge`, and the printed command on the edge's host; "
    "or add a current node to its edge.follow and restart it"
)
UPGRADE_EDGE: Final = f"upgrade the edge. Then {_REPAIR_EDGE}"

Samples = Mapping[str, Sequence[tuple[Mapping[str, str], float]]]


class NodeReport(msgspec.Struct, frozen=True):
    """A node's report on itself.

    Args:
        id: the node id.
        url: the URL that was queried; empty if unknown.
        error: why the node did not respond; empty if it did.
        readiness_failures: the name and description of each failed readiness check.
        cluster: what the node knows about the cluster (``/api/v1/cluster``).
        metrics: samples with their labels, by metric name.
        error_status: the HTTP status if the request for ``cluster`` or ``metrics`` failed, otherwise 0.
        now: the local Unix time.
        quotas: usage of each resource (``/api/v1/quotas``).
        tokens: ``/api/v1/tokens``, if one needs attention and the client may list them.
        is_missed: a load balancer has passed all connections to other nodes, which says nothing about this one.
    """

    id: str
    url: str = ""
    error: str = ""
    readiness_failures: tuple[tuple[str, str], ...] = ()
    cluster: Mapping[str, Any] = {}
    metrics: Samples = {}
    error_status: int = 0
    now: float = 0.0
    quotas: Sequence[Mapping[str, Any]] = ()
    tokens: Sequence[Mapping[str, Any]] = ()
    is_missed: bool = False

    def values(self, name: str) -> list[float]:
        """Return the values of a metric, or an empty list if the node does not export it."""
        return [value for _, value in self.metrics.get(f"discovery_{name}", ())]

    @property
    def removed(self) -> bool:
        """Whether the node was removed from its cluster or fenced off by a recovery."""
        return any(name == "member" for name, _ in self.readiness_failures)

    @property
    def is_refusing_edge(self) -> bool:
        """Whether this is an edge that reports a refusal, or is cut off and so cannot verify the client's token."""
        if self.error_status:
            return dict(self.readiness_failures).get("leader", "").startswith(EDGE_NO_CONTACT)
        return any(each["name"] in lost_data.EDGE_REFUSALS for each in self.cluster.get("conditions", ()))


class Finding(msgspec.Struct, frozen=True):
    """A diagnosed condition and its remedy.

    An empty ``node`` means the cluster. ``what`` completes a sentence whose subject is the node or the cluster, such as
    "has no leader". The field names appear in ``--json``.
    """

    kind: Literal["problem", "advice"]
    node: str
    what: str
    remedy: str


class ClusterFacts(msgspec.Struct, frozen=True):
    """The cluster status from one node, every node's report on itself, and the lists that the client may read.

    ``outages`` is the body of ``/api/v1/outages``, or ``None`` if that is not available. ``instances`` has ready
    instances, and only in a cluster with containers and several hosts.
    """

    cluster: Mapping[str, Any]
    nodes: Sequence[NodeReport]
    agents: Sequence[Mapping[str, Any]] = ()
    tokens: Sequence[Mapping[str, Any]] = ()
    syncs: Sequence[Mapping[str, Any]] = ()
    outages: Mapping[str, Any] | None = None
    instances: Sequence[Mapping[str, Any]] = ()
    holds: Mapping[str, Any] | None = None  # the body of /api/v1/holds
    dns_failures: Mapping[NameServer, str] = {}  # why each name server did not answer this host
    settings: Mapping[str, Any] | None = None  # those of the cluster, if any host has private projects
    refusing_edge: NodeReport | None = None  # the client's edge, if it does not follow the node that gave these facts

    @property
    def failed_hosts(self) -> list[str]:
        """The names of the agents that have failed, apart from the edges that are stopped for maintenance."""
        stopped = (agent for agent in self.agents if agent["status"] != "alive")
        return [agent["name"] for agent in stopped if not (agent.get("in_maintenance") and agent["role"] == "edge")]

    @property
    def members(self) -> Sequence[Mapping[str, Any]]:
        """The members listed in the cluster status."""
        return self.cluster["members"]  # type: ignore[no-any-return]

    @property
    def reachable(self) -> Sequence[NodeReport]:
        """The nodes that responded."""
        return [node for node in self.nodes if not node.error]

    @property
    def empty_members(self) -> list[Mapping[str, Any]]:
        """The members that run with an empty data directory, according to any node."""
        reports = (self.cluster, *(node.cluster for node in self.reachable))
        ids = {member["id"] for report in reports for member in report.get("members", ()) if member.get("empty")}
        if self.cluster.get("history"):  # then a member is alive only with its data, whoever else uses its id
            ids -= {member["id"] for member in self.members if member["alive"]}
        return [member for member in self.members if member["id"] in ids]

    @property
    def bootstrapped(self) -> bool:
        """Whether any node belongs to a cluster."""
        return any((node.cluster or self.cluster).get("history") for node in self.reachable)

    @property
    def has_leader(self) -> bool:
        """Whether any node knows a leader."""
        return any((node.cluster or self.cluster).get("leader") for node in self.reachable)

    @property
    def cut_off_edge(self) -> NodeReport | None:
        """The edge that gave these facts, if it has no contact with the cluster. It cannot know the cluster's health.

        A lagging edge also counts if no node reports a leader, because its backlog may be blocking their responses.
        """
        members = {member["id"] for member in self.members}
        for node in self.reachable:
            failures = dict(node.readiness_failures)
            is_blocked = "lag" in failures and node.id not in members and not self.has_leader
            is_cut_off = is_blocked or failures.get("leader", "").startswith(EDGE_NO_CONTACT)
            if is_cut_off and node.id == self.cluster["node"]:
                return node
        return None

    @property
    def leaderless_members(self) -> list[str]:
        """The members that respond and have data, if no node knows a leader."""
        if self.has_leader:
            return []
        members = {member["id"] for member in self.members}
        current = (node for node in self.reachable if node.id in members and not node.removed)
        return [node.id for node in current if node.cluster.get("history")]

    @property
    def half_reachable(self) -> bool:
        """Whether at least half of the nodes responded, so that the others cannot form a quorum."""
        return len(self.reachable) * 2 >= len(self.nodes)


def diagnose(facts: ClusterFacts) -> list[Finding]:
    """Return all findings, problems first."""
    if not facts.reachable:
        return [_no_reports(facts.nodes[0])]
    if edge := facts.cut_off_edge:
        return _diagnose_edge(edge, facts)
    if not facts.bootstrapped:
        return [_not_bootstrapped(facts)]
    # An empty node fails most checks, all for the same reason.
    empty = {member["id"]: _empty_member(member, facts) for member in facts.empty_members}
    findings = [finding for rule in RULES for finding in rule(facts) if finding.node not in empty]
    findings += empty.values()
    if facts.refusing_edge:
        findings = [*_diagnose_edge(facts.refusing_edge, facts), *findings]
    return sorted(dict.fromkeys(findings), key=lambda finding: finding.kind != "problem")


def _diagnose_edge(edge: NodeReport, facts: ClusterFacts) -> list[Finding]:
    """Return the findings of an edge that follows no node."""
    raised = _conditions_of(edge)
    own = [_finding(edge.id, condition) for condition in raised]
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


def _count_outages(outages: Mapping[str, Any] | None) -> Counter[str]:
    """Count the services in each state, worst first. The server counts those that are away as drained."""
    if outages is None:
        return Counter()
    away = sum(1 for each in outages["services"] if each["state"] == "drained" and each.get("maintenance_hosts"))
    drained = outages["drained"] - away
    return Counter({"down": outages["down"], _AWAY: away, "degraded": outages["degraded"], "drained": drained})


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


def _is_pod(member: Mapping[str, Any]) -> bool:
    return join_token.is_pod_address(member.get("raft", ""))


def _rejoin_remedy(member: Mapping[str, Any]) -> str:
    id = member["id"]
    raft = member["raft"]
    commands = f"on another node, run `discovery members remove {id}`, then `discovery members add {id} --raft {raft}`"
    if _is_pod(member):
        return f"with TLS, it rejoins by itself, or the log of its container setup says why. Without TLS, {commands}"
    return f"{commands}. If its host was set up by `init` or `join`, run `discovery join` there as the second step"


def _empty_member(member: Mapping[str, Any], facts: ClusterFacts) -> Finding:
    remedy = _rejoin_remedy(member) if facts.has_leader else "it can be added again only when the cluster has a leader"
    return Finding("problem", member["id"], _EMPTY, remedy)


def _peers_with_data(facts: ClusterFacts) -> list[str]:
    """Return the connected peers that belong to a cluster, if the node that gave these facts does not."""
    empty = {member["id"] for member in facts.empty_members}
    if facts.cluster["node"] not in empty:
        return []
    return [member["id"] for member in facts.members if member["alive"] and member["id"] not in empty]


def _awaited_backup(facts: ClusterFacts) -> Condition | None:
    raised = (condition for node in facts.reachable for condition in _conditions_of(node))
    return next((condition for condition in raised if condition.name == lost_data.AWAITS_BACKUP), None)


def _not_bootstrapped(facts: ClusterFacts) -> Finding:
    """Explain why no node that this client may read belongs to a cluster."""
    if awaited := _awaited_backup(facts):
        return _finding("", awaited)
    if peers := _peers_with_data(facts):
        [own] = [member for member in facts.members if member["id"] == facts.cluster["node"]]
        remedy = f"{_rejoin_remedy(own)}. That needs a leader, so check `discovery status` on {peers[0]}"
        return Finding("problem", own["id"], _EMPTY, remedy)
    reasons = (text for node in facts.reachable for name, text in node.readiness_failures if name == "bootstrap")
    if reason := next(reasons, ""):
        remedy = "start all nodes; those that have --restore must name the same, intact backup file"
        return Finding("problem", "", f"has not formed yet: {reason}", remedy)
    missing = ", ".join(str(member["id"]) for member in facts.members if not member["alive"])
    remedy = (
        "start all nodes with the same --peer list. "
        "If the cluster already exists, add this node to it with `discovery members add`"
    )
    return Finding("problem", "", f"has not formed yet: waiting for {missing or 'its members to agree'}", remedy)


def _cut_off(edge: NodeReport, facts: ClusterFacts) -> Finding:
    what = f"has had {dict(edge.readiness_failures).get('leader', 'a slow link')}, and serves its last known state"
    if leaderless := facts.leaderless_members:
        remedy = (
            f"run `discovery status` on {leaderless[0]}, which responds but has no leader. "
            "The edge reconnects by itself when the nodes have one"
        )
        return Finding("problem", edge.id, what, remedy)
    if refusing := [node.id for node in facts.reachable if node.error_status == 401]:
        verb = "refuses" if len(refusing) == 1 else "refuse"
        what += f"; {', '.join(refusing)} {verb} this host's token"
    rebuild = lost_data.rebuild_remedy(member.get("raft", "") for member in facts.members)
    remedy = (
        "check its network, see its log, and run `discovery status` on a node "
        "(docs/troubleshooting.md, An edge is cut off). "
        f"If all nodes have lost their data, {rebuild}. If the nodes refuse its token, or have new addresses, "
        "run `discovery tokens join --edge` on a node, and the printed command on this edge's host"
    )
    return Finding("problem", edge.id, what, remedy)


def _check_leader(facts: ClusterFacts) -> Iterator[Finding]:
    if not facts.has_leader:
        down = ", ".join(node.id for node in facts.nodes if node.error)
        action = f"start {down}" if down else "check that the nodes reach each other on their Raft ports"
        empty = [member["id"] for member in facts.empty_members if member["role"] != "learner"]
        voters = [member for member in facts.members if member["role"] != "learner"]
        if any(node.removed for node in facts.reachable):  # a recovery on this side could bring back an old state
            remedy = "see the removed or fenced nodes below; the cluster may be running on other nodes"
            yield Finding("problem", "", "has no leader as seen from this host", remedy)
        elif empty and 2 * len(empty) >= len(voters):
            what = f"has no leader, because the data of {', '.join(empty)} is lost"
            yield Finding("problem", "", what, RECOVER_REMEDY)
        elif not down and (reverted := _reverted_majority(facts)):
            intact = ", ".join(node.id for node in facts.nodes if node.id not in reverted)
            what = f"has no leader, because the disks of {', '.join(reverted)} were reverted"
            yield Finding("problem", "", what, f"recover from a node that was not ({intact}). {RECOVER_REMEDY}")
        elif facts.half_reachable:
            may_be_lost = down or any(
                dict(node.readiness_failures).keys() & {"history", "disk"} for node in facts.nodes
            )
            yield Finding("problem", "", "has no leader", f"{action}. {RECOVER_REMEDY}" if may_be_lost else action)
        else:
            remedy = (
                f"first run `discovery status` on the hosts of {down}: they may still have a quorum. "
                f"If they are down, {action}. {RECOVER_REMEDY}"
            )
            yield Finding("problem", "", "has no leader as seen from this host", remedy)


def _reverted_majority(facts: ClusterFacts) -> list[str]:
    """Return the nodes with a reverted disk, if the others are too few to elect a leader."""
    reverted = [node.id for node in facts.reachable if any(each.name == "reverted" for each in _conditions_of(node))]
    return reverted if 2 * len(reverted) >= len(facts.nodes) else []


def _silent_members(facts: ClusterFacts) -> set[str]:
    """Return the members that do not answer the leader. A frozen one stays connected to the other followers."""
    leaders = (node.cluster for node in facts.reachable if node.cluster.get("leader") == node.id)
    members = (member for cluster in leaders for member in cluster.get("members", ()))
    return {member["id"] for member in members if (member.get("last_contact_ms") or 0) > SILENCE_MS_MAX}


def _check_reachability(facts: ClusterFacts) -> Iterator[Finding]:
    alive = {member["id"] for member in facts.members if member["alive"]} - _silent_members(facts)
    pods = {member["id"] for member in facts.members if _is_pod(member)}
    in_maintenance = {agent["name"] for agent in facts.agents if agent.get("in_maintenance")}
    for node in facts.nodes:
        is_only_missed_by_balancer = node.is_missed and node.id in alive
        if not node.error or is_only_missed_by_balancer:
            continue
        if CERTIFICATE_EXPIRED in node.error:
            pause = "While the leader's HTTPS certificate is invalid, leases do not expire, for at most 24 hours"
            yield Finding("problem", node.id, "has a certificate that has expired (HTTPS)", f"{RENEW_REMEDY}. {pause}")
        elif CERTIFICATE_TOO_NEW in node.error:
            what = "has a certificate that is not yet valid, so its clock is ahead or this host's clock is behind"
            remedy = (
                "compare `date -u` on both hosts, and set up NTP. Clients reject the node until then; "
                "a node that has the CA key then renews its certificate by itself"
            )
            yield Finding("problem", node.id, what, remedy)
        elif node.id in alive:
            what = f"is connected to the cluster, but its HTTP API is not reachable from this host: {node.error}"
            remedy = "run `discovery status` on its host, or make its API reachable with --http and --http-advertise"
            if "address mismatch" in node.error.lower():
                remedy = (
                    "its certificate is for another address; run `discovery set-address IP` on its host, or for your "
                    f"own certificates, `discovery certs renew {node.id} --address IP`"
                )
            yield Finding("advice", node.id, what, remedy)
        elif node.id in in_maintenance:
            remedy = "its host is in maintenance; start it when the work is done"
            yield Finding("problem", node.id, f"is down: {node.error}", remedy)
        elif node.id in pods:
            yield Finding("problem", node.id, f"is down: {node.error}", _POD_REMEDY)
        else:
            remedy = (
                "start it with its data directory. If it runs but its address has changed, run `discovery set-address "
                f"IP` on its host. If its disk is lost, {REPLACE_REMEDY.format(id=node.id)}"
            )
            yield Finding("problem", node.id, f"is down: {node.error}", remedy)


def _check_readiness(facts: ClusterFacts) -> Iterator[Finding]:
    for node in facts.reachable:
        for name, detail in node.readiness_failures:
            if name == "member":
                yield Finding("problem", node.id, "was removed from the cluster, or fenced off", REMEDIES[name])
            elif name in _STALE and any(condition.name in ("lag", "reverted") for condition in _conditions_of(node)):
                continue  # the condition names the cause
            elif name == "dns_workers" and conditions.SILENT_WORKER in _conditions_of(node):
                continue
            elif name != "leader" or facts.has_leader:  # without a leader, one finding covers the entire cluster
                what = f"cannot write: {detail}" if name == "disk" else f"is not ready ({name}): {detail}"
                yield Finding("problem", node.id, what, REMEDIES.get(name, REMEDIES[""]))


_STALE: Final = frozenset({"leader", "lag", "applied"})  # the reasons for not being ready that a stale host gives
REMEDIES: Final = {
    "": "check its log for details",
    "leader": "start any members that are down; if none is, check the network and the peer certificates",
    "history": "start all members with the same --peer list; the cluster forms once they are connected",
    "disk": DISK_REMEDY,
    "applied": "it should catch up automatically; if it does not, check the CPU load on its host",
    "dns_workers": conditions.SILENT_WORKER.remedy,
    "member": (
        "stop it. To use it again, run `discovery join` on its host, or move its data directory aside, start it and "
        "run `discovery members add`. In Kubernetes, delete a fenced pod with its claim. "
        "If a mistaken recovery fenced it off, stop the recovered cluster and run `discovery recover --unfence` "
        "instead (docs/recovery.md, Undo a recovery)"
    ),
}


def _check_identities(facts: ClusterFacts) -> Iterator[Finding]:
    history = facts.cluster.get("history", "")  # an empty node has none to compare with
    for node in facts.reachable:
        responder = node.cluster.get("node", node.id)
        if responder != node.id:
            remedy = f"correct --http-advertise on {node.id}"
            yield Finding("problem", node.id, f"advertises {node.url}, but {responder} responds there", remedy)
        elif history and node.cluster.get("history", "") not in ("", history):
            remedy = (
                "it belongs to another cluster or has not applied a restore yet. If this persists, check its --peer "
                f"list, or move its data directory aside, {REPLACE_REMEDY.format(id=node.id)}"
            )
            yield Finding("problem", node.id, "has a different history from the other nodes", remedy)


def _check_addresses(facts: ClusterFacts) -> Iterator[Finding]:
    """Report mismatches as advice: the member is connected, and NAT or a host alias looks the same as a move."""
    for member in facts.members:
        if advertised := member.get("raft_mismatch"):
            what = f"advertises the Raft address {advertised}, but the cluster has stored {member['raft']}"
            remedy = (
                f"if it has moved, run `discovery members update {member['id']} --raft {advertised}` (without a "
                "leader, restart all nodes with the new --peer list); "
                f"otherwise start it with --raft-advertise {member['raft']}"
            )
            yield Finding("advice", str(member["id"]), what, remedy)


def _check_external_urls(facts: ClusterFacts) -> Iterator[Finding]:
    """Report differences as advice, because they are normal while the nodes restart with a new URL."""
    urls = {member["id"]: member.get("external_url") or "none" for member in facts.members if member["alive"]}
    if len(set(urls.values())) > 1:
        listed = ", ".join(f"{id} {url}" for id, url in urls.items())
        what = f"has nodes with different external URLs, so some connections to those may fail: {listed}"
        yield Finding("advice", "", what, "set the same http.external_url on all nodes, and restart them one at a time")


def _check_disks(facts: ClusterFacts) -> Iterator[Finding]:
    reported = {detail for node in facts.reachable for _, detail in node.readiness_failures}
    for member in facts.members:
        if (disk_error := member.get("problem")) and disk_error not in reported:
            yield Finding("problem", str(member["id"]), f"cannot write: {disk_error}", REMEDIES["disk"])
    for node in facts.reachable:
        syncs = sum(node.values("disk_syncs_total"))
        seconds = sum(node.values("disk_sync_seconds_total"))
        if syncs and seconds / max(syncs, SYNCS_MIN) > SYNC_S_MAX:
            what = f"has a slow disk: fsync takes {seconds / syncs:.2f} s on average"
            yield Finding("advice", node.id, what, "use a faster disk; every write waits for a majority of the disks")


def _check_replication_lag(facts: ClusterFacts) -> Iterator[Finding]:
    newest = max((member.get("applied") or 0 for member in facts.members), default=0)
    for member in facts.members:
        lag = newest - (member.get("applied") or newest)
        if member["alive"] and lag > LAG_ENTRIES_MAX:
            remedy = "it should catch up automatically; if it does not, check its CPU, disk and network"
            yield Finding("advice", str(member["id"]), f"is {lag:,} entries behind", remedy)


def _check_stale_dns(facts: ClusterFacts) -> Iterator[Finding]:
    for node in facts.reachable:
        if any(node.values("dns_stale")) and _STALE.isdisjoint(dict(node.readiness_failures)):
            yield Finding(
                "problem", node.id, "marks its DNS answers as stale", "check its log and its connection to the leader"
            )


def _check_name_servers(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the name servers that did not answer. On the way to another host, a firewall may be intended."""
    held = {agent["name"] for agent in facts.agents if agent.get("in_maintenance")}  # may just have been stopped
    by_reason: dict[str, list[NameServer]] = {}
    for server, reason in facts.dns_failures.items():
        if server.is_local:
            what = f"does not answer DNS queries at {server.address}: {reason}"
            remedy = f"check that its daemon runs, its log, and this host's firewall rules for UDP port {server.port}"
            yield Finding("advice" if server.host in held else "problem", server.host, what, remedy)
        else:
            by_reason.setdefault(reason, []).append(server)
    for reason, servers in by_reason.items():
        names = brief(f"{server.host} ({server.address})" for server in servers)
        ports = brief(map(str, sorted({server.port for server in servers})))
        remedy = (
            f"if clients here need that, allow UDP and TCP port {ports} in the firewalls on the way. "
            f"To check the server itself, run `discovery status` on {servers[0].host}"
        )
        yield Finding("advice", "", f"does not answer this host's DNS queries at {names}: {reason}", remedy)


def _check_certificates(facts: ClusterFacts) -> Iterator[Finding]:
    for node in facts.reachable:
        for expires, uses in _expiries(node):
            remaining_s = expires - node.now
            if remaining_s < CERTIFICATE_S_SOON:
                what = f"has a certificate that {_expiry_text(remaining_s)} ({' and '.join(sorted(uses))})"
                yield Finding(_urgency(remaining_s, CERTIFICATE_S_URGENT), node.id, what, RENEW_REMEDY)


def _check_rotations(facts: ClusterFacts) -> Iterator[Finding]:
    for credential, name in rotation_plan.NAMES.items():
        samples = (sample for node in facts.reachable for sample in node.metrics.get("discovery_rotation_phase", ()))
        if phase := max((value for labels, value in samples if labels.get("credential") == credential), default=0):
            what = f"is rotating its {name} (phase {phase:.0f} of 3), and nodes cannot join until that ends"
            yield Finding(
                "advice", "", what, f"if no command is running, finish with `{rotation_plan.COMMANDS[credential]}`"
            )


def _expiries(node: NodeReport) -> list[tuple[float, list[str]]]:
    """Group a node's certificates by expiry time, because Raft and HTTPS often use the same one."""
    uses: dict[float, list[str]] = {}
    for labels, expires in node.metrics.get("discovery_tls_certificate_expiry_timestamp_seconds", ()):
        if expires > 0:
            uses.setdefault(expires, []).append(CERTIFICATE_USES.get(labels.get("shown_to", ""), "TLS"))
    return sorted(uses.items())


def _expiry_text(remaining_s: float) -> str:
    if remaining_s <= 0:
        return "has expired"
    days = int(remaining_s / 86_400)
    return f"expires in {counted(days, 'day') if days else 'less than a day'}"


def _check_access(facts: ClusterFacts) -> Iterator[Finding]:
    pods = {member["id"] for member in facts.members if _is_pod(member)}
    for node in facts.reachable:
        if node.error_status:
            what = f"denied access (HTTP {node.error_status}), so its certificates, disk and DNS were not checked"
            remedy = "pass --token-file with a cluster token that may read; operator-token works only on its own node"
            if node.id in pods:
                remedy += ". The chart keeps one in a Secret (docs/deploy/kubernetes.md, Connect as the operator)"
            yield Finding("advice", node.id, what, remedy)


def _check_conditions(facts: ClusterFacts) -> Iterator[Finding]:
    """Yield the conditions of all hosts. A node's own report is newer than the list of agents, and needs no quorum."""
    by_host = {agent["name"]: _conditions_of_agent(agent) for agent in facts.agents if agent["status"] == "alive"}
    for node in facts.reachable:
        known = by_host.get(node.id, [])
        if "conditions" in node.cluster:  # only the nodes know that a host has a duplicate
            known = [condition for condition in known if condition.name == "duplicate_id"]
        by_host[node.id] = known + _conditions_of(node)
    is_silence_explained = bool(facts.empty_members) and not facts.has_leader  # the lost hosts are the silent ones
    for host, raised in by_host.items():
        for condition in raised:
            if condition.name in conditions.OF_CLUSTER:
                yield _finding("", condition)
            elif not (condition.name == "silent_hosts" and is_silence_explained):
                yield _finding(host, condition)


def _conditions_of_agent(agent: Mapping[str, Any]) -> list[Condition]:
    return msgspec.convert(agent.get("conditions", ()), list[Condition]) or compat.conditions_from_fields(agent)


def _conditions_of(node: NodeReport) -> list[Condition]:
    """Return the conditions of a host that has responded."""
    if "conditions" in node.cluster:
        return msgspec.convert(node.cluster["conditions"], list[Condition])
    return compat.conditions_from_metrics(node.metrics, node.cluster)


def _finding(host: str, condition: Condition) -> Finding:
    return Finding(condition.kind, host, condition.what, condition.remedy)


def _check_versions(facts: ClusterFacts) -> Iterator[Finding]:
    versions = {str(member["id"]): str(member.get("version") or "") for member in facts.members}
    if len(set(filter(None, versions.values()))) > 1:
        what = "runs several versions: " + ", ".join(f"{id} {version}" for id, version in versions.items() if version)
        remedy = "install the same version everywhere and run `discovery upgrade` on one node at a time"
        yield Finding("advice", "", what, remedy)
    elif version := max(versions.values(), default=""):
        edges = [agent for agent in facts.agents if agent["role"] == "edge" and agent["status"] == "alive"]
        if others := [edge["name"] for edge in edges if edge.get("version", "") not in ("", version)]:
            what = f"has edges whose version is not that of the nodes ({version}): {brief(others)}"
            yield Finding("advice", "", what, "install that version on their hosts, and run `discovery upgrade` there")
    levels = {str(member["id"]): int(member.get("level") or 0) for member in facts.members}
    highest = max(levels.values(), default=0)
    if facts.cluster.get("level") is not None and facts.cluster["level"] < highest:
        lagging = ", ".join(id for id, level in levels.items() if level < highest)
        if lagging:
            what = (
                f"stays at feature level {facts.cluster['level']} because of {lagging}; others support level {highest}"
            )
            yield Finding("advice", "", what, "upgrade, start or remove these members")


def _check_cluster_size(facts: ClusterFacts) -> Iterator[Finding]:
    voters = [member for member in facts.members if member["role"] != "learner"]
    alive = sum(bool(member["alive"]) for member in voters)
    majority = len(voters) // 2 + 1
    is_any_down = any(not member["alive"] and member not in facts.empty_members for member in voters)
    if is_any_down and alive == majority and facts.has_leader:
        yield Finding(
            "problem", "", "will lose its quorum if one more node fails", "start or replace the members that are down"
        )
    if len(voters) == 1:
        yield Finding(
            "advice", "", "has a single node and no fault tolerance", "run three nodes to tolerate one failure"
        )
    elif len(voters) % 2 == 0:
        what = f"has {len(voters)} voters, which tolerate no more failures than {len(voters) - 1}"
        yield Finding("advice", "", what, "add or remove a member to get an odd number")
    elif len(voters) > VOTERS_RECOMMENDED_MAX:
        what = f"has {len(voters)} voters, and every write is sent to all of them"
        yield Finding(
            "advice", "", what, f"consider reducing them to {VOTERS_RECOMMENDED_MAX}, which tolerate two failures"
        )
    for member in facts.members:
        if member["role"] == "learner":
            what = "is a learner and does not vote yet"
            yield Finding("advice", str(member["id"]), what, "start it; it becomes a voter once it has caught up")


def _check_quotas(facts: ClusterFacts) -> Iterator[Finding]:
    """Report each quota once, from the node with the newest state."""
    nodes = [node for node in facts.reachable if node.quotas]
    newest = max(nodes, key=lambda node: node.cluster.get("revision", 0), default=None)
    for quota in newest.quotas if newest else ():
        resource = quota["resource"]
        action = (
            "reduce the rate of writes" if resource.startswith("idempotency") else "remove what is no longer needed"
        )
        remedy = f"{action}; writes that exceed the quota fail (docs/reference/limits.md#quotas)"
        used = quota["used"]
        limit = quota["limit"]
        if (percent := 100 * used // limit) >= QUOTA_PERCENT_ADVICE:
            what = f"uses {percent}% of its {resource} quota ({used:,} of {limit:,})"
            yield Finding("problem" if percent >= QUOTA_PERCENT_PROBLEM else "advice", "", what, remedy)
        used = quota["token_used"]
        limit = quota["token_limit"]
        if 100 * used >= QUOTA_PERCENT_ADVICE * max(1, limit):
            token = quota["token"] or "name visible to operators only"
            what = f"has a token ({token}) that uses {used:,} of its share of {limit:,} {resource}"
            yield Finding("advice", "", what, remedy)


def _check_tokens(facts: ClusterFacts) -> Iterator[Finding]:
    """Yield the findings about tokens and old secrets that are about to expire.

    Each node's list of tokens is read, because a node knows only which secrets its own clients use. Only operators may
    list tokens, so for others the metrics supply the number.
    """
    nodes = sorted(facts.reachable, key=lambda node: -node.cluster.get("revision", 0))
    expiring = int(max((count for node in nodes for count in node.values("tokens_expiring")), default=0))
    lists = [node.tokens for node in nodes if node.tokens]
    now = max((node.now for node in nodes), default=0.0)
    tokens = lists[0] if lists else ()
    due = sorted((token for token in tokens if token.get("state") == "expiring"), key=lambda token: token["expires"])
    for token in due[:TOKENS_SHOWN_MAX]:
        name = token["name"]
        left_s = _left_s(token["expires"], now)
        remedy = f"run `discovery tokens rotate {name}`, or `discovery tokens extend {name} --ttl TIME`"
        yield Finding(
            _urgency(left_s, TOKEN_URGENT_S), "", f"has a token, {name}, that expires in {_time_left(left_s)}", remedy
        )
    if (unnamed := len(due[TOKENS_SHOWN_MAX:]) if lists else expiring) > 0:
        count = f"{unnamed}{' more' if lists else ''}"
        what = f"has {count} token that expires soon" if unnamed == 1 else f"has {count} tokens that expire soon"
        yield Finding(
            "advice", "", what, "run `discovery tokens list` as an operator, then `discovery tokens rotate` or `extend`"
        )
    yield from _old_secrets(lists, now)


def _old_secrets(lists: Sequence[Sequence[Mapping[str, Any]]], now: float) -> Iterator[Finding]:
    secrets = [(token["name"], old) for tokens in lists for token in tokens for old in token.get("old_secrets", ())]
    unfinished = {name for name, old in secrets if old["expires"] is None}
    for name in sorted(unfinished)[:TOKENS_SHOWN_MAX]:
        what = f"has a token, {name}, whose rotation was not finished, so its old secret does not expire"
        yield Finding("advice", "", what, f"run `discovery tokens rotate {name}` again")
    used = sorted((old["expires"], name) for name, old in secrets if old["last_used"] and name not in unfinished)
    first_ends = {name: expires for expires, name in reversed(used)}
    for name in sorted(first_ends, key=first_ends.__getitem__)[:TOKENS_SHOWN_MAX]:
        left_s = _left_s(first_ends[name], now)
        what = f"has clients that still use an old secret of the token {name}, which expires in {_time_left(left_s)}"
        remedy = f"give them the new one, or allow more time with `discovery tokens extend {name} --overlap TIME`"
        yield Finding(_urgency(left_s, OVERLAP_URGENT_S), "", what, remedy)


def _urgency(left_s: float, urgent_s: float) -> Literal["problem", "advice"]:
    return "problem" if left_s <= urgent_s else "advice"


def _left_s(timestamp: str, now: float) -> float:
    return datetime.fromisoformat(timestamp).timestamp() - now


def _time_left(seconds: float) -> str:
    for unit, length_s in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{round(seconds / length_s)} {unit}"
    return "less than 2 minutes"


def _check_token_dates(facts: ClusterFacts) -> Iterator[Finding]:
    now = max((node.now for node in facts.nodes), default=0.0)
    tokens = (token for token in facts.tokens if token["expires"] and token["expires"] > token["created"])
    if names := [token["name"] for token in tokens if _left_s(token["created"], now) > TOKEN_EARLY_S_MAX]:
        what = f"has {counted(len(names), 'token')} dated in the future, which may last too long: {', '.join(names)}"
        yield Finding("advice", "", what, "a clock was or is wrong; run `discovery tokens revoke NAME` for each")


def _check_host_tokens(facts: ClusterFacts) -> Iterator[Finding]:
    tokens = {token["name"]: token["allow"] for token in facts.tokens if not token["expires"]}
    edges = [agent["name"] for agent in facts.agents if agent["role"] == "edge"]
    if names := host_tokens.orphans(tokens, [member["id"] for member in facts.members], edges):
        what = f"has {counted(len(names), 'valid token')} of hosts that are gone: {', '.join(names)}"
        yield Finding("advice", "", what, "run `discovery tokens revoke NAME` for each that is no longer in use")


def _check_brakes(facts: ClusterFacts) -> Iterator[Finding]:
    if braked := facts.cluster.get("braked"):
        what = f"is holding back {counted(braked, 'expired lease')} because of eviction brakes (min_healthy)"
        yield Finding(
            "advice",
            "",
            what,
            "run `discovery services` (column HELD BACK), and check whether those instances are down",
        )


def _check_calls(facts: ClusterFacts) -> Iterator[Finding]:
    """Report where calls cannot arrive. That is advice, because nobody may need to call from there."""
    fleet = obstacles.Fleet(facts.agents)
    if lacking := fleet.lacking_overlay():
        what = f"has the overlay, but not on {brief(lacking)}, so calls between containers there and elsewhere may fail"
        yield Finding("advice", "", what, obstacles.REMEDIES["no_overlay"])

    blocked: dict[obstacles.Obstacle, dict[str, str]] = {}  # for each service, a host that cannot call it
    for instance in map(Instance.from_json, facts.instances):
        for obstacle, host in fleet.obstacles(instance).items():
            if obstacle == "no_cluster_ports" and not instance.ports:  # a worker, which nobody calls
                continue
            blocked.setdefault(obstacle, {}).setdefault(f"{instance.namespace}/{instance.service}", host)
    blocked.pop("no_overlay", None)  # reported above, by host
    blocked.pop("no_cluster_address", None)  # usually deliberate; a failing overlay raises a condition
    blocked.pop("internal_network", None)  # deliberate
    for obstacle, services in blocked.items():
        service, host = next(iter(services.items()))
        what = f"has instances of {brief(services)} that a host such as {host} {obstacles.verb(obstacle)}"
        remedy = f"{obstacles.REMEDIES[obstacle]}; for details, run `discovery explain {service} --from-host {host}`"
        yield Finding("advice", "", f"{what}: {obstacles.CAUSES[obstacle]}", remedy)


def _check_projects(facts: ClusterFacts) -> Iterator[Finding]:
    """Report what keeps private projects from working across hosts. Each of these may be deliberate."""
    fleet = obstacles.Fleet(facts.agents)
    if not fleet.has_private_projects:
        return
    with_overlay = (host for host in fleet.callers if host.network.has_overlay)
    if lacking := [host.name for host in with_overlay if not host.network.has_private_projects]:
        what = (
            f"has private projects, but not on {brief(lacking)}. "
            "Callers there reach no private port, and the projects there are open to all containers"
        )
        yield Finding("advice", "", what, f"run `{obstacles.ADOPT}` on each of these hosts")
    if facts.settings is not None and not facts.settings.get("service_addresses"):
        what = "has private projects without service addresses, so a caller can keep the address of a removed container"
        yield Finding("advice", "", what, "run `discovery settings --service-addresses`")
    if scattered := fleet.scattered_volumes(map(Instance.from_json, facts.instances)):
        names = brief(f"{name} ({brief(hosts)})" for name, hosts in scattered.items())
        what = f"has containers with volumes on several hosts, {obstacles.SCATTERED_CAUSE}: {names}"
        yield Finding("advice", "", what, obstacles.SCATTERED_REMEDY)


def _check_syncs(facts: ClusterFacts) -> Iterator[Finding]:
    """Report failing syncs as advice, because the cluster itself works."""
    for sync in facts.syncs:
        if sync["stale"] or sync["reason"]:
            what = f"has a failing sync, {sync['sync']}: {sync['reason'] or 'it does not reach its source'}"
            yield Finding("advice", "", what, "run `discovery sync status`")
        elif not sync["connected"]:
            what = f"has a sync, {sync['sync']}, that is starting, has stopped or cannot connect"
            remedy = "start it. If it runs, its log names the cause, such as a missing route or a revoked token"
            yield Finding("advice", "", what, remedy)


def _check_sync_tokens(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the Kubernetes syncs that have stopped. Once their leases have ended, only their tokens remain."""
    listed = {sync["sync"] for sync in facts.syncs}
    kinds = {name.partition("/")[0] for name in listed}
    for token in facts.tokens:
        if token["name"] == sync_tokens.CHART_NAME and kinds.isdisjoint((sync_keys.KUBERNETES, sync_keys.EXPORT)):
            what = "has a token for the Helm chart's sync, which is not running or cannot connect"
            yield Finding("advice", "", what, "read the log of its pods; to remove it, upgrade with sync.enabled=false")
        is_for_export = token["name"] != sync_tokens.CHART_NAME and sync_tokens.EXPORT_RULE in token["allow"]
        if is_for_export and sync_keys.EXPORT not in kinds:
            what = "has a token for an export to Kubernetes, which is not running, so pods keep their last endpoints"
            remedy = f"start it, or read its log; if it was removed, run `discovery tokens revoke {token['name']}`"
            yield Finding("advice", "", what, remedy)
        for cluster in sync_tokens.clusters(token["allow"]):
            importer = f"{sync_keys.KUBERNETES}/{cluster}"
            exporter = f"{sync_keys.EXPORT}/{cluster}"
            if listed.isdisjoint((importer, exporter)):
                what = f"has a token for the sync {importer}, which is not running or cannot connect"
                remedy = f"read the log of its pods; if it was removed, run `discovery tokens revoke {token['name']}`"
                yield Finding("advice", "", what, remedy)


def _check_edges(facts: ClusterFacts) -> Iterator[Finding]:
    for agent in facts.agents:
        name = agent["name"]
        lag = agent["lag_revisions"] or 0
        if agent.get("in_maintenance") and agent["status"] != "alive":
            continue
        if agent["role"] == "edge" and agent["status"] != "alive":
            cause, remedy = _edge_failure(agent)
            remedy += f". If its host is gone, run `discovery members remove {name}`"
            what = f"{cause}, so the containers and Consul services of its host are out of DNS"
            yield Finding("problem", name, what, remedy)
        elif agent.get("awaited"):  # it becomes a problem when its lease expires
            what = (
                "has not contacted the cluster since the restore, so it may serve the earlier state, and the cluster "
                "may lack the later services, drains and maintenance of its host"
            )
            remedy = (
                "start the edge. If it runs and does not reconnect within seconds, check its network and its log, "
                "or run `discovery tokens join --edge`, and the printed command on its host"
            )
            yield Finding("advice", name, what, remedy)
        elif agent["role"] == "edge" and lag > LAG_ENTRIES_MAX:
            yield Finding("advice", name, f"is {lag} revisions behind", "check the load and the network of its host")


def _check_suspect_hosts(facts: ClusterFacts) -> Iterator[Finding]:
    """Report suspect hosts as advice. One that stays away fails within seconds, which is a problem."""
    for agent in facts.agents:
        if agent.get("suspect") and agent["status"] == "alive" and not agent.get("in_maintenance"):
            what = "is suspect: its host does not respond, so its instances get no traffic where enough others remain"
            yield Finding("advice", agent["name"], what, "check its power and network; this ends once it responds")


def _edge_failure(edge: Mapping[str, Any]) -> tuple[str, str]:
    """Return the cause of an edge's failure, and its remedy.

    The cluster does not know an edge's ``edge.follow``. It knows which members the edge has contacted, and which had
    joined when the edge last learned the members. Both fields are optional.
    """
    if edge.get("contacted_nodes") != [] or edge["earlier_nodes"]:
        return (
            "has stopped contacting the cluster",
            "start the edge. If it runs, its log names the cause, such as a bad link, a wrong clock or a revoked token",
        )
    if learns_members(edge["version"]):
        return "follows only nodes that are gone (all were replaced while it was away)", _REPAIR_EDGE
    return f"follows only nodes that are gone (release {edge['version']} does not learn new ones)", UPGRADE_EDGE


RULES: Final[tuple[Callable[[ClusterFacts], Iterator[Finding]], ...]] = (
    _check_addresses,
    _check_external_urls,
    _check_leader,
    _check_reachability,
    _check_identities,
    _check_readiness,
    _check_disks,
    _check_stale_dns,
    _check_name_servers,
    _check_access,
    _check_certificates,
    _check_rotations,
    _check_tokens,
    _check_token_dates,
    _check_host_tokens,
    _check_conditions,
    _check_cluster_size,
    _check_replication_lag,
    _check_edges,
    _check_suspect_hosts,
    _check_calls,
    _check_projects,
    _check_syncs,
    _check_sync_tokens,
    _check_quotas,
    _check_brakes,
    _check_versions,
)
