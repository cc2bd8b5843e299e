"""Turn the facts about a name into a verdict, and findings with remedies. No I/O."""

import shlex
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from discovery.api.schema.responses.events import EventView
from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.resolve import ResolvedRecord, ResolvedSource
from discovery.api.schema.responses.services import ServiceView, SiteCount
from discovery.base import feature_levels, limits
from discovery.base.access import mesh
from discovery.base.conditions import OF_CLUSTER, Condition
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import AGENT_GONE
from discovery.base.text import brief
from discovery.base.traffic.projects import PROJECT
from discovery.cli.explain import (
    addresses,
    calls,
    copies,
    holds,
    host_diagnosis,
    instances,
    mirrors,
    policy,
    projects,
    refusals,
    service_address,
    suspects,
)
from discovery.cli.explain.calls import MeshReport
from discovery.cli.explain.facts import Facts, Finding, HostResolver
from discovery.cli.explain.instances import InstanceReport
from discovery.cli.explain.policy import SelectionReport
from discovery.cli.explain.projects import CallReport
from discovery.cli.explain.target import SIMILAR_MAX, similar
from discovery.cluster.registry import lost_data

REMOVALS_MAX: Final = 5
CONDITIONS_MAX: Final = 5
_SEVERITIES: Final = ("error", "warning", "note")
_IN_VERDICT: Final = (
    "probe_failed",
    "edge_token",
    "service_address_refuses",
    "last_resort",
    "not_listening",
    *(f"suspect_{mark}" for mark in suspects.REASONS),
)
_REGISTERING: Final = frozenset({"engine", "tracker", "registration", "container_labels", "service_files"})
# The container process may have a unit of its own.
_LOG: Final = "journalctl -u 'discovery*' or, without systemd, discovery.log"
_ANSWERS: Final = {True: "yes", False: "no", None: "unknown"}
_CAUSES: Final = {
    "inactive": ("inactive, because their service has another active host", ""),
    "draining": ("draining", "Run: discovery undrain {instance}"),
    "maintenance": ("in maintenance", "Run: discovery maintenance off {instance}"),
    "host_maintenance": ("on a host in maintenance", "Run: discovery maintenance off --host HOST"),
    "consul_maintenance": ("in maintenance", "On its host, run: consul maint -disable -service={consul_id}"),
    "node_maintenance": ("on a node in maintenance", "On that host, run: consul maint -disable"),
    "agent_failed": ("on a failed agent", "Start the node or edge on that host. discovery status lists the agents."),
    **{
        f"suspect_{mark}": (f"suspect, each because {reason}", suspects.REMEDIES[mark])
        for mark, reason in suspects.REASONS.items()
    },
    "undelivered": (
        "declared on this host, but not delivered to the cluster yet",
        "Only callers on this host get it until the agent reaches a leader. Run discovery status.",
    ),
    "check_failing": ("failing a check", "Fix the service or its check. It is back in DNS once the check passes."),
    "ttl_check_expired": ("failing a TTL check", "Report a result within each TTL: PUT /v1/agent/check/pass/CHECK_ID"),
    "check_pending": (
        "waiting for a check to pass",
        "Check the port and path. For the probe's output, pass the agent that runs the check as --server.",
    ),
    "not_ready": ("set to not_ready", "discovery run logs its own checks. For other clients, set the status to ready."),
    "reported_error": ("reporting an error", "Fix the cause of that error. Its client then makes the instance ready."),
    "failing_but_ready": ("failing a check, but still ready", "Fix the service before min_healthy lets it go."),
    "probe_failed": ("failing their last probe", "Fix the service, or the target of the check, before it leaves DNS."),
    "source_status": ("not ready at their source", "Fix it at the source. The sync copies its status from there."),
    "query_filter": ("excluded by the query's filters", "Change the query or the instances."),
    "only_passing": ("left out by dns.only_passing", "Fix the check that warns, or use the name in the main zone."),
}
"""The phrase and the remedy for each cause of an instance's status."""


@dataclass(frozen=True)
class Explanation:
    """The diagnosis of a name. Its fields are those of ``--json``.

    Args:
        resolves: ``None`` if the answer could not be read.
        instances: at most :data:`instances.LISTED_MAX` of them. ``service`` has the total.
        removals: the events of recently removed instances, newest first.
        source: the alias or static record that answers for the name.
        selection: the result of the service's policy, if one applies to the name.
        sites: the other sites that have instances of the service.
        failover_site: the site that the name has failed over to.
        mesh: who may call the service, if it is in the mesh or the user asked about a caller.
        call: the answer to ``--from`` for a service outside the mesh, if any host has private projects.
    """

    name: str
    kind: str
    resolves: bool | None
    verdict: str
    server: str
    rcode: str | None
    answers: list[ResolvedRecord]
    service: ServiceView | None
    instances: list[InstanceReport]
    removals: list[EventView]
    similar: list[str]
    findings: list[Finding]
    resolver: HostResolver | None
    source: ResolvedSource | None
    selection: SelectionReport | None
    sites: list[SiteCount]
    failover_site: str | None
    mesh: MeshReport | None
    call: CallReport | None


def diagnose(facts: Facts) -> Explanation:
    """Explain why a name does or does not resolve."""
    facts = projects.with_callers_answer(facts)
    target = facts.target
    reports = [instances.report(facts, instance) for instance in instances.listed(facts)]
    resolves = _resolves(facts)
    names = _similar(facts)
    findings = [
        *_about_server(facts),
        *refusals.diagnose(facts),
        *_about_name(facts, resolves, names),
        *_about_source(facts),
    ]
    findings += [*_about_settings(facts), *_about_instances(facts, reports, resolves)]
    findings += _about_maintenance(facts)
    findings += _about_crashes(facts)
    findings += _about_failed_container(facts)
    findings += _about_holds(facts)
    findings += addresses.diagnose(facts, resolves)
    findings += service_address.diagnose(facts)
    findings += projects.diagnose(facts)
    is_refused = any(finding.code == "service_address_refuses" for finding in findings)
    findings += _about_hosts(facts, resolves and not is_refused)
    findings += [*policy.diagnose(facts), *mirrors.diagnose(facts, resolves), *host_diagnosis.diagnose(facts)]
    if resolves is False and not any(finding.severity == "error" for finding in findings):
        findings.append(_no_record(facts))
    mesh_report = call_report = None
    if projects.is_asked(facts):
        call_report, about_calls = projects.diagnose_call(facts, resolves)
        repeated = {finding.code for finding in about_calls}
        if repeated & {
            "hosts_unknown",
            "uncallable_address",
        }:  # the name may be an alias, and an address needs no record
            repeated |= {"no_service", "no_record"}
        findings = [finding for finding in findings if finding.code not in repeated]
    else:
        mesh_report, about_calls = calls.diagnose(facts)
    if any(finding.code in ("no_service", "all_removed") for finding in findings) or facts.is_away:  # these say more
        about_calls = [finding for finding in about_calls if finding.code not in ("no_service", "no_mesh_port")]
    findings = [*about_calls, *findings] if facts.caller else [*findings, *about_calls]
    findings = [*projects.about_lone_host(facts), *findings]
    findings.sort(key=lambda finding: _SEVERITIES.index(finding.severity))

    report = call_report or mesh_report
    verdict = _call_verdict(facts, report, findings) if report and facts.caller else _verdict(facts, resolves, findings)
    return Explanation(
        name=target.name,
        kind=target.kind,
        resolves=resolves,
        verdict=verdict,
        server=facts.server,
        rcode=facts.rcode,
        answers=facts.answers,
        service=facts.service,
        instances=reports,
        removals=instances.removals(facts)[:REMOVALS_MAX],
        similar=names,
        findings=findings,
        resolver=facts.host,
        source=facts.source,
        selection=policy.report(facts),
        sites=list(facts.sites.values()),
        failover_site=facts.failover_site or None,
        mesh=mesh_report,
        call=call_report,
    )


def _resolves(facts: Facts) -> bool | None:
    if facts.target.kind == "outside":
        return bool(facts.host.name.addresses) if facts.host and facts.host.name else None
    if not facts.responses:
        return False if any(gap.status == HTTPStatus.BAD_REQUEST for gap in facts.gaps) else None
    return any(response.rcode == "NOERROR" and response.answers for response in facts.responses.values())


def _verdict(facts: Facts, resolves: bool | None, findings: list[Finding]) -> str:
    name = facts.target.name
    if facts.cluster_address:
        name = f"{facts.cluster_address} is the cluster address of {name}, which"
    elif facts.typed_service_address:
        name = f"{facts.typed_service_address} is the service address of {name}, which"
    if not resolves:
        outcome = f"{name} does not resolve."
        if resolves is None:
            outcome = f"Cannot tell whether {facts.target.name} resolves."
        reasons = [*findings[:1], *(finding for finding in findings[1:] if finding.code in ("edge_token", "stale"))]
        return _sentences(outcome, *(finding.message for finding in reasons))
    if facts.target.kind == "outside" and facts.host and facts.host.name:
        return f"{name} resolves to {brief(facts.host.name.addresses)}, outside the cluster's zones."
    if facts.position is not None and facts.selection is not None:
        ids = brief(dict.fromkeys(instance.id for instance in facts.selected))
        return f"{name} resolves. The policy selects {ids} for {policy.describe_position(facts.selection.position)}."
    codes = {finding.code for finding in findings if finding.severity == "warning"}
    verdict = f"{name} resolves to {brief(record.data for record in facts.answers)}"
    if facts.failover_site:
        verdict += f" (failed over to the site {facts.failover_site})"
    if facts.is_answered_with_service_address:
        verdict += " (its service address)"
    elif facts.selection and len(facts.selection.groups) > 1:
        verdict += " (each answer has one group of the split)"
    if any(code.startswith("resolver_") for code in codes) and not projects.is_in_project(facts):
        verdict += " in the cluster, but not with this host's resolver"
    failing = (finding.message for finding in findings if finding.code in _IN_VERDICT)
    return _sentences(verdict if verdict.endswith(".") else f"{verdict}.", *failing)


def _call_verdict(facts: Facts, report: CallReport | MeshReport, findings: list[Finding]) -> str:
    """Say whether the caller may call the service. ``findings`` has the reason of a refusal first."""
    callee = facts.target.path if facts.target.service else facts.target.name
    hosts: dict[str, list[str]] = {}
    if isinstance(report, CallReport):
        callee = facts.target.path if facts.target.service else facts.typed_name
        callee += f" on port {report.port}" if report.port else ""
        for host, may_call in report.hosts.items():
            hosts.setdefault(_ANSWERS[may_call], []).append(host)
    if report.may_call and isinstance(report, MeshReport):
        entry = mesh.admitting_entry(report.allow_from or (), facts.caller)
        return f"{facts.caller} may call {callee}: allow_from has {entry}, and an instance with a mesh port is ready."
    if report.may_call:
        outcome = f"{facts.caller} may call {callee}."
        findings = [finding for finding in findings if finding.code in ("allowed", "local_container")]
    elif report.may_call is None:
        outcome = f"Cannot tell whether {facts.caller} may call {callee}."
        findings = [finding for finding in findings if finding.severity == "warning"] or findings
    else:
        outcome = f"{facts.caller} cannot call {callee}."
    if len(hosts) > 1:
        answers = "; ".join(f"{answer} on {brief(names)}" for answer, names in hosts.items())
        outcome = f"Whether {facts.caller} may call {callee} depends on its host: {answers}."
    return " ".join([outcome, *(finding.message for finding in findings[:1])])


def _sentences(*texts: str) -> str:
    """Join texts. One that ends with the output of a check has no period of its own."""
    *leading, last = texts
    return " ".join([*(f"{text.removesuffix('.')}." for text in leading), last])


def _is_swapped(facts: Facts) -> bool:
    """Return whether the user has written NAMESPACE.SERVICE."""
    return f"{facts.target.service}/{facts.target.namespace}" in facts.known_names


def _similar(facts: Facts) -> list[str]:
    """Return the existing names that the user may have meant, in a form that this command accepts."""
    target = facts.target
    if facts.subject_missing:
        return [f"{name}.{target.kind}.{target.consul_zone}" for name in similar(target.subject, facts.known_names)]
    if not facts.service_missing:
        return []
    if _is_swapped(facts):
        return [f"{target.namespace}.{target.service}"]
    by_service: dict[str, list[str]] = {}
    for path in facts.known_names:
        by_service.setdefault(path.partition("/")[2], []).append(path)
    stem = target.service.replace("_", "-")
    exact = [name for name in (target.service, catalog_names.label(target.service), stem) if name in by_service]
    longer = sorted(name for name in by_service if name.startswith(f"{stem}-"))
    services = dict.fromkeys([*exact, *similar(target.service, by_service), *longer])
    return [path for service in services for path in by_service[service]][:SIMILAR_MAX]


def _about_server(facts: Facts) -> Iterator[Finding]:
    cluster = facts.cluster
    if cluster and cluster.leader and 0 < cluster.level < feature_levels.FLOOR:  # a current leader raises it
        message = f"A node is older than {feature_levels.FLOOR_RELEASE}, so this explanation may be wrong."
        yield Finding("warning", "too_old", message, f"Remedy: {feature_levels.REMEDY}.")
    for each in cluster.conditions if cluster else ():
        if each.name in lost_data.EDGE_REFUSALS:
            code = "edge_token" if each.name == "token" else "stale"
            yield Finding("warning", code, f"The edge {facts.server} {each.what}.", f"Remedy: {each.remedy}.")
    for gap in facts.gaps:
        message = f"Cannot read {gap.what}: {gap.detail or f'status {gap.status}'}"
        if facts.refusal_note and gap.detail.startswith("cannot verify the token"):  # a revoked edge cannot ask a node
            yield Finding("warning", "unavailable", f"{message}. If this lasts, {facts.refusal_note}.")
            break
        if gap.status == HTTPStatus.UNAUTHORIZED and facts.refusal_note:
            yield Finding("warning", "permission", f"Cannot read {gap.what}: {facts.refusal_note}.")
            break
        if gap.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            target = facts.target
            needs_all = gap.what == "the DNS answer" and (target.consul_zone or not target.service)
            rule = "read" if needs_all else f"read:{target.path if target.service else catalog_names.NAMESPACE}"
            remedy = f"Pass --token-file with a token that has the rule {rule}. DNS queries themselves need no token."
            yield Finding("warning", "permission", message, remedy)
        elif gap.status == HTTPStatus.BAD_REQUEST:
            yield Finding("error", "invalid_name", message, "Check the spelling.")
        else:
            yield Finding("warning", "unavailable", message, "Run discovery status, or try another --server.")
    is_leaderless = facts.cluster is not None and not facts.cluster.leader
    is_stale = any(response.stale for response in facts.responses.values())
    if is_leaderless or is_stale or facts.staleness_ms >= limits.STALE_AFTER_S * 1000:
        yield Finding(
            "warning",
            "stale",
            f"{facts.server} has no contact with a leader, or lags behind it. "
            f"Its data may be {facts.staleness_ms / 1000:.0f} s old.",
            "Run discovery status. Until it is current, its host's changes reach no other host, "
            "and the dead instances of other hosts stay in its DNS.",
        )


def _about_hosts(facts: Facts, resolves: bool | None) -> list[Finding]:
    """Return the conditions of the server and the instances' hosts. A missing instance could be on any host."""
    own = {instance.host for instance in facts.instances}
    if facts.cluster is not None:
        own.add(facts.cluster.node)
    findings = []
    for host in sorted(facts.conditions, key=lambda host: host not in own):
        for condition in facts.conditions[host]:
            if condition.name in lost_data.EDGE_REFUSALS:  # see _about_server
                continue
            is_own_problem = host in own and condition.kind == "problem" and condition.name not in OF_CLUSTER
            may_explain_absence = not resolves and condition.name in _REGISTERING
            if is_own_problem or may_explain_absence:
                findings.append(_about_condition(host, condition))
    return list(dict.fromkeys(findings))[:CONDITIONS_MAX]


def _about_condition(host: str, condition: Condition) -> Finding:
    """Describe a condition. One about refused containers quotes only the first, which may be of any service."""
    message = f"The host {host} {condition.what}."
    remedy = f"Remedy: {condition.remedy}."
    if condition.name == "container_labels":
        message = f"The host {host} has refused containers because of their labels. They may belong to other services."
        remedy = f"The log on {host} ({_LOG}) names each container and its error."
    elif condition.name == "registration":
        message = f"This may concern only other services: the host {host} {condition.what}."
    return Finding("warning", "host_condition", message, remedy)


def _about_name(facts: Facts, resolves: bool | None, names: list[str]) -> Iterator[Finding]:
    target = facts.target
    guess = f"Did you mean {' or '.join(names)}? " if names else ""
    if target.kind == "outside":
        yield _outside(facts, resolves)
    if resolves or target.kind == "outside":
        return
    if facts.consul_zone_served is False:
        main = f", or use {target.service}.{target.namespace}.svc.{facts.zone}" if facts.service else ""
        remedy = f"Start the node or edge with --dns-consul-zone {target.consul_zone}{main}."
        yield Finding("error", "consul_zone_off", f"The server does not serve the zone {target.consul_zone}.", remedy)
    elif facts.other_site:
        if facts.other_site not in facts.sites and not facts.gaps:
            yield _no_site(facts)
            return
    elif facts.datacenter and target.datacenter != facts.datacenter.lower():
        message = f"The datacenter is {facts.datacenter}, not {target.datacenter}."
        yield Finding("error", "datacenter", message, "Leave the datacenter out of the name, or correct it.")
    elif facts.rcode == "REFUSED" and target.kind == "query":
        remedy = "Remove IgnoreCheckIDs from it, or use GET /v1/query/NAME/execute."
        yield Finding("error", "query_refused", "The prepared query has an option that DNS cannot apply.", remedy)
    elif facts.rcode == "SERVFAIL" and any(response.zone for response in facts.responses.values()):
        remedy = "Change the instance address, external name or static record that leads back to the name."
        yield Finding("error", "cname_loop", "The name leads into a loop of CNAMEs.", remedy)
    elif facts.rcode == "SERVFAIL":
        message = "The server has not loaded the registry, or its copy is older than dns.max_stale."
        yield Finding("error", "servfail", message, "Run discovery status.")
    if facts.subject_missing:
        noun, command = ("node", "catalog/nodes") if target.kind == "node" else ("prepared query", "query")
        remedy = f"{guess}GET /v1/{command} lists them."
        yield Finding("error", f"no_{target.kind}", f"There is no {noun} {target.subject}.", remedy)
    elif owners := facts.projects_with_name:
        message = f"{target.service} is a name in the project {brief(owners)}, and only its containers resolve it."
        yield Finding("error", "bare_name", message, f"To ask for one of them, add: --from SERVICE.{owners[0]}")
    elif facts.named_containers == []:
        message = f"No registered container has the name {facts.typed_alias}."
        yield Finding("error", "no_instance", message, "Start that container.")
    elif facts.service_missing or (facts.service and not facts.service.instances and _is_headless(facts)):
        if not facts.is_away:
            yield _no_instances(facts, guess)
    elif facts.service and facts.instances_complete and _is_headless(facts):
        yield from _no_match(facts)


def _no_site(facts: Facts) -> Finding:
    site = facts.other_site
    own = facts.cluster.datacenter if facts.cluster else ""
    message = f"The datacenter is {own}, and no instance of {facts.target.path} is mirrored from {site}."
    known = f"It is mirrored from {brief(facts.sites)}. " if facts.sites else ""
    return Finding("error", "datacenter", message, f"{known}Correct the name, or run: discovery sync status")


def _is_headless(facts: Facts) -> bool:
    return facts.service is not None and facts.service.type == "headless"


def _outside(facts: Facts, resolves: bool | None) -> Finding:
    name = facts.target.name
    lookup = facts.host.name if facts.host else None
    message = f"It is outside the zone {facts.zone}"
    if resolves is not False or lookup is None:
        return Finding("note", "outside", f"{message}, so the cluster answers only if it has --dns-forward.")
    service, svc, _ = name.partition(".svc.")
    remedy = (
        f"Did you mean {service}{svc}{facts.zone}?"
        if svc
        else f"Services are named SERVICE.NAMESPACE.svc.{facts.zone}. If this host uses the cluster as its only "
        "nameserver, start the nodes with --dns-forward."
    )
    return Finding("error", "outside", f"{message}, and this host's resolver fails ({lookup.error}).", remedy)


def _about_maintenance(facts: Facts) -> Iterator[Finding]:
    """Yield the hosts in maintenance on which the service had instances, unless a registered one shows that."""
    hosts = facts.maintenance_hosts
    if not hosts or any("host_maintenance" in (each.holds or ()) for each in facts.instances):
        return
    message = f"The service {facts.target.path} {holds.describe_absence(hosts, is_partly=not facts.is_away)}."
    command = holds.end_maintenance_command(hosts[0])
    remedy = f"Once the host and the service run again, run: {command}"
    yield Finding("error" if facts.is_away else "warning", "host_maintenance", message, remedy)


def _about_crashes(facts: Facts) -> Iterator[Finding]:
    if not facts.crashes:
        return
    path = facts.target.path
    last = next(event for event in reversed(facts.events) if event.planned is False)
    message = (
        f"The service {path} has crashed {facts.crashes:,} times in a row. "
        f"The last to fail was {last.id}, at {last.time} ({last.detail or last.kind})."
    )
    remedy = f"Read the log of that instance. Once it is fixed, end the alert with: discovery service dismiss {path}"
    yield Finding("warning", "crash_loop", message, remedy)


def _about_failed_container(facts: Facts) -> Iterator[Finding]:
    """Yield the cause of a crash that the cluster itself can bring about."""
    removals = [] if facts.instances or facts.is_away else instances.removals(facts)
    if removals and removals[0].kind == "container_died" and removals[0].planned is False:
        message = (
            'If the log of the last container says "Cannot assign requested address", its server may bind to the '
            "service's name, which need not resolve to an address of that container."
        )
        yield Finding("note", "bind_address", message, "Let the server listen on 0.0.0.0.")


def _no_instances(facts: Facts, guess: str) -> Finding:
    target = facts.target
    removals = instances.removals(facts)
    register = f"discovery register {target.service} -n {target.namespace}"
    is_in_project = projects.is_in_project(facts)
    start = "Start its container. If that runs, `discovery status` says why it is not registered."
    if not removals:
        state = "is not registered"
        if facts.service:
            has_only_address = facts.service.revision == 0
            state = "has no instances" if has_only_address else "has settings, but no instances"
        remedy = f"{guess}To register an instance: {register}"
        if guess and _is_swapped(facts):
            remedy = f"{guess}A name is SERVICE.NAMESPACE, or NAMESPACE/SERVICE."
        elif is_in_project:
            remedy = guess + start
        elif any(each.name == "container_labels" for raised in facts.conditions.values() for each in raised):
            remedy = f"{guess}If it is a container, read the log on its host ({_LOG}). Otherwise, run: {register}"
        return Finding("error", "no_service", f"The service {target.path} {state}.", remedy)
    event = removals[0]
    deregistration = ("was deregistered", f"Register it again: {register}")
    if event.planned is False:
        deregistration = (f"was lost ({event.detail or 'no cause given'})", "Read its log, and start it again.")
    reason, remedy = {
        "expired": (
            "expired without a heartbeat",
            "If it is a container, or its host may have failed, run discovery status. "
            "Otherwise keep it registered with discovery run or discovery heartbeat. "
            "If it cannot send heartbeats, register it with --ttl none --check-tcp PORT. "
            "If a sync mirrored it, start that sync or read its log.",
        ),
        "check_failed": ("was removed by a failing check", "Fix the service and register it again."),
        "container_died": ("was removed when its container stopped", "Start the container."),
        "revoked": ("lost its lease", f"Register it again: {register}"),
    }.get(event.kind, deregistration)
    if event.kind == "check_failed" and event.detail == AGENT_GONE:
        reason = "was removed when its agent left the cluster or was replaced"
        remedy = (
            "If that edge has only stopped, start it, and it registers its services again. "
            "Otherwise register the service at an agent that runs."
        )
    if is_in_project and (event.kind == "expired" or event.planned is not False):
        remedy = start
    message = f"The service {target.path} has no instances. The last one, {event.id}, {reason} at {event.time}."
    return Finding("error", "all_removed", message, remedy)


def _no_match(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if no instance has the label, port or tags of the name, whatever its status."""
    target = facts.target
    named = [instance for instance in facts.instances if instances.is_named(facts, instance)]
    causes = {(instances.mismatch(facts, instance) or ("",))[0] for instance in named}
    if not named:
        wanted = target.instance or target.host
        known = sorted({item.id if target.instance else instances.label(item) for item in facts.instances})
        remedy = f"Its instances are {brief(dict.fromkeys([*similar(wanted, known), *known]))}."
        yield Finding("error", "no_instance", f"The service {target.path} has no instance {wanted}.", remedy)
    elif causes == {"no_port"}:
        ports = sorted({f"_{p.name}._{p.protocol}" for item in named for p in item.ports if p.name})
        message = f"No instance has a {target.protocol} port named {target.port}."
        remedy = f"The named ports are {brief(ports)}." if ports else f"Register with --port {target.port}=NUMBER."
        if f"_{mesh.PORT_PREFIX}{target.port}._{target.protocol}" in ports:
            message = f"The port {target.port} is in the mesh, so it is registered as {mesh.PORT_PREFIX}{target.port}."
            remedy = f"Call it through: discovery run CALLER --mesh --upstream {target.path}:{target.port}=PORT -- CMD"
        yield Finding("error", "no_port", message, remedy)
    elif causes in ({"no_tag"}, {"no_tag", "no_port"}):
        yield _no_tag(facts, named)


def _no_tag(facts: Facts, named: list[InstanceView]) -> Finding:
    """Return a finding that names the tags that no instance has, or else their combination."""
    target = facts.target
    tags = sorted({tag for instance in named for tag in instance.tags})
    remedy = f"The tags in use are {brief(tags)}." if tags else "No instance has any tag. Leave the tag out."
    if unused := target.tags if target.consul_zone else instances.missing_tags(target, tags):
        message = f"No instance matches the tag {brief(unused)}."
    else:
        port = f" and a {target.protocol} port named {target.port}" if target.port else ""
        message = f"No instance has {'all of the tags' if target.tags[1:] else 'the tag'} {brief(target.tags)}{port}."
    return Finding("error", "no_tag", message, remedy)


def _about_source(facts: Facts) -> Iterator[Finding]:
    if (source := facts.source) is None:
        return
    name = source.name.removesuffix(".")
    if source.kind == "alias":
        kind = "wildcard alias" if name.startswith("*.") else "alias"
        yield Finding("note", "alias", f"The name matches the {kind} {name} of the service {facts.target.path}.")
    else:
        yield Finding("note", "static", f"The answer comes from the static records of {name} on {facts.server}.")


def _about_settings(facts: Facts) -> Iterator[Finding]:
    service = facts.service
    if service is None:
        return
    if service.type == "external":
        message = f"The service is external: a CNAME to {service.external_name}."
        if facts.rcode == "NXDOMAIN" and facts.answers:
            remedy = f"Run: discovery explain {service.external_name}"
            yield Finding("error", "external", f"{message} That name does not exist.", remedy)
        else:
            remedy = "If that name is outside the cluster's zones, most clients need nodes with --dns-forward."
            yield Finding("note", "external", message, remedy)
    elif service.type == "virtual":
        message = f"The service is virtual: it resolves to {brief(service.virtual_ips)}, whatever its instances do."
        yield Finding("note", "virtual", message)
    if service.publish_not_ready:
        yield Finding("note", "publish_not_ready", "publish_not_ready is set: DNS includes not_ready instances.")
    if service.braked:
        message = f"min_healthy keeps {service.braked} expired instance(s) in DNS. They may be dead."
        yield Finding("warning", "brake", message, "Restart their heartbeats, deregister them, or lower min_healthy.")
    if networks := sorted({name for instance in facts.instances for name in instance.networks or () if name}):
        message = f"The answer depends on the client's network ({brief(networks)})."
        yield Finding("note", "networks", message, "Use --from IP to see the answer for another client.")
    labels = {result.consul.service for result in facts.results.values() if result.consul}
    if service.dns and (renamed := sorted(name for name in labels if name.lower() != service.name)):
        message = f"The Consul service {brief(renamed)} is {service.dns[0]} in the main zone."
        yield Finding("note", "consul_label", message)
    if facts.query and (node_meta := facts.query.node_meta):
        pairs = brief(f"{key}={value}" for key, value in node_meta.items())
        yield Finding("note", "node_meta", f"The query also requires the node metadata {pairs}.")


def _about_instances(facts: Facts, reports: list[InstanceReport], resolves: bool | None) -> Iterator[Finding]:
    """Yield one finding for each cause among the listed instances."""
    counts = Counter(report.cause for report in reports if report.cause in _CAUSES)
    has_none_in_dns = not any(report.in_dns for report in reports)
    is_cause = resolves is False and has_none_in_dns
    for cause, count in counts.items():
        first = next(report for report in reports if report.cause == cause)
        phrase, remedy = _CAUSES[cause]
        at_least = "At least " if len(reports) == instances.LISTED_MAX else ""
        message = f"{at_least}{count} instances are {phrase}." if count > 1 else f"Instance {first.id} {first.reason}"
        result = facts.results.get(first.id)
        consul_id = shlex.quote(result.consul.id if result and result.consul else first.id)
        remedy = remedy.format(instance=f"{facts.target.path}/{first.id}", consul_id=consul_id)
        instance = next(each for each in facts.instances if each.id == first.id)
        if cause == "inactive":
            names = (instance.namespace, instance.service, instance.host or "HOST")
            has_active = instances.has_active(facts)
            if instance.priority and has_active:
                continue  # a standby
            if copies.is_undecided(facts.active_host):
                continue  # the finding about the active host covers all copies
            remedy = f"Remedy: {copies.ways_out(*names, has_active_copy=has_active, has_leader=facts.has_leader)}."
        elif kinds := [kind for kind in instance.holds or () if kind != "weight"]:
            remedy = "Run: " + " && ".join(holds.end_command(kind, instance) for kind in kinds)
        elif cause in ("draining", "maintenance") and instance.status_reported:
            remedy = f"No command ends this, because {holds.SET_BY_CLIENT}."
        elif cause == "not_ready" and instances.is_tracked(instance):
            remedy = "On a container's host, docker inspect or podman inspect shows why its HEALTHCHECK fails, and "
            remedy += f"the log ({_LOG}) why a check label does."
            if has_none_in_dns and PROJECT not in instance.meta:
                remedy += (
                    " A check that calls its own service's name cannot pass, because DNS has only ready instances. "
                    f"Let it call localhost, or run: discovery service set {facts.target.path} --publish-not-ready"
                )
        yield Finding("error" if is_cause else "warning", cause, message, remedy)


def _about_holds(facts: Facts) -> Iterator[Finding]:
    """Yield the holds that no status shows: weights, and those of instances that are not registered."""
    named = [each for each in facts.holds if facts.target.instance in ("", each.id)]
    hidden = [each for each in named if "weight" in each.holds or not each.is_registered]
    for each in hidden[:REMOVALS_MAX]:
        subject = f"Instance {each.id}" if each.is_registered else f"Instance {each.id} is not registered, but"
        remedy = "To end it: " + "; ".join(holds.end_command(kind, each) for kind in each.holds)
        kinds = holds.describe(each.holds, each.weight)
        yield Finding("note", "hold", f"{subject} has an operator's hold: {kinds}.", remedy)


def _no_record(facts: Facts) -> Finding:
    target = facts.target
    message = f"The server answers {facts.rcode} and has no {' or '.join(target.types)} record for it."
    if target.types == ("PTR",):
        return Finding("error", "no_record", message, "Only instances that are in DNS have PTR records.")
    if target.name.endswith(f".{sites.CLUSTERSET_ZONE}"):
        remedy = (
            f"The zone has the names [HOST.SITE.]SERVICE.NAMESPACE.svc.{sites.CLUSTERSET_ZONE}. "
            "It is served only while a site is mirrored or a service has failover."
        )
    elif target.site:
        remedy = f"A _site name exists only for a site in the failover list. Run: discovery service show {target.path}"
    elif target.kind == "static":
        remedy = f"It may have records of another type. Run: discovery resolve {target.name} TYPE"
    elif target.kind == "other" and target.zone:
        remedy = f"Names in {target.zone} are aliases or static records. Add it to the aliases of a service."
    elif target.kind == "other" and "_tag" in target.name.split("."):
        remedy = f"Tag names are [_PORT._PROTOCOL.]TAG._tag.SERVICE.NAMESPACE.svc.{facts.zone}"
    elif facts.service is not None:
        remedy = f"Compare the name with: discovery instances {target.service} -n {target.namespace}"
    elif target.consul_zone:
        remedy = f"Consul names are [TAG.]SERVICE.service, NODE.node or QUERY.query, followed by .{target.consul_zone}"
    else:
        remedy = f"Services are named SERVICE.NAMESPACE.svc.{facts.zone}"
    return Finding("error", "no_record", message, remedy)
