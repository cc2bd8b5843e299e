"""Cluster diagnosis: each cause is reported once, with a remedy."""

import re
from pathlib import PurePath
from typing import Any

import msgspec
import pytest

from discovery.api.schema.responses.cluster import Member, Process, Quota
from discovery.api.schema.responses.outages import Outages
from discovery.api.schema.responses.rivals import RivalView
from discovery.base import conditions, feature_levels
from discovery.base.conditions import Condition
from discovery.base.traffic import nat
from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.name_servers import NameServer
from discovery.cli.explain.cluster.diagnosis import diagnose, summarize
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding, NodeReport
from discovery.cli.explain.cluster.quorum import RECOVER_REMEDY, REMEDIES
from discovery.cluster.registry import lost_data
from harness.api import cluster_views as views

NOW = 1_800_000_000.0
DAY_S = 86_400.0


def member(id: str, **more: Any) -> Member:
    defaults = {"role": "leader" if id == "n1" else "follower", "applied": 5_000, "version": "1"}
    return views.member(id, **defaults | more)


def node(id: str, cluster: dict[str, Any] | None = None, **more: Any) -> NodeReport:
    fields = {"node": id, "processes": [], **(cluster or {})}
    metrics = more.get("metrics", {}).items()
    samples = ((name.removeprefix("discovery_"), *sample) for name, each in metrics for sample in each)
    children = ((child.name, child.starts, child.held) for child in fields["processes"])
    raised = [*conditions.of_metrics(samples), *conditions.of_processes(children)]  # as the server derives them
    fields.setdefault("conditions", raised)
    report = NodeReport(id, f"http://{id}:8500", cluster=views.cluster(**fields), now=NOW)
    return msgspec.structs.replace(report, **more)


def facts_with(*members: Member, cluster: dict[str, Any] | None = None, **others: NodeReport) -> ClusterFacts:
    """Return the facts of three healthy nodes, except for the given overrides."""
    by_id = {entry.id: entry for entry in (member("n1"), member("n2"), member("n3"), *members)}
    fields = {"members": list(by_id.values()), **(cluster or {})}
    return ClusterFacts(views.cluster(**fields), [others.get(id, node(id)) for id in by_id])


def metric(name: str, value: float, **labels: str) -> dict[str, Any]:
    return {"metrics": {f"discovery_{name}": [(labels, value)]}}


def synced(times: int, seconds: float) -> NodeReport:
    metrics = {"discovery_disk_syncs_total": [({}, times)], "discovery_disk_sync_seconds_total": [({}, seconds)]}
    return node("n2", metrics=metrics)


def with_rivals(count):
    rivals = [RivalView("default", "web", f"w{n}", "10.0.0.1", "10.0.0.1:80", "10.0.0.2:80", 70) for n in range(count)]
    return msgspec.structs.replace(facts_with(), outages=Outages([], 0, 0, 0, False, rivals))


def with_quota(used: int, token_used: int = 0) -> ClusterFacts:
    quota = Quota("keys", used=used, limit=100, token="a", token_used=token_used, token_limit=50)
    return facts_with(n1=node("n1", quotas=[quota]), n2=node("n2", quotas=[quota]))


def test_stopped_sync_of_the_chart_is_reported():
    token = views.token("chart-sync", allow=["operate:*", "register:key:sync/kubernetes/*"])
    stopped = msgspec.structs.replace(facts_with(), tokens=[token])
    [finding] = diagnose(stopped)
    assert "sync.enabled=false" in finding.remedy

    sync = views.sync("kubernetes/blue")
    assert diagnose(msgspec.structs.replace(stopped, syncs=[sync])) == []


def test_stopped_export_is_reported_while_its_token_exists():
    token = views.token("export", allow=["read:shop", "register:key:sync/kubernetes-export/*"])
    stopped = msgspec.structs.replace(facts_with(), tokens=[token])
    [finding] = diagnose(stopped)
    assert "discovery tokens revoke export" in finding.remedy

    sync = views.sync("kubernetes-export/kubernetes")
    assert diagnose(msgspec.structs.replace(stopped, syncs=[sync])) == []


def test_disconnected_sync_is_not_blamed_on_its_source():
    sync = views.sync("kubernetes/blue", connected=0)
    [finding] = diagnose(msgspec.structs.replace(facts_with(), syncs=[sync]))
    assert "source" not in finding.what
    assert "token" in finding.remedy

    [finding] = diagnose(msgspec.structs.replace(facts_with(), syncs=[msgspec.structs.replace(sync, stale=True)]))
    assert "does not reach its source" in finding.what


def test_different_external_urls_are_reported():
    [finding] = diagnose(facts_with(member("n2", external_url="https://lb.example.com:443")))
    assert "n1 none, n2 https://lb.example.com:443, n3 none" in finding.what


def test_node_that_a_load_balancer_skips_is_reported_only_if_it_is_down():
    missed = NodeReport("n2", error="no connection", is_missed=True)
    assert diagnose(facts_with(n2=missed)) == []
    assert diagnose(facts_with(member("n2", alive=False), n2=missed))[0].what.startswith("is down")


def test_reverted_majority_names_the_node_to_recover_from():
    reverted = {"leader": None, "conditions": [Condition("reverted", "has an older copy", "wait")]}
    nodes = {"n1": node("n1", reverted), "n2": node("n2", {"leader": None}), "n3": node("n3", reverted)}
    finding = diagnose(facts_with(cluster={"leader": None}, **nodes))[0]
    assert finding.what == "has no leader, because the disks of n1, n3 were reverted"
    assert finding.remedy.startswith("recover from a node that was not (n2)")


GONE = node("n3", error="Connection refused")
EXPIRY = "tls_certificate_expiry_timestamp_seconds"
CRASH_LOOP = {"processes": [Process("dns-0", starts=9, held=1.6)]}
OLD_MEMBER = Condition("old_member", "refuses n2", "upgrade it")
STARTED = {"processes": [Process("node", starts=5, held=0)]}

# facts | expected problems as {node: text} | expected advice
CASES: list[tuple[ClusterFacts, dict[str, str], dict[str, str]]] = [
    (facts_with(), {}, {}),
    (facts_with(member("n2", raft="203.0.113.2:8300", raft_mismatch="10.0.0.2:8300")), {}, {"n2": "advertises"}),  # NAT
    (
        facts_with(member("n3", alive=False), n3=GONE),
        {"n3": "is down: Connection refused", "": "if one more node fails"},
        {},
    ),
    (facts_with(n3=GONE), {}, {"n3": "its HTTP API is not reachable from this host"}),
    (  # frozen: the kernel keeps its connections open
        facts_with(n3=GONE, n1=node("n1", {"members": [member("n3", last_contact_ms=60_000)]})),
        {"n3": "is down"},
        {},
    ),
    (
        facts_with(n2=node("n2", readiness_failures=(("dns_workers", "worker 1 is behind"),))),
        {"n2": "worker 1 is behind"},
        {},
    ),
    (
        facts_with(n2=node("n2", readiness_failures=(("disk", "the disk is full"),))),
        {"n2": "cannot write: the disk is full"},
        {},
    ),
    (facts_with(member("n2", problem="the disk hangs")), {"n2": "cannot write: the disk hangs"}, {}),
    (facts_with(n2=node("n2", {"node": "n9"})), {"n2": "but n9 responds there"}, {}),
    (facts_with(n2=node("n2", {"history": "other"})), {"n2": "a different history"}, {}),
    (facts_with(n2=node("n2", **metric("dns_stale", 1, worker="0"))), {"n2": "stale"}, {}),
    (facts_with(n2=node("n2", **metric("tls_certificate_unfit", 1))), {"n2": "cannot load its new certificate"}, {}),
    (facts_with(n2=node("n2", **metric("tls_certificate_renewal_failing", 1))), {"n2": "cannot renew its"}, {}),
    (
        facts_with(n2=node("n2", metrics={"discovery_rotation_phase": [({"credential": "ca"}, 2)]})),
        {},
        {"": "rotating its CA"},
    ),
    (facts_with(n2=node("n2", **metric("lease_expiry_paused", 1))), {"n2": "has paused lease expiry"}, {}),
    (facts_with(n2=node("n2", **metric(EXPIRY, NOW - 1))), {"n2": "has expired"}, {}),
    (facts_with(n2=node("n2", **metric(EXPIRY, NOW + 9.5 * DAY_S))), {}, {"n2": "expires in 9 days"}),
    (facts_with(n2=node("n2", **metric(EXPIRY, NOW + 7 * DAY_S + 1))), {}, {"n2": "expires in 7 days"}),
    (facts_with(n2=node("n2", **metric(EXPIRY, NOW + 7 * DAY_S))), {"n2": "expires in 7 days"}, {}),
    (facts_with(n2=node("n2", **metric(EXPIRY, NOW + 20))), {"n2": "expires in less than a day"}, {}),
    (facts_with(n2=node("n2", error="certificate verify failed: certificate has expired")), {"n2": "has expired"}, {}),
    (facts_with(n2=node("n2", **metric(EXPIRY, NOW + 90 * DAY_S))), {}, {}),
    (facts_with(n2=node("n2", error_status=403)), {}, {"n2": "denied access (HTTP 403)"}),
    (facts_with(n2=node("n2", CRASH_LOOP)), {"n2": "dns-0 process that keeps exiting; next restart in 1.6 s"}, {}),
    (facts_with(n2=node("n2", STARTED)), {}, {"n2": "has started its node process 5 times"}),
    (facts_with(n2=synced(3, 0.9)), {}, {}),
    (facts_with(n2=synced(30, 9.0)), {}, {"n2": "fsync takes 0.30 s"}),
    (facts_with(member("n2", applied=200)), {}, {"n2": "4,800 entries behind"}),
    (with_quota(79, 39), {}, {}),
    (with_quota(80), {}, {"": "uses 80% of its keys quota"}),
    (with_quota(95), {"": "uses 95% of its keys quota"}, {}),
    (with_quota(40, 40), {}, {"": "token (a) that uses 40 of its share of 50 keys"}),
    (with_rivals(1), {}, {"": "two live processes for default/web/w0: the instance is at 10.0.0.2:80, and the one at"}),
    (facts_with(cluster={"braked": 3}), {}, {"": "is holding back 3 expired leases"}),
    (
        facts_with(n2=node("n2", **metric("dns_upstream_up", 0, upstream="10.0.0.53:53"))),
        {},
        {"n2": "upstream 10.0.0.53:53"},
    ),
    (facts_with(member("n2", version="2")), {}, {"": "n1 1, n2 2, n3 1"}),
    (
        facts_with(member("n2", level=feature_levels.FLOOR), cluster={"level": feature_levels.FLOOR}),
        {},
        {"": f"level {feature_levels.FLOOR} because of n2; others support level {feature_levels.LEVEL}"},
    ),
    (facts_with(member("n2", level=14)), {"n2": "is older than 0.12.0"}, {}),
    (facts_with(member("n2", level=14), n1=node("n1", {"conditions": [OLD_MEMBER]})), {"n1": "refuses n2"}, {}),
    (facts_with(member("n4")), {}, {"": "4 voters, which tolerate no more failures than 3"}),
    (facts_with(member("n4", role="learner")), {}, {"n4": "does not vote yet"}),
    (facts_with(*(member(f"n{number}") for number in range(4, 8))), {}, {"": "has 7 voters"}),
    (ClusterFacts(views.cluster(members=[member("n1")]), [node("n1")]), {}, {"": "has a single node"}),
]


@pytest.mark.parametrize(("facts", "problems", "advice"), CASES)
def test_each_cause_is_reported_once(facts: ClusterFacts, problems: dict[str, str], advice: dict[str, str]) -> None:
    findings = diagnose(facts)
    for kind, expected in (("problem", problems), ("advice", advice)):
        texts = {finding.node: finding.what for finding in findings if finding.kind == kind}
        assert texts.keys() == expected.keys()
        assert all(word in texts[where] for where, word in expected.items()), texts
    assert len(findings) == len(problems) + len(advice)
    assert all(finding.remedy for finding in findings)


def test_missing_leader_is_reported_once_and_first() -> None:
    lost = [member(id, alive=False) for id in ("n2", "n3")]
    alone = node("n1", {"leader": None}, readiness_failures=(("leader", "no leader is known"),))
    gone = {id: node(id, error="timed out") for id in ("n2", "n3")}
    facts = facts_with(*lost, cluster={"leader": None}, n1=alone, **gone)
    findings = diagnose(facts)
    assert (findings[0].what, [finding.node for finding in findings]) == (
        "has no leader as seen from this host",
        ["", "n2", "n3"],
    )
    assert "first run `discovery status` on the hosts of n2, n3" in findings[0].remedy
    assert summarize(facts, findings) == "BROKEN as seen from this host, which cannot reach most nodes: 3 problems"
    facts = facts_with(*lost, cluster={"leader": None}, n1=alone, n2=alone, n3=gone["n3"])
    findings = diagnose(facts)
    assert (findings[0].what, findings[0].remedy.partition(".")[0]) == ("has no leader", "start n3")
    assert summarize(facts, findings).startswith("BROKEN: writes fail, leases do not expire, and DNS serves the last")
    assert "discovery recover --data-dir DIR" in findings[0].remedy


def test_running_nodes_without_a_leader_get_no_advice_to_recover() -> None:
    missing = (("leader", "no leader is known"),)
    nodes = {id: node(id, {"leader": None}, readiness_failures=missing) for id in ("n1", "n2", "n3")}
    finding = diagnose(facts_with(cluster={"leader": None}, **nodes))[0]
    assert finding.what == "has no leader"
    assert "Raft ports" in finding.remedy
    assert "discovery recover" not in finding.remedy
    emptied = {id: node(id, {"leader": None}, readiness_failures=(*missing, ("history", ""))) for id in ("n2", "n3")}
    assert "discovery recover" in diagnose(facts_with(cluster={"leader": None}, **nodes | emptied))[0].remedy


def test_fenced_nodes_get_no_advice_to_recover_or_delete_data() -> None:
    """They hold an outdated state after a real recovery, and the only current one after a mistaken recovery."""
    missing = (("member", "this node was removed: empty its data directory"), ("leader", "no leader is known"))
    fenced = {id: node(id, {"leader": None}, readiness_failures=missing) for id in ("n1", "n2")}
    findings = diagnose(facts_with(member("n3", alive=False), cluster={"leader": None}, n3=GONE, **fenced))
    text = " ".join(f"{finding.what} {finding.remedy}" for finding in findings)
    assert "A majority is lost" not in text
    assert "empty its data directory" not in text
    assert [finding.node for finding in findings if "Undo a recovery" in finding.remedy] == ["n1", "n2"]


@pytest.mark.parametrize(
    ("https_days", "expected"), [(3, ["3 days (HTTPS and Raft)"]), (1, ["1 day (HTTPS)", "3 days (Raft)"])]
)
def test_each_certificate_is_reported_once(https_days: int, expected: list[str]) -> None:
    samples = [({"shown_to": "peers"}, NOW + 3 * DAY_S), ({"shown_to": "clients"}, NOW + https_days * DAY_S)]
    findings = diagnose(facts_with(n2=node("n2", metrics={f"discovery_{EXPIRY}": samples})))
    assert [finding.what for finding in findings] == [f"has a certificate that expires in {text}" for text in expected]


def test_certificate_that_is_not_yet_valid_is_a_problem_of_a_clock() -> None:
    error = "cannot verify the server's certificate: certificate is not yet valid"
    [finding] = diagnose(facts_with(n3=node("n3", error=error)))
    assert (finding.kind, "its clock is ahead" in finding.what, "NTP" in finding.remedy) == ("problem", True, True)


def test_address_mismatch_suggests_renewing_the_certificate() -> None:
    error = "certificate verify failed: IP address mismatch, certificate is not valid for '10.0.0.5'. (_ssl.c:1016)"
    [finding] = diagnose(facts_with(n3=node("n3", error=error)))
    assert "discovery certs renew n3 --address IP" in finding.remedy


def test_unformed_cluster_reports_only_the_missing_members() -> None:
    missing = (("leader", "no leader is known"), ("history", "the cluster is not bootstrapped yet"))
    waiting = node("n1", {"history": "", "leader": None}, readiness_failures=missing)
    others = {id: node(id, error="its API address is unknown") for id in ("n2", "n3")}
    members = [member(id, alive=False) for id in others]
    facts = facts_with(*members, cluster={"history": "", "leader": None}, n1=waiting, **others)
    [finding] = diagnose(facts)
    assert finding.what == "has not formed yet: waiting for n2, n3"
    assert summarize(facts, [finding]) == "not bootstrapped yet"


def test_summary_is_one_line() -> None:
    problem, advice = Finding("problem", "", "", ""), Finding("advice", "", "", "")
    assert summarize(facts_with(), []) == "healthy"
    assert summarize(facts_with(), [advice]) == "healthy, with 1 piece of advice"
    assert summarize(facts_with(), [problem, problem, advice]) == "running, but needs attention: 2 problems"


def test_no_remedy_depends_on_the_manual() -> None:
    """The pages under docs/ are not installed, so a remedy may cite one only in parentheses, after the instructions."""
    remedies = {finding.remedy for facts, _, _ in CASES for finding in diagnose(facts)}
    remedies |= {*REMEDIES.values(), RECOVER_REMEDY}
    assert [remedy for remedy in remedies if "docs/" in re.sub(r" \(docs/[^)]*\)$", "", remedy)] == []


@pytest.mark.parametrize("members", [[], [member("n1"), member("n2"), member("n3")]], ids=["restarted", "running"])
@pytest.mark.parametrize(
    ("report", "cause"),
    [
        ({"error_status": 401, "cluster": None}, "n1, n2 refuse this host's token"),
        ({"error": "timed out"}, "no contact"),
    ],
)
def test_cut_off_edge_gets_no_advice_to_recover_the_cluster(members, report, cause) -> None:
    edge = node("w1", {"leader": None}, readiness_failures=(("leader", "no contact with a node for 9 s"),))
    nodes = [msgspec.structs.replace(node(each.id), **report) for each in members[:2]]
    facts = ClusterFacts(msgspec.structs.replace(edge.cluster, members=members), [*nodes, edge])
    [finding] = diagnose(facts)
    assert (finding.kind, finding.node) == ("problem", "w1")
    assert (cause if members else "no contact") in finding.what
    assert "docs/troubleshooting.md, An edge is cut off" in finding.remedy
    assert "refuse its token" in finding.remedy
    assert "discovery tokens join --edge" in finding.remedy
    assert "discovery recover" not in finding.remedy
    assert summarize(facts, [finding]) == "BROKEN as seen from this host, whose edge is cut off: 1 problem"


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("raised", [[], [Condition("lag", "is 21 s behind", "check its link")]])
def test_lagging_edge_that_reaches_no_node_gets_no_advice_to_recover_the_cluster(size, raised) -> None:
    edge = node("w1", {"leader": None, "conditions": raised}, readiness_failures=(("lag", "this edge is 21 s behind"),))
    names = ["n1", "n2", "n3"][:size]
    nodes = [msgspec.structs.replace(node(name), error="timed out") for name in names]
    facts = ClusterFacts(
        msgspec.structs.replace(edge.cluster, members=[member(name) for name in names]), [*nodes, edge]
    )

    [finding] = diagnose(facts)

    assert finding.node == "w1"
    assert "discovery recover" not in finding.remedy
    assert summarize(facts, [finding]).startswith("BROKEN as seen from this host")


def test_cluster_whose_nodes_all_time_out_after_the_first_response_is_not_diagnosed() -> None:
    nodes = [NodeReport(name, error="timed out") for name in ("n1", "n2", "n3")]
    facts = ClusterFacts(facts_with().cluster, nodes)

    [finding] = diagnose(facts)

    assert finding.what == "cannot be checked from this host, because no node sent its report (n1: timed out)"
    assert "`discovery status` on a node" in finding.remedy
    assert summarize(facts, [finding]) == "BROKEN as seen from this host, which cannot reach most nodes: 1 problem"


def test_conditions_of_nodes_and_edges_are_findings_once() -> None:
    full = Condition("disk", "cannot write: full", REMEDIES["disk"])
    engine = Condition("engine", "cannot reach its engine", "start it")
    agents = [
        views.agent("n2", role="node", conditions=[full]),
        views.agent("e1", role="edge", conditions=[engine]),
    ]
    facts = facts_with(n2=node("n2", {"conditions": [full]}, readiness_failures=(("disk", "full"),)))

    findings = diagnose(msgspec.structs.replace(facts, agents=agents))

    assert findings == [
        Finding("problem", "n2", "cannot write: full", REMEDIES["disk"]),
        Finding("problem", "e1", "cannot reach its engine", "start it"),
    ]


def diagnose_with(**fields):
    return diagnose(msgspec.structs.replace(facts_with(), **fields))


def test_running_edge_in_maintenance_gets_the_lag_advice():
    [finding] = diagnose_with(agents=[views.agent("e1", in_maintenance=True, lag_revisions=5_000)])
    assert finding.what == "is 5000 revisions behind"


def test_edge_that_has_not_returned_after_a_restore_is_reported():
    [finding] = diagnose_with(agents=[views.agent("e1", awaited=True)])
    assert finding.what.startswith("has not contacted the cluster since the restore")
    assert "discovery tokens join --edge" in finding.remedy


def test_silent_name_server_is_a_problem_on_its_own_host():
    [finding] = diagnose_with(dns_failures={NameServer("n1", "10.0.0.1", 53, is_local=True): "no response"})
    assert finding.kind == "problem"
    assert finding.what == "does not answer DNS queries at 10.0.0.1:53: no response"


def test_name_servers_behind_a_firewall_are_one_piece_of_advice():
    servers = [NameServer(f"e{number}", "10.0.0.1", 53) for number in range(1_000)]
    [finding] = diagnose_with(dns_failures=dict.fromkeys(servers, "no response"))
    assert finding.kind == "advice"
    assert "e4 (10.0.0.1:53) and 995 more" in finding.what
    assert "port 53" in finding.remedy


def test_silent_host_in_maintenance_is_no_finding():
    assert not diagnose_with(agents=[views.agent("e1", suspect=True, in_maintenance=True)])


def test_suspect_host_is_advice():
    [finding] = diagnose_with(agents=[views.agent("e1", suspect=True), views.agent("e2", suspect=False)])
    assert finding.kind == "advice"
    assert finding.node == "e1"


POD_RAFT = "blue-3.blue-peers.infra.svc.cluster.local:8300"
NOT_JOINED = (("leader", "no leader is known"), ("history", "this node has not joined"))


@pytest.mark.parametrize(
    ("raft", "remedy"), [("10.0.0.3:8300", "members add n3 --raft 10.0.0.3:8300"), (POD_RAFT, "rejoins by itself")]
)
def test_empty_node_that_refuses_the_token_is_one_problem(raft, remedy):
    report = NodeReport("n3", readiness_failures=NOT_JOINED, error_status=401)
    [finding] = diagnose(facts_with(member("n3", alive=False, empty=True, raft=raft), n3=report))
    assert finding.node == "n3"
    assert remedy in finding.remedy


def test_empty_node_that_cannot_read_its_peers_knows_that_the_cluster_exists():
    own = {"node": "n3", "leader": None, "history": ""}
    peers = {id: NodeReport(id, error_status=401) for id in ("n1", "n2")}
    facts = facts_with(member("n3", empty=True, raft="10.0.0.3:8300"), cluster=own, n3=node("n3", own), **peers)
    [finding] = diagnose(facts)
    assert "members add n3 --raft 10.0.0.3:8300" in finding.remedy
    assert summarize(facts, [finding]) == "this node is not a member yet"


def test_working_member_is_not_reported_because_of_an_empty_node_with_its_id():
    assert diagnose(facts_with(n2=node("n2", {"members": [member("n3", empty=True)]}))) == []


def test_pod_that_is_down_gets_the_remedy_for_kubernetes():
    findings = diagnose(facts_with(member("n3", alive=False, raft=POD_RAFT), n3=GONE))
    [remedy] = [finding.remedy for finding in findings if finding.node == "n3"]
    assert "nodes=5" in remedy
    assert "discovery join" not in remedy


def test_edge_that_reaches_a_node_without_a_leader_is_not_told_to_join_again():
    edge = node("w1", {"leader": None}, readiness_failures=(("leader", "no contact with a node for 9 s"),))
    members = [member("n1"), member("n2", alive=False), member("n3", alive=False)]
    nodes = [node("n1", {"leader": None}), NodeReport("n2", error="timed out"), GONE, edge]
    facts = ClusterFacts(msgspec.structs.replace(edge.cluster, members=members), nodes)
    [finding] = diagnose(facts)
    assert "`discovery status` on n1" in finding.remedy
    assert "tokens join" not in finding.remedy
    assert "cut off" not in summarize(facts, [finding])


def test_pod_that_denies_access_names_the_command_with_the_operators_token():
    [finding] = diagnose(facts_with(member("n3", raft=POD_RAFT), n3=NodeReport("n3", error_status=401)))
    assert "`kubectl -n infra exec -i blue-3 -- discovery status --token-file /dev/stdin" in finding.remedy


@pytest.mark.parametrize(
    ("token", "status", "is_advice"), [("operator@n1", 401, False), ("operator@n1", 403, True), ("ci", 401, True)]
)
def test_refusal_of_another_nodes_own_token_is_no_finding(token, status, is_advice):
    facts = facts_with(cluster={"token": token}, n3=NodeReport("n3", error_status=status))
    assert bool(diagnose(facts)) == is_advice
    assert facts.unchecked_nodes == ([] if is_advice else ["n3"])


def facts_of_pods(n3, report=None):
    """Return the facts of three pods, with other fields for the last member."""
    rafts = {f"n{number}": f"blue-{number}.blue-peers.infra.svc.cluster.local:8300" for number in (1, 2, 3)}
    members = [member(id, raft=raft, **(n3 if id == "n3" else {})) for id, raft in rafts.items()]
    return facts_with(*members, n3=report or node("n3"))


@pytest.mark.parametrize(
    ("facts", "remedy"),
    [
        (facts_of_pods({"alive": False}, NodeReport("n3", error="refused")), "If it names a feature level"),
        (facts_of_pods({}, NodeReport("n3", error="unknown name")), "reachable only inside Kubernetes"),
        (facts_of_pods({}, node("n3", {"node": "n2"})), "CoreDNS"),
        (facts_of_pods({"version": "2"}), "`kubectl -n infra rollout status statefulset/blue`"),
        (facts_of_pods({"external_url": "https://lb.example.com"}), "rollout status"),
        (
            msgspec.structs.replace(facts_of_pods({}), dns_failures={NameServer("n3", "10.244.0.3", 8600): "silent"}),
            "NetworkPolicies",
        ),
    ],
    ids=["down", "distant", "moved", "versions", "external URLs", "DNS"],
)
def test_pods_get_remedies_for_kubernetes(facts, remedy):
    assert remedy in diagnose(facts)[0].remedy


def test_network_is_not_blamed_for_a_majority_that_has_lost_its_data():
    silent = Condition("silent_hosts", "doubts its own network", "check its network")
    survivor = node("n1", {"leader": None, "conditions": [silent]})
    lost = [member(id, alive=False, empty=True) for id in ("n2", "n3")]
    reports = {id: NodeReport(id, error_status=401) for id in ("n2", "n3")}
    findings = diagnose(facts_with(*lost, cluster={"leader": None}, n1=survivor, **reports))
    assert [finding.node for finding in findings] == ["", "n2", "n3"]


POD = "blue-0.blue-peers.infra.svc.cluster.local:8300"
UPLOAD = "`kubectl -n infra exec -i blue-0 -c setup -- python3 -m discovery.cli.setup.chart.restore <last.snapshot`"
NO_CONTACT = (("leader", "no contact with a node for 9 s"),)


def test_nodes_with_scheduled_backups_name_the_newest_and_no_empty_start():
    remedy = lost_data.awaits_backup(POD, [PurePath("/our backups/new"), PurePath("/our backups/old")]).remedy
    assert UPLOAD.replace("<last.snapshot", "'/our backups/new'") in remedy
    assert "--start-empty" not in remedy


def test_longest_remedy_for_the_default_release_is_not_cut_off():
    condition = lost_data.other_ca(["discovery-0.discovery-peers.discovery.svc.cluster.local:8300"])
    assert conditions.bounded([condition]) == (condition,)


def test_nodes_that_wait_for_a_backup_name_the_restore():
    empty = {"history": "", "conditions": [lost_data.awaits_backup(POD)]}
    facts = facts_with(cluster=empty, **{id: node(id, empty) for id in ("n1", "n2", "n3")})
    [finding] = diagnose(facts)
    assert UPLOAD in finding.remedy
    assert "--start-empty" in finding.remedy
    assert summarize(facts, [finding]).startswith("BROKEN")


@pytest.mark.parametrize(("raft", "command"), [(POD, UPLOAD), ("10.0.0.1:8300", "discovery init --restore")])
def test_edge_that_reaches_no_node_names_the_restore(raft, command):
    report = node("w1", {"leader": None}, readiness_failures=NO_CONTACT)
    facts = ClusterFacts(
        msgspec.structs.replace(report.cluster, members=[member("n1", raft=raft)]),
        [NodeReport("n1", error="no"), report],
    )
    [finding] = diagnose(facts)
    assert command in finding.remedy


def test_healthy_nodes_do_not_hide_an_edge_that_refuses_them():
    refusal = lost_data.new_cluster("abc", [])
    report = node("w1", {"history": "old", "conditions": [refusal]}, readiness_failures=NO_CONTACT)
    assert report.is_refusing_edge
    assert diagnose_with(refusing_edge=report) == [Finding("problem", "w1", refusal.what, refusal.remedy)]


def test_node_that_is_down_in_maintenance_is_not_to_be_replaced():
    facts = facts_with(member("n3", alive=False), n3=node("n3", error="Connection refused"))
    agent = views.agent("n3", role="node", status="failed", in_maintenance=True)
    facts = msgspec.structs.replace(facts, agents=[agent])

    down = next(finding for finding in diagnose(facts) if finding.node == "n3")

    assert down.kind == "problem"
    assert down.remedy == "its host is in maintenance; start it when the work is done"


def test_edge_that_was_left_out_of_an_upgrade_is_advice():
    [finding] = diagnose_with(agents=[views.agent("e1", version="0.12.0"), views.agent("e2", version="1")])

    assert finding.kind == "advice"
    assert finding.what == "has edges whose version is not that of the nodes (1): e1"


@pytest.mark.parametrize("status", ["alive", "failed"])
def test_edge_below_the_floor_is_a_problem_that_a_live_upgrade_does_not_solve(status):
    [finding] = diagnose_with(agents=[views.agent("e1", version="0.11.0", status=status)])

    assert (finding.kind, finding.node) == ("problem", "e1")
    assert "runs 0.11.0, which the nodes refuse" in finding.what
    assert finding.remedy.startswith("stop it, install the nodes' version, and start it")


def test_nodes_of_the_previous_release_do_not_refuse_an_older_edge():
    members = (member(id, level=feature_levels.FLOOR) for id in ("n1", "n2", "n3"))
    facts = facts_with(*members, cluster={"level": feature_levels.FLOOR})

    [finding] = diagnose(msgspec.structs.replace(facts, agents=[views.agent("e1", version="0.11.0")]))

    assert finding.kind == "advice"


def test_edge_with_an_odd_version_does_not_break_the_diagnosis():
    assert [finding.kind for finding in diagnose_with(agents=[views.agent("e1", version="dev")])] == ["advice"]


def test_member_below_the_floor_gets_no_advice_for_a_rolling_upgrade():
    findings = diagnose(facts_with(member("n2", level=14, version="0.11.0"), cluster={"level": 14}))

    assert [finding.remedy for finding in findings] == [feature_levels.REMEDY]


@pytest.mark.parametrize(("silent_peers", "blames_firewall"), [(["e1"], False), (["e1", "e3"], True)])
def test_host_behind_nat_replaces_the_findings_that_blame_a_firewall(silent_peers, blames_firewall) -> None:
    silent = conditions.Condition("overlay_tunnel", f"{nat.SILENT_TUNNEL} from a peer", "open the firewall")
    cause = nat.condition("n1", "10.0.0.9", "192.168.1.2", {"e2": "10.0.0.2"})

    def edge(name: str, peers: list[str], *raised: Condition):
        return views.agent(name, network=HostNetwork(silent_peers=tuple(peers)), conditions=list(raised))

    agents = [edge("e1", ["e2"], cause, silent), edge("e2", silent_peers, silent)]
    facts = facts_with()
    own_edge = node("e1", {"conditions": [silent]})  # it does not know the cause
    findings = diagnose(msgspec.structs.replace(facts, nodes=[*facts.nodes, own_edge], agents=agents))

    assert Finding.of("e1", cause) in findings
    assert Finding.of("e1", silent) not in findings
    assert (Finding.of("e2", silent) in findings) is blames_firewall


def test_cut_off_edge_says_that_it_is_past_max_stale_although_it_cannot_verify_the_token() -> None:
    failures = (("leader", "no contact with a node for 9 s"), ("max_stale", "too old"))
    edge = node("w1", {"leader": None}, readiness_failures=failures)

    cut_off, expired = diagnose(ClusterFacts(msgspec.structs.replace(edge.cluster, members=[]), [edge]))

    assert "serves its last known state" not in cut_off.what
    assert "dns.max_stale" in expired.what
