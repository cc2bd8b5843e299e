"""Decide which instances a name selects, and explain the status of each. No I/O."""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

from discovery.api.schema.responses.check_results import CheckResult, InstanceResults
from discovery.api.schema.responses.events import EventView
from discovery.api.schema.responses.instances import InstanceView, MirrorView
from discovery.api.schema.responses.selection import SelectionGroup
from discovery.api.schema.responses.services import PortView
from discovery.base.model import PROTOCOLS, REPLICATED, Mirror, Port
from discovery.base.model import Instance as Spec
from discovery.base.naming import sites
from discovery.base.traffic import health, meta_keys, projects
from discovery.base.traffic.reach import CLUSTER_ADDRESS, CLUSTER_PORTS, CONTAINER_ID, Reach
from discovery.cli.explain import suspects
from discovery.cli.explain.facts import Facts
from discovery.cli.explain.target import Target
from discovery.client.instance import Instance, reach_of
from discovery.dns.protocol import name as dns_name

_HOLD: Final = re.compile(r"status .*(draining|maintenance)")  # the event of a hold says nothing about checks
LISTED_MAX: Final = 20
REMOVALS: Final = frozenset({"expired", "revoked", "container_died", "check_failed", "drained", "deregistered"})
_PRIORITY: Final = {"not_ready": 0, "maintenance": 1, "draining": 2, "ready": 3}
_EXCLUSIONS: Final = {"split": "no_share", "priority": "standby", "weight": "no_weight", "locality": "farther_tier"}


@dataclass(frozen=True)
class InstanceReport:
    """An instance and the reason for its status.

    Args:
        caller_addresses: what the caller gets in place of the registered ``addresses``; empty if they are withheld.
        in_dns: the name's answer can include it.
        cause: a stable name for ``reason``; empty for an instance that is simply ready.
        last_heartbeat_s, remaining_s: the time since its lease was renewed, and until it expires.
        site: the other site that it belongs to, in which case ``id`` is ``ID@SITE``.
        mirror: its origin, if a sync has copied it.
    """

    id: str
    name: str
    addresses: list[str]
    caller_addresses: list[str]
    networks: list[str | None]
    ports: list[PortView]
    status: str
    in_dns: bool
    cause: str
    reason: str
    ttl_s: float | None
    last_heartbeat_s: float | None
    remaining_s: float | None
    has_lease: bool
    checks: list[CheckResult]
    site: str | None
    mirror: MirrorView | None


def spec(view: InstanceView) -> Spec:
    """Convert an instance from the API to what the rules in :mod:`discovery.base.traffic` read."""
    # A newer server may know further protocols, which the rules do not.
    ports = [Port(port.name, port.port, known) for port in view.ports for known in PROTOCOLS if port.protocol == known]
    return Spec(
        view.namespace,
        view.service,
        view.id,
        view.addresses,
        tuple(ports),
        hostname=view.hostname,
        meta=tuple(view.meta.items()),
        networks=view.networks or (),
        mirror=Mirror(view.mirror.sync) if view.mirror else None,
    )


def for_client(view: InstanceView) -> Instance:
    """Convert an instance from the API to that of the client library, whose rules say what a caller gets."""
    return Instance.from_json(msgspec.to_builtins(view))


def site_of(instance: InstanceView) -> str:
    """Return the other site that an instance belongs to, or an empty string."""
    return sites.split(instance.namespace)[1]


def stored_id(instance: InstanceView) -> str:
    """Return the ID of an instance without the site that :func:`.mirrors.qualified` has appended."""
    return instance.id.rpartition(sites.SEPARATOR)[0] if site_of(instance) else instance.id


def label(instance: InstanceView) -> str:
    """Return the DNS label of an instance."""
    return instance.dns[1].partition(".")[0]


def is_named(facts: Facts, instance: InstanceView) -> bool:
    """Return whether the name is that of this instance or of its whole service."""
    target = facts.target
    id = stored_id(instance)
    unique_label = f"i-{hashlib.sha256(id.encode()).hexdigest()[:8]}"
    return target.instance in ("", id) and target.host in ("", label(instance), unique_label)


def mismatch(facts: Facts, instance: InstanceView) -> tuple[str, str] | None:
    """Return the cause and the reason if the name's port, tags or query filters exclude an instance."""
    target = facts.target
    query = facts.query
    ports = {(port.name, port.protocol) for port in instance.ports}
    if target.port and (target.port, target.protocol) not in ports:
        return "no_port", f"has no {target.protocol} port named {target.port}"
    tags = {tag.lower() for tag in instance.tags}
    if target.tags and not target.consul_zone:
        if dns_name.has_tags(tuple(tag.encode() for tag in target.tags), instance.tags):
            return None
        missing = missing_tags(target, tags) or target.tags
        return "no_tag", f"does not have the {'tags' if missing[1:] else 'tag'} {', '.join(missing)}"
    for tag in target.tags:
        if target.kind == "query" and tag.startswith("!"):
            if tag[1:].lower() in tags:
                return "no_tag", f"has the excluded tag {tag[1:]}"
        elif tag.lower() not in tags:
            return "no_tag", f"does not have the tag {tag}"
    required = query.service_meta if query else None
    for key, value in (required or {}).items():
        if instance.meta.get(key) != value:
            return "query_filter", f"does not have the metadata {key}={value}"
    if query and query.only_passing and instance.warning:
        return "query_filter", "has a warning, and the query has OnlyPassing"
    only_passing = target.kind == "service" and any(each.only_passing for each in facts.responses.values())
    if only_passing and is_published(facts, instance) and (instance.warning or instance.status != "ready"):
        return "only_passing", "is not passing, and the server has dns.only_passing"
    return None


def missing_tags(target: Target, tags: Iterable[str]) -> list[str]:
    """Return the labels of a tag name that none of these tags accounts for."""
    labels = {label for tag in tags if target.mentions(tag) for label in tag.lower().split(".")}
    return [label for label in target.tags if label not in labels]


def is_published(facts: Facts, instance: InstanceView) -> bool:
    """Return whether the status of an instance lets it appear in DNS."""
    publishes_not_ready = bool(facts.service and facts.service.publish_not_ready and not site_of(instance))
    return health.is_published(instance.status, publishes_not_ready)


def reach(facts: Facts, instance: InstanceView) -> Reach:
    """Return the addresses of an instance that the caller gets, and why."""
    if facts.viewpoint is None:
        return Reach(instance.addresses, "registered")
    return reach_of(facts.viewpoint, for_client(instance))


def _describe_reach(facts: Facts, instance: InstanceView, seen: Reach) -> str:
    if seen.reason == "environment":
        return f"is withheld from callers on {facts.caller_host}, which is in another environment"
    if not seen.addresses:
        return f"is withheld from callers on {facts.caller_host}"
    place = {"overlay": "at its cluster address", "published": "at its host's address"}.get(seen.reason, "only at")
    text = f"is called from {facts.caller_host} {place} {', '.join(seen.addresses)}"
    if seen.reason == "overlay" and projects.PROJECT not in instance.meta:
        text += f" (ports open to other hosts: {instance.meta.get(CLUSTER_PORTS, 'none')})"
    return text


def candidates(facts: Facts) -> list[InstanceView]:
    """Return the instances that have the name's port and tags, and a status that lets them appear in DNS."""
    return [each for each in facts.instances if is_published(facts, each) and mismatch(facts, each) is None]


def last_resorts(facts: Facts, among: list[InstanceView]) -> list[InstanceView]:
    """Return the instances that get the calls of their own project, because none of these is published."""
    if facts.failover_site or any(is_published(facts, each) for each in among):
        return []
    # A caller that names a standby itself wants that container.
    needs_no_primary = bool(facts.target.instance) or facts.active_host not in (None, REPLICATED)
    return [
        each
        for each in among
        if projects.PROJECT in each.meta
        and not (each.inactive or site_of(each))
        and projects.is_last_resort(each.status, each.priority, each.meta, has_sole_host=needs_no_primary)
    ]


def listed(facts: Facts) -> list[InstanceView]:
    """Return the instances to show: those that the name selects first, and among them those with a problem."""
    named = [instance for instance in facts.instances if is_named(facts, instance)]

    def rank(instance: InstanceView) -> tuple[bool, int, bool, str]:
        is_braked = instance.lease is not None and instance.lease.remaining == 0
        is_sound = not (instance.warning or instance.suspect or is_braked)
        return mismatch(facts, instance) is not None, _PRIORITY.get(instance.status, 0), is_sound, instance.id

    if facts.selection is None:
        return sorted(named, key=rank)[:LISTED_MAX]
    return _mixed(sorted(named, key=rank), facts.selection.groups)


def _mixed(ranked: list[InstanceView], groups: list[SelectionGroup]) -> list[InstanceView]:
    """Return instances of each group and unselected ones in turn, so that none of these fills the list alone."""
    group_of = {instance.id: index for index, group in enumerate(groups) for instance in group.instances}
    counts: Counter[int] = Counter()
    turns = {}
    for instance in ranked:
        index = group_of.get(instance.id, len(groups))
        turns[instance.id] = counts[index], index
        counts[index] += 1
    chosen = sorted(ranked, key=lambda instance: turns[instance.id])[:LISTED_MAX]
    return sorted(chosen, key=lambda instance: turns[instance.id][::-1])


def report(facts: Facts, instance: InstanceView) -> InstanceReport:
    """Explain one instance."""
    result = facts.results.get(instance.id)
    lease = instance.lease
    ttl_s = lease.ttl if lease else None
    remaining_s = lease.remaining if lease else None
    excluded = mismatch(facts, instance)
    cause, reason = excluded or why(instance, result, facts.events)
    outcome = facts.outcomes.get(instance.id)
    seen = reach(facts, instance)
    is_candidate = excluded is None and is_published(facts, instance)
    if is_candidate and seen.reason != "registered":
        reason = _join_reasons(reason, _describe_reach(facts, instance, seen))

    rule = outcome.rule if outcome else None
    if not seen.addresses:
        cause = cause or "withheld"
    elif rule == "suspect" and cause.startswith("suspect_"):
        reason += "; other instances get its traffic"
    elif outcome and rule:
        cause = cause or _EXCLUSIONS.get(rule, rule)
        reason = _join_reasons(reason, outcome.detail)
    elif is_candidate and cause.startswith("suspect_"):
        reason += "; it is still served"
        if facts.target.host or facts.target.instance:
            reason += " under its own name"
    if is_candidate and not rule and instance.weight == 0 and any(each.weight for each in candidates(facts)):
        reason = _join_reasons(reason, "has weight 0, but this name still has it")
    if result and result.undelivered:
        cause = cause or "undelivered"
        reason = _join_reasons(reason, "is declared on this host, but not delivered to the cluster yet")

    shows_cluster_address = is_candidate and seen.reason == "overlay"
    if is_tracked(instance) and cause != "not_ready":  # that reason names the container already
        reason = _join_reasons(reason, _describe_container(instance))
    if CLUSTER_ADDRESS in instance.meta and not shows_cluster_address:
        reason = _join_reasons(reason, f"has the cluster address {instance.meta[CLUSTER_ADDRESS]}")

    return InstanceReport(
        id=instance.id,
        name=instance.dns[1],
        addresses=list(instance.addresses),
        caller_addresses=list(seen.addresses),
        networks=list(instance.networks or ()),
        ports=list(instance.ports),
        status=instance.status,
        in_dns=is_candidate and not rule and bool(seen.addresses),
        cause=cause,
        reason=reason,
        ttl_s=ttl_s,
        last_heartbeat_s=round(max(ttl_s - remaining_s, 0), 3) if ttl_s and remaining_s else None,
        remaining_s=remaining_s,
        has_lease=lease is not None,
        checks=result.checks if result else [],
        site=site_of(instance) or None,
        mirror=instance.mirror or None,
    )


def _join_reasons(*reasons: str) -> str:
    return "; ".join(reason for reason in reasons if reason)


def why(instance: InstanceView, result: InstanceResults | None, events: list[EventView]) -> tuple[str, str]:
    """Return the cause and the reason of an instance's status, given its check results and its service's events."""
    status = instance.status
    checks = result.checks if result else []
    failing = [check for check in checks if check.status == "critical"]
    if status != "ready" and (instance.mirror or site_of(instance)):
        return _why_in_source(instance)
    if instance.inactive:
        return "inactive", "is inactive, because its service has another active host"
    held = instance.holds or ()
    if "host_maintenance" in held:
        host = instance.host or instance.node
        return "host_maintenance", f"is on a host in maintenance ({host})" if host else "is on a host in maintenance"
    if "maintenance" in held:
        return "maintenance", "is in maintenance"
    if status == "draining":
        return "draining", "is draining"
    if status == "maintenance":
        return _why_in_maintenance(checks)
    if status != "ready":
        return _why_not_ready(instance, checks, failing, events)
    mark = instance.suspect or ""
    if mark in suspects.REASONS:
        return f"suspect_{mark}", f"is suspect, because {suspects.REASONS[mark]}"
    if result and result.braked:
        return "braked", "has an expired lease, but min_healthy keeps it"
    if failing:
        return "failing_but_ready", f"fails a check, but is still ready: {_describe(failing[0])}"
    if instance.warning:
        warning = next((_describe(check) for check in checks if check.status == "warning"), "")
        return "check_warning", f"has a warning: {warning}" if warning else "has a warning"
    if probed := next(filter(has_failed_probe, checks), None):
        return "probe_failed", f"failed its last probe, but is still ready: {_describe(probed)}"
    return "", ""


def has_failed_probe(check: CheckResult) -> bool:
    """Return whether a check passes although its last probe failed. A native one has output only after a failure."""
    return bool(check.status == "passing" and check.output and check.id.startswith("checks["))


def _why_in_source(instance: InstanceView) -> tuple[str, str]:
    checks = instance.mirror.checks if instance.mirror else []
    failing = ", ".join(check.name or check.id for check in checks if check.status == "critical")
    return "source_status", f"has the status {instance.status} at its source" + (failing and f"; failing: {failing}")


def _why_in_maintenance(checks: list[CheckResult]) -> tuple[str, str]:
    check = next((check for check in checks if check.type == "maintenance"), None)
    if check is None:
        return "maintenance", "is in maintenance"
    notes = f": {check.notes}" if check.notes else ""
    if check.scope == "node":
        return "node_maintenance", f"is on a node in maintenance{notes}"
    return "consul_maintenance", f"is in maintenance{notes}"


def _why_not_ready(
    instance: InstanceView, checks: list[CheckResult], failing: list[CheckResult], events: list[EventView]
) -> tuple[str, str]:
    if any(check.type == "agent" for check in failing):
        return "agent_failed", f"is on the agent {instance.node or ''}, which has failed"
    if failing:
        cause = "ttl_check_expired" if failing[0].type == "ttl" else "check_failing"
        return cause, f"fails a check: {_describe(failing[0])}"
    if not instance.checks:
        error = instance.meta.get("error")
        return ("reported_error", f"reports: {error}") if error else ("not_ready", _why_set_not_ready(instance))
    events = [event for event in events if event.id == instance.id and not _HOLD.match(event.detail)]
    if events and events[-1].kind == "check_failed":
        return "check_failing", f"fails a check: {events[-1].detail}"
    agent = next((check.agent for check in checks if check.agent), None)
    return "check_pending", "has checks that have not passed yet" + (f"; {agent} runs them" if agent else "")


def _why_set_not_ready(instance: InstanceView) -> str:
    if meta_keys.CHECKED_BY in instance.meta:
        return "fails a check that its client runs, or has not passed it yet"
    if not is_tracked(instance):
        return "was set to not_ready"
    return f"{_describe_container(instance)}, whose HEALTHCHECK or check label is not passing"


def has_active(facts: Facts) -> bool:
    """Return whether a service may have an instance that is not inactive."""
    return not (facts.instances_complete and all(each.inactive for each in facts.instances))


def is_tracked(instance: InstanceView) -> bool:
    """Return whether the container tracker has registered an instance."""
    return CONTAINER_ID in instance.meta and "container.engine" in instance.meta


def _describe_container(instance: InstanceView) -> str:
    meta = instance.meta
    name = meta.get("container.name", meta[CONTAINER_ID])
    host = instance.host or meta.get("container.host", "an unknown host")
    return f"is the container {name} on {host}"


def _describe(check: CheckResult) -> str:
    name = check.name
    output = check.output.strip()
    if not output:
        can_report_without_output = check.type in ("ttl", "script", "external")
        return f"{name}: no output" if can_report_without_output else f"{name}: no result yet"
    return output if output.startswith(name) else f"{name}: {output}"


def removals(facts: Facts) -> list[EventView]:
    """Return the last event of each instance that was removed and has not come back, newest first."""
    last = {event.id: event for event in facts.events}
    present = {instance.id for instance in facts.instances}
    gone = [event for id, event in last.items() if event.kind in REMOVALS and id not in present]
    if not facts.instances_complete:  # these two kinds also record changes of status
        gone = [event for event in gone if event.kind not in ("check_failed", "drained")]
    return sorted(gone, key=lambda event: -event.revision)
