"""What is wrong with a cluster and what to do about it, from what its nodes said. Pure.

Each rule looks at everything that was seen and tells what it finds; :data:`RULES` is the order in which people read it.
A *problem* needs somebody's hand now, *advice* can wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median_low
from typing import Any, Final, Literal

import msgspec

LAG_ENTRIES_MAX: Final = 1_000  # entries of the log; those of a moment are in flight
CLOCK_SKEW_S_MAX: Final = 5.0  # HTTP tells whole seconds, and an answer takes its time
BACKUP_OVERDUE_S_MAX: Final = 600.0
STARTS_MAX: Final = 3  # an upgrade makes two
SYNC_S_MAX: Final = 0.1
SYNCS_MIN: Final = 50  # one slow sync among the first few says nothing of a disk
CERTIFICATE_S_SOON: Final = 30 * 24 * 3600.0
CERTIFICATE_S_URGENT: Final = 7 * 24 * 3600.0
CERTIFICATE_EXPIRED: Final = "certificate has expired"  # OpenSSL's message
CERTIFICATE_USES: Final = {"peers": "Raft", "clients": "HTTPS"}
RENEW_REMEDY: Final = (
    "run `discovery certs renew` and replace the files; no restart is needed. "
    "If it is the CA that expires: docs/recovery.md, Certificates have expired"
)
QUOTA_PERCENT_ADVICE: Final = 80
QUOTA_PERCENT_PROBLEM: Final = 95
VOTERS_RECOMMENDED_MAX: Final = 5
SUMMARY_NO_LEADER: Final = "BROKEN: no writes and no expiry; DNS answers what it knew last"
SUMMARY_PARTITIONED: Final = "BROKEN as seen from here, where most nodes do not answer"

Samples = Mapping[str, Sequence[tuple[Mapping[str, str], float]]]


class NodeReport(msgspec.Struct, frozen=True):
    """What one member said about itself.

    Args:
        id: of the member.
        url: where it was asked; empty: nobody knows.
        error: why it gave no answer; empty: it did.
        missing: what it lacks to be ready: name and sentence.
        cluster: the cluster as it sees it (``/api/v1/cluster``).
        metrics: samples by name, with labels.
        refused: HTTP status with which it refused one of these; 0: it told both.
        clock_s: its clock minus ours, seconds.
        now: our clock, seconds since 1970.
        quotas: usage of each resource (``/api/v1/quotas``).
    """

    id: str
    url: str = ""
    error: str = ""
    readiness_failures: tuple[tuple[str, str], ...] = ()
    cluster: Mapping[str, Any] = {}
    metrics: Samples = {}
    error_status: int = 0
    clock_offset_s: float | None = None
    now: float = 0.0
    quotas: Sequence[Mapping[str, Any]] = ()

    def values(self, name: str) -> list[float]:
        """Values of a metric; none when the node does not have it."""
        return [value for _, value in self.metrics.get(f"discovery_{name}", ())]

    @property
    def removed(self) -> bool:
        """Whether the node was removed from its cluster or fenced off by a recovery."""
        return any(name == "member" for name, _ in self.readiness_failures)


class Finding(msgspec.Struct, frozen=True):
    """One thing that was found: how bad, at which node (empty: the cluster), what, and the way out."""

    kind: Literal["problem", "advice"]
    node: str
    what: str
    remedy: str


class ClusterView(msgspec.Struct, frozen=True):
    """The cluster as the node sees it that was asked first, and what each member said of itself."""

    cluster: Mapping[str, Any]
    nodes: Sequence[NodeReport]

    @property
    def members(self) -> Sequence[Mapping[str, Any]]:
        """As that node lists them."""
        return self.cluster["members"]  # type: ignore[no-any-return]

    @property
    def reachable(self) -> Sequence[NodeReport]:
        """Those that gave an answer."""
        return [node for node in self.nodes if not node.error]

    @property
    def bootstrapped(self) -> bool:
        """Whether any node belongs to a cluster."""
        return any((node.cluster or self.cluster).get("history") for node in self.reachable)

    @property
    def has_leader(self) -> bool:
        """Whether any node knows a leader."""
        return any((node.cluster or self.cluster).get("leader") for node in self.reachable)

    @property
    def half_reachable(self) -> bool:
        """Whether those that are silent could not go on without the others."""
        return len(self.reachable) * 2 >= len(self.nodes)


def diagnose(view: ClusterView) -> list[Finding]:
    """All that is found, problems first."""
    found = [one for rule in RULES for one in rule(view)] if view.bootstrapped else [_not_bootstrapped(view)]
    return sorted(found, key=lambda one: one.kind != "problem")


def summarize(view: ClusterView, found: Sequence[Finding]) -> str:
    """One sentence: what works, and what is to be done."""
    problems = [one for one in found if one.kind == "problem"]
    if not problems:
        return "healthy" + (f", with {_plural(len(found), 'piece')} of advice" if found else "")
    if not view.bootstrapped:
        return "not in use yet"
    works = (
        "works, but needs a hand"
        if view.has_leader
        else SUMMARY_NO_LEADER
        if view.half_reachable
        else SUMMARY_PARTITIONED
    )
    return f"{works}: {_plural(len(problems), 'problem')}"


def _plural(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def _not_bootstrapped(view: ClusterView) -> Finding:
    """Before it began nothing else is wrong with a cluster; to a node that was emptied it looks like that too."""
    if reason := next(
        (text for node in view.reachable for name, text in node.readiness_failures if name == "bootstrap"), ""
    ):
        return Finding("problem", "", f"is not founded yet: {reason}", "see docs/recovery.md, All are lost")
    away = ", ".join(str(member["id"]) for member in view.members if not member["alive"])
    way = "start them, with the same peers everywhere (docs/recovery.md, The peer list is wrong)"
    wiped = "if there is a cluster already, add this node to it: discovery members add"
    return Finding(
        "problem", "", f"is not founded yet: it waits for {away or 'its members to agree'}", f"{way}; {wiped}"
    )


def _check_leader(view: ClusterView) -> Iterator[Finding]:
    if not view.has_leader:
        away = ", ".join(node.id for node in view.nodes if node.error)
        way = f"start {away}" if away else "look at what the nodes lack, below, and at the network between them"
        if any(node.removed for node in view.reachable):  # a recovery on this side could bring back an old state
            remedy = "see the removed or fenced nodes below; the cluster may be running on other nodes"
            yield Finding("problem", "", "has no leader that is known here", remedy)
        elif view.half_reachable:
            yield Finding("problem", "", "has no leader", f"{way}; docs/recovery.md, A majority is lost")
        else:
            seen = "has no leader that is known here"
            ask = f"ask {away} on their own hosts first: maybe only this side is cut off, and they go on"
            yield Finding("problem", "", seen, f"{ask}. If they are away: {way}; docs/recovery.md, A majority is lost")


def _check_reachability(view: ClusterView) -> Iterator[Finding]:
    alive = {str(member["id"]): bool(member["alive"]) for member in view.members}
    for node in view.nodes:
        if not node.error:
            continue
        if CERTIFICATE_EXPIRED in node.error:
            yield Finding("problem", node.id, "has a certificate that has expired (HTTPS)", RENEW_REMEDY)
        elif alive.get(node.id):
            what = f"is in touch with the others, but not with us: {node.error}"
            way = "ask on its own host too, or let its API be reached (--http, --http-advertise)"
            if "address mismatch" in node.error.lower():
                way = f"its certificate is for another address: discovery certs renew {node.id} --address IP"
            yield Finding("advice", node.id, what, way)
        else:
            way = "start it, with its data directory; if its disk is lost: docs/recovery.md, A minority is lost"
            yield Finding("problem", node.id, f"is away: {node.error}", way)


def _check_readiness(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        for name, detail in node.readiness_failures:
            if name == "member":
                yield Finding("problem", node.id, "was removed from the cluster, or fenced off", REMEDIES[name])
            elif name != "leader" or view.has_leader:  # else it is said of the cluster
                what = f"cannot write: {detail}" if name == "disk" else f"is not ready ({name}): {detail}"
                yield Finding("problem", node.id, what, REMEDIES.get(name, REMEDIES[""]))


REMEDIES: Final = {
    "": "its log says more",
    "leader": "start the members that are away; if none is, look at network and certificates (docs/security.md)",
    "history": "the cluster is founded once all its members are there and list the same peers",
    "disk": "make room, not in the data directory, or look at the disk (dmesg); docs/recovery.md, The disk is full",
    "applied": "it catches up by itself; if it does not, its host lacks CPU",
    "dns_workers": "a worker that does not follow is replaced by itself; often: its host lacks CPU or memory",
    "member": (
        "stop it; to use it again, move its data directory aside, start it and run `discovery members add`. "
        "If a mistaken recovery fenced it off: docs/recovery.md, Undo a recovery"
    ),
}


def _check_identities(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        said = node.cluster.get("node", node.id)
        if said != node.id:
            way = f"correct --http-advertise of {node.id}"
            yield Finding("problem", node.id, f"has an address, {node.url}, at which {said} answers", way)
        elif node.cluster.get("history", "") not in ("", view.cluster.get("history", "")):
            way = "it is a node of another cluster, or of one before a restore: docs/recovery.md"
            yield Finding("problem", node.id, "has another history than the others", way)


def _check_addresses(view: ClusterView) -> Iterator[Finding]:
    """Report mismatches as advice: the member is connected, and NAT or a host alias looks the same as a move."""
    for member in view.members:
        if advertised := member.get("raft_mismatch"):
            what = f"advertises the Raft address {advertised}, but the cluster has stored {member['raft']}"
            remedy = (
                f"if it has moved: discovery members update {member['id']} --raft {advertised} (without a leader: "
                f"docs/recovery.md, Addresses have changed); otherwise start it with --raft-advertise {member['raft']}"
            )
            yield Finding("advice", str(member["id"]), what, remedy)


def _check_disks(view: ClusterView) -> Iterator[Finding]:
    told = {detail for node in view.reachable for _, detail in node.readiness_failures}
    for member in view.members:
        if (trouble := member.get("problem")) and trouble not in told:
            yield Finding("problem", str(member["id"]), f"cannot write: {trouble}", REMEDIES["disk"])
    for node in view.reachable:
        syncs, seconds = sum(node.values("disk_syncs_total")), sum(node.values("disk_sync_seconds_total"))
        if syncs and seconds / max(syncs, SYNCS_MIN) > SYNC_S_MAX:
            what = f"needs {seconds / syncs:.2f} s for a write to its disk"
            yield Finding("advice", node.id, what, "every write waits for a majority of disks: give it another")


def _check_replication_lag(view: ClusterView) -> Iterator[Finding]:
    newest = max((member.get("applied") or 0 for member in view.members), default=0)
    for member in view.members:
        behind = newest - (member.get("applied") or newest)
        if member["alive"] and behind > LAG_ENTRIES_MAX:
            way = "it catches up by itself; if it does not, look at its CPU, disk and network"
            yield Finding("advice", str(member["id"]), f"is {behind:,} entries behind", way)


def _check_stale_dns(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        if any(node.values("dns_stale")) and not any(name == "leader" for name, _ in node.readiness_failures):
            yield Finding("problem", node.id, "marks its DNS answers as stale", "its log says whom it hears")


def _check_certificates(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        if any(node.values("tls_certificate_unfit")):
            way = "its log says what is wrong with the files; the old ones are in use until they end"
            yield Finding("problem", node.id, "has new certificate files that do not fit", way)
        for expires, uses in _expiries(node):
            left_s = expires - node.now
            if left_s < CERTIFICATE_S_SOON:
                what = f"has a certificate that {_expiry_text(left_s)} ({' and '.join(sorted(uses))})"
                yield Finding("problem" if left_s <= CERTIFICATE_S_URGENT else "advice", node.id, what, RENEW_REMEDY)


def _expiries(node: NodeReport) -> list[tuple[float, list[str]]]:
    """Group a node's certificates by expiry time, because Raft and HTTPS often use the same one."""
    uses: dict[float, list[str]] = {}
    for labels, expires in node.metrics.get("discovery_tls_certificate_expiry_timestamp_seconds", ()):
        if expires > 0:
            uses.setdefault(expires, []).append(CERTIFICATE_USES.get(labels.get("shown_to", ""), "TLS"))
    return sorted(uses.items())


def _expiry_text(left_s: float) -> str:
    if left_s <= 0:
        return "has expired"
    days = int(left_s / 86_400)
    return f"expires in {_plural(days, 'day') if days else 'less than a day'}"


def _check_access(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        if node.error_status:
            what = f"refuses to tell all ({node.error_status}): its certificate, disk and DNS were not looked at"
            yield Finding(
                "advice",
                node.id,
                what,
                "--token-file with one of the cluster that may read; a node's own counts there only",
            )


def _check_processes(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        for child in node.cluster.get("processes", ()):
            if child["held"]:
                what = f"has a {child['name']} that ends again and again: next start in {child['held']:g} s"
                yield Finding("problem", node.id, what, "the log of the node says what ends it")
            elif child["starts"] > STARTS_MAX:
                what = f"has started {child['name']} {child['starts']} times"
                yield Finding("advice", node.id, what, "its log says what ended it; SIGKILL: often a want of memory")


def _check_backups(view: ClusterView) -> Iterator[Finding]:
    remedy = "check its log and its backup directory; docs/recovery.md, Have a backup"
    for node in view.reachable:
        overdue_s = max(node.values("backup_overdue_seconds"), default=0.0)
        if any(node.values("backup_failing")):
            yield Finding("problem", node.id, "failed its last scheduled backup", remedy)
        elif overdue_s > BACKUP_OVERDUE_S_MAX:
            yield Finding("problem", node.id, f"has a backup that is {overdue_s / 60:.0f} minutes overdue", remedy)


def _check_clocks(view: ClusterView) -> Iterator[Finding]:
    clocks = {node.id: node.clock_offset_s for node in view.reachable if node.clock_offset_s is not None}
    middle = median_low(clocks.values()) if len(clocks) > 1 else 0.0
    for id, clock in clocks.items():
        apart = clock - middle
        if len(clocks) > 1 and abs(apart) > CLOCK_SKEW_S_MAX:
            what = f"has a clock that is {abs(apart):.0f} s {'ahead of' if apart > 0 else 'behind'} the others'"
            yield Finding("advice", id, what, "leases do not mind, certificates and times in events do: set up NTP")


def _check_versions(view: ClusterView) -> Iterator[Finding]:
    versions = {str(member["id"]): str(member.get("version") or "") for member in view.members}
    if len(known := Counter(filter(None, versions.values()))) > 1:
        what = "runs several versions: " + ", ".join(f"{id} {version}" for id, version in versions.items() if version)
        yield Finding("advice", "", what, f"go on with the upgrade ({_plural(len(known), 'version')}): docs/upgrade.md")
    levels = {str(member["id"]): int(member.get("level") or 0) for member in view.members}
    highest = max(levels.values(), default=0)
    if view.cluster.get("level") is not None and view.cluster["level"] < highest:
        held = ", ".join(id for id, level in levels.items() if level < highest)
        if held:
            what = f"stays at feature level {view.cluster['level']} of {highest}, for {held}"
            yield Finding("advice", "", what, "upgrade them, start them, or remove them")


def _check_cluster_size(view: ClusterView) -> Iterator[Finding]:
    voters = [member for member in view.members if member["role"] != "learner"]
    alive, majority = sum(bool(member["alive"]) for member in voters), len(voters) // 2 + 1
    if len(voters) > 2 and alive == majority:
        yield Finding(
            "problem", "", "would take no writes after one more loss", "start or replace the members that are away"
        )
    if len(voters) == 1:
        yield Finding(
            "advice", "", "is one node: its end is the end of everything", "three nodes outlive the loss of one"
        )
    elif len(voters) % 2 == 0:
        what = f"has {len(voters)} voters, which outlive no more losses than {len(voters) - 1}"
        yield Finding("advice", "", what, "discovery members add one more, or remove one")
    elif len(voters) > VOTERS_RECOMMENDED_MAX:
        what = f"has {len(voters)} voters: each write goes to all of them"
        yield Finding("advice", "", what, f"{VOTERS_RECOMMENDED_MAX} outlive the loss of two, which is enough for most")
    for member in view.members:
        if member["role"] == "learner":
            what = "is a learner: it does not vote yet"
            yield Finding("advice", str(member["id"]), what, "it does once it runs and has caught up")


def _check_quotas(view: ClusterView) -> Iterator[Finding]:
    """Report each quota once, from the node with the newest state."""
    nodes = [node for node in view.reachable if node.quotas]
    newest = max(nodes, key=lambda node: node.cluster.get("revision", 0), default=None)
    for quota in newest.quotas if newest else ():
        resource = quota["resource"]
        action = (
            "reduce the rate of writes" if resource.startswith("idempotency") else "remove what is no longer needed"
        )
        remedy = f"{action}; writes that exceed the quota fail (docs/reference/quotas.md)"
        used, limit = quota["used"], quota["limit"]
        if (percent := 100 * used // limit) >= QUOTA_PERCENT_ADVICE:
            what = f"uses {percent}% of its {resource} quota ({used:,} of {limit:,})"
            yield Finding("problem" if percent >= QUOTA_PERCENT_PROBLEM else "advice", "", what, remedy)
        used, limit = quota["token_used"], quota["token_limit"]
        if 100 * used >= QUOTA_PERCENT_ADVICE * max(1, limit):
            token = quota["token"] or "name shown to operators"
            what = f"has a token ({token}) that uses {used:,} of its share of {limit:,} {resource}"
            yield Finding("advice", "", what, remedy)


def _check_brakes(view: ClusterView) -> Iterator[Finding]:
    if braked := view.cluster.get("braked"):
        what = f"holds back {_plural(braked, 'expired lease')}, by the brake of their services"
        yield Finding("advice", "", what, "discovery services shows whose; see whether they are dead")


def _check_upstreams(view: ClusterView) -> Iterator[Finding]:
    for node in view.reachable:
        samples = node.metrics.get("discovery_dns_upstream_up", ())
        for silent in sorted({labels.get("upstream", "") for labels, up in samples if not up}):
            what = f"gets no answer from {silent} for names outside the zone"
            yield Finding("advice", node.id, what, "look at that server, or take it out of dns.forward")


RULES: Final[tuple[Callable[[ClusterView], Iterator[Finding]], ...]] = (
    _check_addresses,
    _check_leader, _check_reachability, _check_identities, _check_readiness, _check_disks, _check_stale_dns, _check_access, _check_certificates, _check_processes, _check_cluster_size,
    _check_replication_lag, _check_backups, _check_clocks, _check_quotas, _check_brakes, _check_upstreams, _check_versions,
)  # fmt: skip
