"""Explain who may call the containers of private projects and environments, and why a call is refused. No I/O.

The rule is :func:`discovery.base.traffic.projects.decide`. A call in the mesh is left to :mod:`.calls`.
"""

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.resolve import Resolved, ResolvedRecord
from discovery.base.conditions import AWAITS_ROLE
from discovery.base.model import REPLICATED, Handover, contenders
from discovery.base.naming.environments import namespace_in
from discovery.base.text import brief
from discovery.base.traffic import container_meta, projects, reach
from discovery.base.traffic.hosts import NetworkedHost
from discovery.base.traffic.projects import ALLOWING, EVERY, CallerGroup, Opening, PrivateContainer
from discovery.cli.explain import arrival, calls, copies, instances, obstacles
from discovery.cli.explain.facts import Facts, Finding

_ANY_OTHER_PORT: Final = ""  # no container has it as an open port
_Identity = CallerGroup | Literal["host"] | None


@dataclass(frozen=True)
class CallReport:
    """Whether a service or a host may call a service outside the mesh.

    Args:
        port: the port in the name. Without one, a call is allowed if the caller reaches any port.
        may_call: whether each instance of the caller may call each ready instance; ``None`` if that is unknown.
        hosts: the same for the instances on each of the caller's hosts.
        sources: what the servers at cluster addresses see; at most :data:`instances.LISTED_MAX`.
    """

    caller: str
    port: int | None
    may_call: bool | None
    hosts: dict[str, bool | None]
    sources: list[arrival.Source]


class _Caller(NamedTuple):
    """An instance of the caller. A host has its name as the ID, and no metadata."""

    host: NetworkedHost
    identity: _Identity
    id: str
    meta: Mapping[str, str]


def is_asked(facts: Facts) -> bool:
    """Return whether ``--from`` asks about the container network, and not about the mesh."""
    if facts.calling_host:
        return True
    may_have_projects = facts.fleet.has_private_projects
    if not facts.agents:  # a server without a leader lists no hosts, but it still has the instances
        may_have_projects = any(map(instances.is_tracked, (*facts.caller_instances, *facts.instances)))
    if not (facts.caller and may_have_projects) or any(map(calls.mesh_ports, facts.instances)):
        return False
    return any(map(_private, facts.instances)) or not (facts.service and facts.service.allow_from)


def diagnose(facts: Facts) -> Iterator[Finding]:
    """Yield the findings about the name that need no caller."""
    target = facts.target
    if facts.typed_alias:
        owners = brief(each.id for each in facts.named_containers or ()) or target.path
        yield Finding("note", "project_alias", f"In its project, {facts.typed_alias} is a name of {owners}.")
    if facts.environment:
        message = f"In the environment {facts.environment}, this name means {target.path}."
        yield Finding("note", "environment_name", message, "The other commands and the API need that namespace.")
    yield from _about_active_host(facts)
    if apart := _apart_hosts(facts, target.namespace):
        message = f"The containers of {target.namespace} on {brief(apart)} are not part of that project."
        yield Finding(
            "warning", "project_apart", message, f"Remedy: {copies.apart_remedy(target.namespace, apart[0])}."
        )
    private = next(filter(None, map(_private, facts.instances)), None)
    if private is not None and not is_asked(facts):
        yield _about_privacy(facts, private)
        yield from arrival.about_port(facts, _callees(facts))


def about_lone_host(facts: Facts) -> Iterator[Finding]:
    """Yield why a host that has booted without a leader does not serve its own copy. Other findings follow from it."""
    name = f"{facts.target.service}.{facts.target.namespace}"
    for host, raised in facts.conditions.items():
        for condition in (each for each in raised if each.name == AWAITS_ROLE):
            if name in condition.what.replace(",", " ").split():
                message = f"{host} has booted without a leader, so it cannot tell which copy is active."
                remedy = (
                    "Bring back enough nodes for a leader. If the other copies are down and this one has the data, "
                    f"run `discovery service promote {name} --local` on {host} as root."
                )
                yield Finding("error", AWAITS_ROLE, message, remedy)


def _about_active_host(facts: Facts) -> Iterator[Finding]:
    active_host = facts.active_host
    name = f"{facts.target.service}.{facts.target.namespace}"
    if handover := Handover.of(active_host):
        message = f"No instance gets calls while the service moves from {handover.former} to {handover.successor}."
        yield Finding("error", "active_host", message, "A leader finishes or undoes that promotion within 8 s.")
    elif hosts := contenders(active_host):
        message = f"No instance gets calls, because the copies on {brief(hosts)} may differ {copies.DISPUTE_CAUSES}."
        yield Finding("error", "active_host", message, f"Remedy: {copies.dispute_remedy(name)}.")
    elif active_host not in (None, REPLICATED) and not (instances.has_active(facts) or any(about_lone_host(facts))):
        message = f"Only the instances on the active host {active_host} get calls, and it has none."
        option = "" if facts.has_leader else " --local"
        remedy = f"Start one there, or move it with discovery service promote{option}."
        yield Finding("error", "active_host", message, remedy)


def is_in_project(facts: Facts) -> bool:
    """Return whether the name is in a private project, whose containers only their hosts register."""
    listed = facts.fleet.project_services()
    namespaces = {namespace_in(host.network.environment, each.namespace) for host, each in listed}
    return facts.is_bare_in_project or facts.target.namespace in namespaces or any(map(_private, facts.instances))


def _apart_hosts(facts: Facts, namespace: str) -> list[str]:
    """Return the hosts whose containers only have the name of a project."""
    found = []
    for host in facts.fleet.callers:
        apart = (each.namespace for each in host.network.container_services if each.is_apart)
        if any(namespace_in(host.network.environment, project) == namespace for project in apart):
            found.append(host.name)
    return found


def _about_privacy(facts: Facts, private: PrivateContainer) -> Finding:
    openings = _openings(facts)
    message = f"The project {private.group.project} is private: "
    message += f"other hosts, and containers outside it, reach {_reached(None, private, openings)}."
    callers = sorted({*private.open_to, *(opening.caller for opening in openings)} - {EVERY})
    if opened := [caller for caller in callers if private.is_open_to(caller, openings)]:
        message += f" It lets {brief(opened)} in at every port."
    return Finding("note", "private_project", message)


def with_callers_answer(facts: Facts) -> Facts:
    """Return the facts with the DNS answer of the caller. The API resolves only full names, and only for a host."""
    if not is_asked(facts) or facts.cluster_address or facts.typed_service_address:
        return facts
    if any(container_meta.DNS_FLAW in each.meta for each in facts.caller_instances):
        return replace(facts, responses={})
    is_full_name = ".svc." in facts.typed_name
    callers, callees = _callers(facts), _callees(facts)
    if facts.answers or is_full_name or not any(_is_own(caller, callee) for caller in callers for callee in callees):
        return facts
    addresses = [address for each in callees for address in instances.reach(facts, each).addresses]
    answers = [ResolvedRecord(facts.typed_name, "A", 0, address) for address in addresses]
    return replace(facts, responses={"A": Resolved("NOERROR", answers, stale=False)})


def diagnose_call(facts: Facts, resolves: bool | None) -> tuple[CallReport, list[Finding]]:
    """Return the answer to ``--from``. A refusal is an error, and a warning stands for something that is unknown."""
    callers, callees = _callers(facts), _callees(facts)
    port = facts.typed_port or None
    if not facts.agents:
        message = f"{facts.server} did not list the hosts, whose networks decide that."
        remedy = "Ask a server that has contact with a leader, with a token that has the rule read."
        return CallReport(facts.caller, port, None, {}, []), [Finding("warning", "hosts_unknown", message, remedy)]
    if finding := arrival.about_address(facts, [caller.host for caller in callers]):
        return CallReport(facts.caller, port, _outcome([finding], True), {}, []), [finding]

    by_host: dict[str, list[Finding]] = {}
    for caller in callers:
        by_host.setdefault(caller.host.name, []).extend(_judge_all(facts, caller, callees))
    findings = list(dict.fromkeys(finding for found in by_host.values() for finding in found))
    errors = tuple(each.message for each in findings if each.severity == "error")
    findings = [each for each in findings if each.severity == "error" or not each.message.startswith(errors)]
    project = facts.caller.partition("/")[0]
    if not callers and (apart := _apart_hosts(facts, project)):
        message = f"The containers of {project} on {brief(apart)} are not part of that project, and cannot call it."
        findings.append(
            Finding("error", "project_apart", message, f"Remedy: {copies.apart_remedy(project, apart[0])}.")
        )
    elif not callers:
        message = f"No instance of {facts.caller} runs on a known host, and no host has that name."
        guesses = facts.absent_callers.get(facts.caller)
        remedy = f"Did you mean {' or '.join(guesses)}?" if guesses else "Start it, and name it as SERVICE.PROJECT."
        findings.append(Finding("warning", "unknown_caller", message, remedy))

    has_answer = (bool(facts.cluster_address) or resolves) if callees else False  # an address needs no record
    hosts = {host: _outcome(by_host[host], has_answer) for host in sorted(by_host)}
    outcomes = set(hosts.values()) or {_outcome(findings, has_answer)}
    may_call = next(outcome for outcome in (False, None, True) if outcome in outcomes)
    sources = [] if may_call is False else _sources(facts, callers, callees)
    return CallReport(facts.caller, port, may_call, hosts, sources), findings


def _outcome(findings: list[Finding], has_answer: bool | None) -> bool | None:
    """Return whether the callers with these findings get through. ``has_answer``: DNS leads to an instance."""
    severities = {finding.severity for finding in findings}
    is_left_to_engine = any(finding.code in ("local_container", "bare_name") for finding in findings)
    if "error" in severities or (has_answer is False and not is_left_to_engine):
        return False
    return None if "warning" in severities else is_left_to_engine or has_answer


def _sources(facts: Facts, callers: list[_Caller], callees: list[InstanceView]) -> list[arrival.Source]:
    hosts = sorted({each.host or "" for each in callees if instances.reach(facts, each).reason == "overlay"})
    translated = [each for each in callers if not _about_neighbor(facts, each)]
    return [arrival.source(facts, *caller, host) for caller in translated for host in hosts][: instances.LISTED_MAX]


def _callees(facts: Facts) -> list[InstanceView]:
    """Return the instances to which the name leads, at least for the containers of their own project."""
    named = [
        each for each in _containers(facts) if instances.is_named(facts, each) and not instances.mismatch(facts, each)
    ]
    if facts.cluster_address:
        return [each for each in named if not each.inactive]
    return [each for each in named if instances.is_published(facts, each)] or instances.last_resorts(facts, named)


def _containers(facts: Facts) -> list[InstanceView]:
    return facts.instances if facts.named_containers is None else facts.named_containers


def _is_own(caller: _Caller, callee: InstanceView) -> bool:
    """Return whether two containers are in one project."""
    private = _private(callee)
    return (
        isinstance(caller.identity, CallerGroup)
        and private is not None
        and private.group.project == caller.identity.project
    )


def _private(view: InstanceView) -> PrivateContainer | None:
    return projects.from_meta(view.meta)


def _openings(facts: Facts) -> list[Opening]:
    return list(facts.overlay.openings) if facts.overlay else []


def _callers(facts: Facts) -> list[_Caller]:
    hosts = facts.fleet.hosts
    if host := hosts.named(facts.calling_host):
        return [_Caller(host, "host", host.name, {})]
    callers = []
    for view in facts.caller_instances:
        if (host := hosts.named(view.host or "")) is None:
            continue
        if private := _private(view):
            callers.append(_Caller(host, private.group, view.id, view.meta))
        else:
            callers.append(_Caller(host, "host" if _is_on_host_network(view.meta) else None, view.id, view.meta))
    return callers


def _is_on_host_network(meta: Mapping[str, str]) -> bool:
    return reach.CONTAINER_ID not in meta or meta.get(container_meta.UNMAPPED) == "host_network"


def _is_unmapped(meta: Mapping[str, str]) -> bool:
    """Return whether an instance has a network of its own, but no cluster address."""
    return reach.CLUSTER_ADDRESS not in meta and not _is_on_host_network(meta)


def _judge_all(facts: Facts, caller: _Caller, callees: list[InstanceView]) -> Iterator[Finding]:
    """Yield what happens to the calls of one instance."""
    agents = facts.fleet.hosts.viewpoint(caller.host).agents
    if finding := _about_neighbor(facts, caller):
        yield finding
        yield from arrival.about_port(facts, [each for each in _containers(facts) if each.host in agents])
        return
    if not (facts.cluster_address or facts.typed_service_address):
        yield from arrival.about_dns(caller.host, caller.id, caller.meta)
    if callees and (finding := _about_bare_name(facts, caller)):
        yield finding
        return
    # A host avoids the replicas behind a silent tunnel while it has others.
    callees = [each for each in callees if not arrival.is_cut_off(facts, caller.host, each)] or callees
    # The replicas on one host have the same access.
    for callee in {(each.host, _private(each), _is_unmapped(each.meta)): each for each in callees}.values():
        yield _judge(facts, caller, callee)
        if callee.host not in agents and instances.reach(facts, callee).reason == "overlay":
            yield from arrival.about_tunnel(facts, caller.host, callee)
    yield from arrival.about_port(facts, callees)


def _about_bare_name(facts: Facts, caller: _Caller) -> Finding | None:
    """Return why a bare name has no address for a caller."""
    group, name = caller.identity, facts.target.service
    if not (facts.is_bare_in_project and isinstance(group, CallerGroup)):
        return None
    remedy = f"Call {name}.{group.project} instead."
    if "podman" in caller.meta.get("container.engine", ""):
        cause = "Podman hides the caller's project from DNS, so a bare name has no address on other hosts"
    elif not facts.fleet.hosts.container_names(caller.host.network.environment).is_on_network_of(group, name.encode()):
        cause = "a bare name exists only on the networks of its containers, and the caller is on none of them"
        networks = {each for private in filter(None, map(_private, facts.instances)) for each in private.group.networks}
        remedy = f"Connect the caller to one of its networks ({brief(sorted(networks))}). "
        remedy += f"Or name the port in the label discovery.port, and call {name}.{group.project}."
    else:
        return None
    return Finding("error", "bare_name", f"On {caller.host.name}, {cause}.", remedy)


def _about_neighbor(facts: Facts, caller: _Caller) -> Finding | None:
    """Return what a caller gets if its engine answers the name itself, with the container on the same host."""
    host, group = caller.host, caller.identity
    if not isinstance(group, CallerGroup):
        return None
    target = facts.target
    is_own_project = namespace_in(host.network.environment, group.project) == target.namespace
    has_hiding_network = target.typed == f"{target.service}.{group.project}" and group.project in group.networks
    listed = (each for each in host.network.container_services if each.is_in_project)
    agents = facts.fleet.hosts.viewpoint(host).agents
    neighbors = [each for each in _containers(facts) if each.host in agents and instances.is_tracked(each)]
    name = neighbors[0].service if facts.named_containers and neighbors else facts.typed_alias or target.service
    local = next(
        (each for each in listed if each.namespace == group.project and name in (each.name, *each.aliases)), None
    )
    if local is None or not (facts.is_bare_in_project or (is_own_project and has_hiding_network)):
        return None
    if local.networks and group.networks and set(local.networks).isdisjoint(group.networks):
        return None

    remedy = f"To follow health, maintenance and deployments, call {target.service}.{group.project}."
    if not facts.is_bare_in_project:
        remedy = f"Rename the network {group.project}, whose name hides that of the project."
    start = f"On {host.name}, the engine answers that name itself"
    if not neighbors:
        message = f"{start} while this host's container runs, and that is stopped or not registered."
        return Finding("warning", "bare_name", message, f"If it runs, `discovery status` says why. {remedy}")
    names = brief(f"{each.meta.get('container.name', each.id)} ({each.status})" for each in neighbors)
    if any(each.inactive for each in neighbors):
        has_active = instances.has_active(facts)
        if has_active and facts.service_address:
            message = f"{start}, with an inactive copy, so the kernel forwards the call to the active host."
            return Finding("note", "local_container", message, "")
        if copies.is_undecided(facts.active_host):
            remedy = ""  # the finding about the active host has it
        elif not (has_active and all(each.priority for each in neighbors)):
            copy = (target.namespace, target.service, host.name)
            ways = copies.ways_out(*copy, has_active_copy=has_active, has_leader=facts.has_leader)
            remedy = f"Remedy: {ways}."
        elif facts.is_bare_in_project:  # a standby is meant to stay
            remedy = f"Call {target.service}.{group.project}, which leads to the active host."
        return Finding("error", "inactive", f"{start}, with an inactive copy, which refuses the caller.", remedy)
    message = f"{start}: the caller gets {names}. That server sees the caller's bridge address."
    return Finding("note", "local_container", message, remedy)


def _judge(facts: Facts, caller: _Caller, callee: InstanceView) -> Finding:
    """Return what happens to the calls of some instances to others."""
    viewpoint = facts.fleet.hosts.viewpoint(caller.host)
    is_local = callee.host in viewpoint.agents
    private = _private(callee)
    meta = callee.meta
    route = f"From {caller.host.name} to {callee.host or callee.id}"

    obstacle = facts.fleet.obstacle(viewpoint, instances.for_client(callee))
    own_meta = caller.meta
    is_confined = projects.INTERNAL in own_meta or own_meta.get(container_meta.UNMAPPED) == "no_ipv4"
    if is_confined and not is_local:
        obstacle = "internal_network" if projects.INTERNAL in own_meta else "no_ipv4"
        route += ", the caller is the obstacle"
    if obstacle:
        cause, remedy = obstacles.describe(obstacle, meta)
        return Finding("error", obstacle, f"{route}: {cause}.", f"Remedy: {remedy}.")
    if not (instances.is_published(facts, callee) or _is_own(caller, callee) or facts.cluster_address):
        message = (
            f"{route}: no instance with that name is ready, so only the containers of its own project may call it."
        )
        return Finding("error", "last_resort", message, "Make an instance ready.")
    if is_local and caller.identity == "host":
        return Finding("note", "allowed", f"{route}: a host reaches every port of what runs on it.")

    is_left_to_engine = is_local and _is_unmapped(meta)
    if is_left_to_engine or (private and _is_unmapped(caller.meta) and caller.host.network.has_private_projects):
        cause, remedy = obstacles.why_unmapped(meta if is_left_to_engine else own_meta)
        who = "server" if is_left_to_engine else "caller"
        message = f"{route}: the {who} has no cluster address, so its networks are unknown: {cause}."
        return Finding("warning", "call_unknown", message, f"Compare their networks with docker inspect, or {remedy}.")
    if private is not None:
        return _judge_private(facts, caller, private, route)
    ports = meta.get(reach.CLUSTER_PORTS, "").split(",")
    is_limited = instances.reach(facts, callee).reason == "overlay" and not is_local
    if is_limited and facts.typed_port and _typed_port(facts, ports) not in ports:
        message = f"{route}: the container is not private, but other hosts reach only {brief(ports)}."
        return Finding("error", "undeclared_port", message, "Name the port in a label discovery.port.NAME.")
    return Finding("note", "allowed", f"{route}: the instance is not in a private project.")


def _judge_private(facts: Facts, caller: _Caller, private: PrivateContainer, route: str) -> Finding:
    is_enforcing = caller.host.network.has_private_projects
    identity = caller.identity if is_enforcing and caller.identity != "host" else None
    openings = _openings(facts)
    ports = [_typed_port(facts, private.open_ports)] if facts.typed_port else private.open_ports
    verdicts = [projects.decide(identity, private, port, openings) for port in (_ANY_OTHER_PORT, *ports)]

    if verdicts[0] == "member":
        message = f"{route}: it reaches every port, because both are in one project and share a network."
        return Finding("note", "allowed", message)
    if verdicts[0] == "opened":
        message = f"{route}: it reaches every port, because of the label discovery.open_to or `discovery overlay open`."
        return Finding("note", "allowed", message)

    reached = _reached(identity, private, openings)
    project = private.group.project
    code: str = verdicts[0]
    remedy = _opening_remedy(private, identity)
    if not is_enforcing:
        code = "caller_host"
        cause = f"{caller.host.name} has no private projects, so its callers reach {reached}"
        remedy = f"On {caller.host.name}, run: {obstacles.ADOPT}"
    elif code == "other_network":
        cause = f"the two share no network, so the caller reaches {reached}"
        remedy = f"Connect the caller to one of its networks ({brief(private.group.networks) or 'none'}). {remedy}"
    else:
        cause = f"the project {project} is private, so the caller reaches {reached}"

    if ALLOWING.intersection(verdicts):
        return Finding("note", "allowed", f"{route}: {cause}.", "" if facts.typed_port else remedy)
    if facts.overlay is None:
        message = f"{route}: {cause}, unless it has an opening. The openings could not be read."
        return Finding("warning", "call_unknown", message, "Pass --token-file with a token that has the rule read.")
    return Finding("error", code, f"{route}: {cause}.", remedy)


def _typed_port(facts: Facts, ports: tuple[str, ...] | list[str]) -> str:
    """Return the port in the name. It means TCP, unless ``ports`` has it only for UDP."""
    tcp, udp = f"{facts.typed_port}/tcp", f"{facts.typed_port}/udp"
    return udp if udp in ports and tcp not in ports else tcp


def _reached(identity: CallerGroup | None, private: PrivateContainer, openings: list[Opening]) -> str:
    """Describe the ports that a caller reaches."""
    if projects.decide(identity, private, _ANY_OTHER_PORT, openings) in ALLOWING:
        return "every port"
    return f"only {brief(private.open_ports)}" if private.open_ports else "no port"


def _opening_remedy(private: PrivateContainer, identity: CallerGroup | None) -> str:
    caller = EVERY if identity is None else identity.project
    command = shlex.join(["discovery", "overlay", "open", f"{private.service}.{private.group.project}", "--to", caller])
    return (
        "The label discovery.port would open one port to every caller. "
        f"To let {'all' if caller == EVERY else 'only ' + caller} in at every port, "
        f"add the label discovery.open_to={caller}, or run: {command}"
    )
