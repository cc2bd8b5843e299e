"""What is wrong with a cluster, from what its nodes said: each cause is named once, with its way out."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from discovery.cli.common.diagnosis import ClusterView, Finding, NodeReport, diagnose, summarize

NOW = 1_800_000_000.0
DAY_S = 86_400.0


def member(id: str, **more: Any) -> dict[str, Any]:
    plain = {
        "role": "leader" if id == "n1" else "follower",
        "alive": True,
        "applied": 5_000,
        "level": 3,
        "version": "1",
    }
    return {"id": id, "problem": None, **plain, **more}


def node(id: str, cluster: dict[str, Any] | None = None, **more: Any) -> NodeReport:
    said = {"node": id, "leader": "n1", "history": "abc", "processes": [], **(cluster or {})}
    return msgspec.structs.replace(
        NodeReport(id, f"http://{id}:8500", cluster=said, clock_offset_s=0.0, now=NOW), **more
    )


def seen(*members: dict[str, Any], cluster: dict[str, Any] | None = None, **others: NodeReport) -> ClusterView:
    """Three healthy nodes, but for what is given."""
    known = {one["id"]: one for one in (member("n1"), member("n2"), member("n3"))} | {one["id"]: one for one in members}
    plain = {"node": "n1", "leader": "n1", "history": "abc", "level": 3, "members": list(known.values())}
    return ClusterView(plain | (cluster or {}), [others.get(id, node(id)) for id in known])


def metric(name: str, value: float, **labels: str) -> dict[str, Any]:
    return {"metrics": {f"discovery_{name}": [(labels, value)]}}


def synced(times: int, seconds: float) -> NodeReport:
    told = {"discovery_disk_syncs_total": [({}, times)], "discovery_disk_sync_seconds_total": [({}, seconds)]}
    return node("n2", metrics=told)


def with_quota(used: int, token_used: int = 0) -> ClusterView:
    quota = {"resource": "keys", "used": used, "limit": 100, "token": "a", "token_used": token_used, "token_limit": 50}
    return seen(n1=node("n1", quotas=[quota]), n2=node("n2", quotas=[quota]))


GONE = node("n3", error="Connection refused")
ONE = {"members": [member("n1")]}
EXPIRY = "tls_certificate_expiry_timestamp_seconds"
ENDS_AGAIN = {"processes": [{"name": "dns-0", "starts": 9, "held": 1.6}]}
STARTED = {"processes": [{"name": "node", "starts": 5, "held": 0}]}

# what is seen | problems, by node and a word | advice likewise
CASES: list[tuple[ClusterView, dict[str, str], dict[str, str]]] = [
    (seen(), {}, {}),
    (seen(member("n2", raft="203.0.113.2:8300", raft_mismatch="10.0.0.2:8300")), {}, {"n2": "advertises"}),  # NAT
    (seen(member("n3", alive=False), n3=GONE), {"n3": "is away: Connection refused", "": "after one more loss"}, {}),
    (seen(n3=GONE), {}, {"n3": "in touch with the others, but not with us"}),
    (seen(n2=node("n2", missing=(("dns_workers", "worker 1 is behind"),))), {"n2": "worker 1 is behind"}, {}),
    (seen(n2=node("n2", missing=(("disk", "the disk is full"),))), {"n2": "cannot write: the disk is full"}, {}),
    (seen(member("n2", problem="the disk hangs")), {"n2": "cannot write: the disk hangs"}, {}),
    (seen(n2=node("n2", {"node": "n9"})), {"n2": "at which n9 answers"}, {}),
    (seen(n2=node("n2", {"history": "other"})), {"n2": "another history"}, {}),
    (seen(n2=node("n2", **metric("dns_stale", 1, worker="0"))), {"n2": "stale"}, {}),
    (seen(n2=node("n2", **metric("tls_certificate_unfit", 1))), {"n2": "do not fit"}, {}),
    (seen(n2=node("n2", **metric(EXPIRY, NOW - 1))), {"n2": "has expired"}, {}),
    (seen(n2=node("n2", **metric(EXPIRY, NOW + 9.5 * DAY_S))), {}, {"n2": "expires in 9 days"}),
    (seen(n2=node("n2", **metric(EXPIRY, NOW + 7 * DAY_S + 1))), {}, {"n2": "expires in 7 days"}),
    (seen(n2=node("n2", **metric(EXPIRY, NOW + 7 * DAY_S))), {"n2": "expires in 7 days"}, {}),
    (seen(n2=node("n2", **metric(EXPIRY, NOW + 20))), {"n2": "expires in less than a day"}, {}),
    (seen(n2=node("n2", error="certificate verify failed: certificate has expired")), {"n2": "has expired"}, {}),
    (seen(n2=node("n2", **metric(EXPIRY, NOW + 90 * DAY_S))), {}, {}),
    (seen(n2=node("n2", refused=403)), {}, {"n2": "refuses to tell all (403)"}),
    (seen(n2=node("n2", ENDS_AGAIN)), {"n2": "dns-0 that ends again and again: next start in 1.6 s"}, {}),
    (seen(n2=node("n2", STARTED)), {}, {"n2": "has started node 5 times"}),
    (seen(n2=node("n2", clock_s=-40.2)), {}, {"n2": "40 s behind the others'"}),
    (seen(n1=node("n1", clock_s=90), n2=node("n2", clock_s=90), n3=node("n3", clock_s=90)), {}, {}),
    (seen(n2=synced(3, 0.9)), {}, {}),
    (seen(n2=synced(30, 9.0)), {}, {"n2": "needs 0.30 s for a write"}),
    (seen(member("n2", applied=200)), {}, {"n2": "4,800 entries behind"}),
    (with_quota(79, 39), {}, {}),
    (with_quota(80), {}, {"": "uses 80% of its keys quota"}),
    (with_quota(95), {"": "uses 95% of its keys quota"}, {}),
    (with_quota(40, 40), {}, {"": "token (a) that uses 40 of its share of 50 keys"}),
    (seen(cluster={"braked": 3}), {}, {"": "holds back 3 expired leases"}),
    (seen(n2=node("n2", **metric("dns_upstream_up", 0, upstream="10.0.0.53:53"))), {}, {"n2": "from 10.0.0.53:53"}),
    (seen(member("n2", version="2")), {}, {"": "n1 1, n2 2, n3 1"}),
    (seen(member("n2", level=2), cluster={"level": 2}), {}, {"": "level 2 of 3, for n2"}),
    (seen(member("n4")), {}, {"": "4 voters, which outlive no more losses than 3"}),
    (seen(member("n4", role="learner")), {}, {"n4": "does not vote yet"}),
    (seen(*(member(f"n{number}") for number in range(4, 8))), {}, {"": "has 7 voters"}),
    (ClusterView(seen().cluster | ONE, [node("n1")]), {}, {"": "is one node"}),
]


@pytest.mark.parametrize(("view", "problems", "advice"), CASES)
def test_each_cause_is_named_once(view: ClusterView, problems: dict[str, str], advice: dict[str, str]) -> None:
    found = diagnose(view)
    for kind, expected in (("problem", problems), ("advice", advice)):
        told = {one.node: one.what for one in found if one.kind == kind}
        assert told.keys() == expected.keys()
        assert all(word in told[where] for where, word in expected.items()), told
    assert len(found) == len(problems) + len(advice)
    assert all(one.remedy for one in found)


def test_without_a_leader_that_is_said_once_and_first() -> None:
    lost = [member(id, alive=False) for id in ("n2", "n3")]
    alone = node("n1", {"leader": None}, missing=(("leader", "no leader is known"),))
    gone = {id: node(id, error="no answer in time") for id in ("n2", "n3")}
    view = seen(*lost, cluster={"leader": None}, n1=alone, **gone)
    found = diagnose(view)
    assert (found[0].what, [one.node for one in found]) == ("has no leader that is known here", ["", "n2", "n3"])
    assert "ask n2, n3 on their own hosts first" in found[0].remedy
    assert summarize(view, found) == "BROKEN as seen from here, where most nodes do not answer: 3 problems"
    view = seen(*lost, cluster={"leader": None}, n1=alone, n2=alone, n3=gone["n3"])
    found = diagnose(view)
    assert (found[0].what, found[0].remedy.partition(";")[0]) == ("has no leader", "start n3")
    assert summarize(view, found).startswith("BROKEN: no writes and no expiry; DNS answers what it knew last")


def test_fenced_nodes_are_not_told_to_recover_or_to_delete_their_data() -> None:
    """They hold an outdated state after a real recovery, and the only current one after a mistaken recovery."""
    missing = (("member", "this node was removed: empty its data directory"), ("leader", "no leader is known"))
    fenced = {id: node(id, {"leader": None}, missing=missing) for id in ("n1", "n2")}
    found = diagnose(seen(member("n3", alive=False), cluster={"leader": None}, n3=GONE, **fenced))
    text = " ".join(f"{one.what} {one.remedy}" for one in found)
    assert "A majority is lost" not in text
    assert "empty its data directory" not in text
    assert [one.node for one in found if "Undo a recovery" in one.remedy] == ["n1", "n2"]


@pytest.mark.parametrize(
    ("https_days", "expected"), [(3, ["3 days (HTTPS and Raft)"]), (1, ["1 day (HTTPS)", "3 days (Raft)"])]
)
def test_each_certificate_is_reported_once(https_days: int, expected: list[str]) -> None:
    samples = [({"shown_to": "peers"}, NOW + 3 * DAY_S), ({"shown_to": "clients"}, NOW + https_days * DAY_S)]
    found = diagnose(seen(n2=node("n2", metrics={f"discovery_{EXPIRY}": samples})))
    assert [one.what for one in found] == [f"has a certificate that expires in {text}" for text in expected]


def test_who_moved_and_shows_its_old_certificate_needs_the_next_one() -> None:
    error = "certificate verify failed: IP address mismatch, certificate is not valid for '10.0.0.5'. (_ssl.c:1016)"
    [found] = diagnose(seen(n3=node("n3", error=error)))
    assert "discovery certs renew n3 --address IP" in found.remedy


def test_a_cluster_that_never_began_waits_for_its_members_and_has_no_other_fault() -> None:
    missing = (("leader", "no leader is known"), ("history", "the cluster is not founded yet"))
    waiting = node("n1", {"history": "", "leader": None}, missing=missing)
    others = {id: node(id, error="it has never said where its API is") for id in ("n2", "n3")}
    members = [member(id, alive=False) for id in others]
    view = seen(*members, cluster={"history": "", "leader": None}, n1=waiting, **others)
    [found] = diagnose(view)
    assert found.what == "is not founded yet: it waits for n2, n3"
    assert summarize(view, [found]) == "not in use yet"


def test_the_verdict_is_one_sentence() -> None:
    problem, advice = Finding("problem", "", "", ""), Finding("advice", "", "", "")
    assert summarize(seen(), []) == "healthy"
    assert summarize(seen(), [advice]) == "healthy, with 1 piece of advice"
    assert summarize(seen(), [problem, problem, advice]) == "works, but needs a hand: 2 problems"
