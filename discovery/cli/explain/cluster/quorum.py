"""Rules about the members: whether they have a leader, are reachable and ready, and can lose one more. No I/O."""

from collections.abc import Iterator
from typing import Final

from discovery.api.schema.responses.agents import AgentView
from discovery.base import conditions, feature_levels
from discovery.base.conditions import DISK_REMEDY, RENEW_REMEDY
from discovery.base.kubernetes.node_pods import NodePod
from discovery.base.text import brief
from discovery.cli.explain.cluster import security
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding, is_pod

SILENCE_MS_MAX: Final = 5_000
LAG_ENTRIES_MAX: Final = 1_000  # a smaller lag is normal under load
SYNC_S_MAX: Final = 0.1  # the mean fsync time above which a disk is reported as slow
SYNCS_MIN: Final = 50  # one slow fsync among the first few does not indicate a slow disk
CERTIFICATE_EXPIRED: Final = "certificate has expired"  # OpenSSL's message
CERTIFICATE_TOO_NEW: Final = "certificate is not yet valid"
VOTERS_RECOMMENDED_MAX: Final = 5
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
    "run `{kubectl} logs {id}`. If it names a feature level, a rollback has installed an image that is too old: "
    "keep the volume, and repeat the `helm upgrade` (docs/deploy/kubernetes.md, Roll back). "
    "If a rollback or scaling has deleted the pod, undo that, for example with `helm upgrade` and nodes=5. "
    "Only if its volume is lost, delete its claim and the pod (docs/deploy/kubernetes.md, Replace a lost volume)"
)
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


def check_floor(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the members that this version does not work with. The other rules may miss what is wrong with those."""
    if any(each.name == "old_member" for node in facts.reachable for each in node.conditions):
        return  # a current node has named them
    for member in facts.members:
        if 0 < (member.level or 0) < feature_levels.FLOOR:  # 0 means that it is not known
            what = (
                f"is older than {feature_levels.FLOOR_RELEASE}, so this version can neither check it nor work with it"
            )
            yield Finding("problem", member.id, what, feature_levels.REMEDY)


def is_refused(edge: AgentView, facts: ClusterFacts) -> bool:
    """Return whether nodes refuse an edge for its version. Those at the floor have a lower floor themselves."""
    has_floor = any((member.level or 0) > feature_levels.FLOOR for member in facts.members)
    return has_floor and feature_levels.is_below_floor(edge.version)


def check_addresses(facts: ClusterFacts) -> Iterator[Finding]:
    """Report mismatches as advice: the member is connected, and NAT or a host alias looks the same as a move."""
    for member in facts.members:
        if advertised := member.raft_mismatch:
            what = f"advertises the Raft address {advertised}, but the cluster has stored {member.raft}"
            remedy = (
                f"if it has moved, run `discovery members update {member.id} --raft {advertised}` (without a "
                "leader, restart all nodes with the new --peer list); "
                f"otherwise start it with --raft-advertise {member.raft}"
            )
            yield Finding("advice", member.id, what, remedy)


def check_external_urls(facts: ClusterFacts) -> Iterator[Finding]:
    """Report differences as advice, because they are normal while the nodes restart with a new URL."""
    urls = {member.id: member.external_url or "none" for member in facts.members if member.alive}
    if len(set(urls.values())) > 1:
        listed = ", ".join(f"{id} {url}" for id, url in urls.items())
        what = f"has nodes with different external URLs, so some connections to those may fail: {listed}"
        remedy = "set the same http.external_url on all nodes, and restart them one at a time"
        yield Finding("advice", "", what, _finish_update(facts.pod) if facts.pod else remedy)


def _finish_update(pod: NodePod) -> str:
    command = f"{pod.kubectl} rollout status statefulset/{pod.release}"
    return f"wait for `{command}`. If the update has stopped, read the log of the pod that is not ready"


def check_leader(facts: ClusterFacts) -> Iterator[Finding]:
    """Report a missing leader, with the safest remedy that the reports justify."""
    if not facts.has_leader:
        down = ", ".join(node.id for node in facts.nodes if node.error)
        action = f"start {down}" if down else "check that the nodes reach each other on their Raft ports"
        empty = [member.id for member in facts.empty_members if member.role != "learner"]
        voters = [member for member in facts.members if member.role != "learner"]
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
    reverted = [node.id for node in facts.reachable if any(each.name == "reverted" for each in node.conditions)]
    return reverted if 2 * len(reverted) >= len(facts.nodes) else []


def _silent_members(facts: ClusterFacts) -> set[str]:
    """Return the members that do not answer the leader. A frozen one stays connected to the other followers."""
    leaders = (node.cluster for node in facts.reachable if node.cluster and node.cluster.leader == node.id)
    members = (member for cluster in leaders for member in cluster.members)
    return {member.id for member in members if (member.last_contact_ms or 0) > SILENCE_MS_MAX}


def check_reachability(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the nodes that did not respond to this host."""
    alive = {member.id for member in facts.members if member.alive} - _silent_members(facts)
    pods = {member.id for member in facts.members if is_pod(member)}
    in_maintenance = {agent.name for agent in facts.agents if agent.in_maintenance}
    distant_pods = []
    for node in facts.nodes:
        is_only_missed_by_balancer = node.is_missed and node.id in {*alive, facts.cluster.node}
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
        elif node.id in alive & pods:
            distant_pods.append(node)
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
        elif facts.pod and node.id in pods:
            remedy = _POD_REMEDY.format(kubectl=facts.pod.kubectl, id=node.id)
            yield Finding("problem", node.id, f"is down: {node.error}", remedy)
        else:
            remedy = (
                "start it with its data directory. If it runs but its address has changed, run `discovery set-address "
                f"IP` on its host. If its disk is lost, {REPLACE_REMEDY.format(id=node.id)}"
            )
            yield Finding("problem", node.id, f"is down: {node.error}", remedy)
    if distant_pods:
        names = brief(node.id for node in distant_pods)
        what = f"has pods that this host cannot reach, so {names} went unchecked: {distant_pods[0].error}"
        reason = "pods are reachable only inside Kubernetes, as far as its NetworkPolicies allow"
        yield Finding("advice", "", what, f"{reason}; {security.cluster_token_remedy(facts)}")


def check_identities(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the nodes whose URL leads to another node, or whose data is of another cluster."""
    history = facts.cluster.history  # an empty node has none to compare with
    for node in facts.reachable:
        responder = node.cluster.node if node.cluster else node.id
        if responder != node.id:
            remedy = f"correct --http-advertise on {node.id}"
            if facts.pod:  # the chart sets that option
                remedy = "CoreDNS may still have the address that the pod had before its restart; try again in 30 s"
            yield Finding("problem", node.id, f"advertises {node.url}, but {responder} responds there", remedy)
        elif history and node.history not in ("", history):
            remedy = (
                "it belongs to another cluster or has not applied a restore yet. If this persists, check its --peer "
                f"list, or move its data directory aside, {REPLACE_REMEDY.format(id=node.id)}"
            )
            yield Finding("problem", node.id, "has a different history from the other nodes", remedy)


def check_readiness(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the failed readiness checks that no other finding explains."""
    for node in facts.reachable:
        for name, detail in node.readiness_failures:
            if name == "member":
                yield Finding("problem", node.id, "was removed from the cluster, or fenced off", REMEDIES[name])
            elif name in _STALE and any(condition.name in ("lag", "reverted") for condition in node.conditions):
                continue  # the condition names the cause
            elif name == "dns_workers" and conditions.SILENT_WORKER in node.conditions:
                continue
            elif name == conditions.MAX_STALE.name:
                yield Finding.of(node.id, conditions.MAX_STALE)  # equal to its condition's, if that could be read
            elif name != "leader" or facts.has_leader:  # without a leader, one finding covers the entire cluster
                what = f"cannot write: {detail}" if name == "disk" else f"is not ready ({name}): {detail}"
                yield Finding("problem", node.id, what, REMEDIES.get(name, REMEDIES[""]))


def check_disks(facts: ClusterFacts) -> Iterator[Finding]:
    """Report failing and slow disks."""
    reported = {detail for node in facts.reachable for _, detail in node.readiness_failures}
    for member in facts.members:
        if (disk_error := member.problem) and disk_error not in reported:
            yield Finding("problem", member.id, f"cannot write: {disk_error}", REMEDIES["disk"])
    for node in facts.reachable:
        syncs = sum(node.values("disk_syncs_total"))
        seconds = sum(node.values("disk_sync_seconds_total"))
        if syncs and seconds / max(syncs, SYNCS_MIN) > SYNC_S_MAX:
            what = f"has a slow disk: fsync takes {seconds / syncs:.2f} s on average"
            yield Finding("advice", node.id, what, "use a faster disk; every write waits for a majority of the disks")


def check_stale_dns(facts: ClusterFacts) -> Iterator[Finding]:
    """Report stale DNS answers of a node that is otherwise current."""
    for node in facts.reachable:
        if any(node.values("dns_stale")) and _STALE.isdisjoint(dict(node.readiness_failures)):
            yield Finding(
                "problem", node.id, "marks its DNS answers as stale", "check its log and its connection to the leader"
            )


def check_cluster_size(facts: ClusterFacts) -> Iterator[Finding]:
    """Report too few, too many or an even number of voters."""
    voters = [member for member in facts.members if member.role != "learner"]
    alive = sum(member.alive for member in voters)
    majority = len(voters) // 2 + 1
    is_any_down = any(not member.alive and member not in facts.empty_members for member in voters)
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
        if member.role == "learner":
            what = "is a learner and does not vote yet"
            yield Finding("advice", member.id, what, "start it; it becomes a voter once it has caught up")


def check_replication_lag(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the members that are far behind."""
    newest = max((member.applied or 0 for member in facts.members), default=0)
    for member in facts.members:
        lag = newest - (member.applied or newest)
        if member.alive and lag > LAG_ENTRIES_MAX:
            remedy = "it should catch up automatically; if it does not, check its CPU, disk and network"
            yield Finding("advice", member.id, f"is {lag:,} entries behind", remedy)


def check_versions(facts: ClusterFacts) -> Iterator[Finding]:
    """Report an unfinished upgrade, unless a member is too old for a rolling one."""
    levels = {member.id: member.level or 0 for member in facts.members}
    if any(0 < level < feature_levels.FLOOR for level in levels.values()):
        return
    versions = {member.id: member.version for member in facts.members}
    if len(set(filter(None, versions.values()))) > 1:
        what = "runs several versions: " + ", ".join(f"{id} {version}" for id, version in versions.items() if version)
        remedy = "install the same version everywhere and run `discovery upgrade` on one node at a time"
        yield Finding("advice", "", what, _finish_update(facts.pod) if facts.pod else remedy)
    elif version := max(versions.values(), default=""):
        edges = [agent for agent in facts.agents if agent.role == "edge" and agent.status == "alive"]
        edges = [edge for edge in edges if not is_refused(edge, facts)]
        if others := [edge.name for edge in edges if edge.version not in ("", version)]:
            what = f"has edges whose version is not that of the nodes ({version}): {brief(others)}"
            yield Finding("advice", "", what, "install that version on their hosts, and run `discovery upgrade` there")
    highest = max(levels.values(), default=0)
    if facts.cluster.level < highest:
        lagging = ", ".join(id for id, level in levels.items() if level < highest)
        if lagging:
            what = f"stays at feature level {facts.cluster.level} because of {lagging}; others support level {highest}"
            yield Finding("advice", "", what, "upgrade, start or remove these members")
