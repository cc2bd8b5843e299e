"""Rules about the hosts of Compose projects, and the copies of their services. No I/O."""

from collections.abc import Collection, Iterator
from typing import Final

from discovery.api.schema.responses.projects import ServiceHosts
from discovery.base.model import Handover, contenders, in_force
from discovery.base.text import brief
from discovery.cli.explain import copies
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding
from discovery.cli.explain.obstacles import Fleet

_OF_TRACKING: Final = ("tracker", "overlay", "engine")  # names of conditions


def check_copies(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the services that are on several hosts, although nobody has said so."""
    failed = {agent.name for agent in facts.agents if agent.status != "alive"}  # those are reported anyway
    unfenced = set(Fleet(facts.agents).only_tracking())
    for service in facts.projects.services if facts.projects else ():
        yield from _check_service(facts, service, failed, unfenced)


def _may_hide_containers(facts: ClusterFacts, host: str | None) -> bool:
    """Return whether a host has a problem that can keep a running container from being registered."""
    raised = [each for node in facts.reachable if node.id == host for each in node.conditions]
    raised += [each for agent in facts.agents if agent.name == host for each in agent.conditions]
    return any(each.name in _OF_TRACKING and each.kind == "problem" for each in raised)


def _check_service(
    facts: ClusterFacts, service: ServiceHosts, failed: Collection[str], unfenced: Collection[str]
) -> Iterator[Finding]:
    name = f"{service.name}.{service.namespace}"
    if service.is_unconfirmed:
        what = (
            f"sends the calls for {name} to every host that has it, as before the upgrade: {copies.describe(service)}"
        )
        remedy = (
            f"if they are replicas, run `discovery service set {name} --replicated`; "
            f"if only one has the data, run `discovery service promote {name} --host HOST`"
        )
        yield Finding("problem", "", what, remedy)

    active_host = in_force(service.active_host)
    if handover := Handover.of(active_host):
        what = f"sends no calls to {name} while it moves from {handover.former} to {handover.successor}"
        yield Finding("problem", "", what, "a leader finishes or undoes that promotion within 8 s")
        return
    if hosts := contenders(active_host):
        what = f"sends no calls to {name}, because its copies on {brief(hosts)} may differ {copies.DISPUTE_CAUSES}"
        yield Finding("problem", "", what, copies.dispute_remedy(name))
        return
    is_running = any(copy.role == "active" and copy.status for copy in service.copies)
    for copy in service.copies:
        host = copy.host
        if host in failed or copy.role not in ("inactive", "standby"):
            continue
        remedy = copies.ways_out(
            service.namespace, service.name, host, has_active_copy=is_running, has_leader=facts.has_leader
        )
        if not host:
            what = (
                f"has instances of {name} without a host, which get no calls because {active_host} is its active host"
            )
            yield Finding("problem", "", what, "register them with the name of their host")
        elif not is_running and _may_hide_containers(facts, active_host):
            what = f"has a copy of {name} that gets no calls. That on the active host {active_host} is not registered"
            remedy = f"first correct the problems of {active_host}, because its copy may still run and take calls"
            yield Finding("problem", host, what, remedy)
        elif not is_running:
            kind = "a standby" if copy.role == "standby" else "an inactive copy"
            what = f"has {kind} of {name}, which gets no calls although none runs on the active host {active_host}"
            yield Finding("problem", host, what, remedy)
        elif not copy.status:
            what = f"has a copy of {name} that is stopped or not registered. The active host is {active_host}"
            yield Finding("problem", host, what, copies.unregistered_remedy(host))
        elif copy.role == "inactive" and host in unfenced:
            what = (
                f"has an inactive copy of {name}, whose active host is {active_host}, but lacks the container network. "
                "The copy's neighbors may reach it by its bare name"
            )
            yield Finding("problem", host, what, f"run `discovery overlay add` there; or {remedy}")
        elif copy.role == "inactive":
            what = f"has an inactive copy of {name}, whose active host is {active_host}"
            yield Finding("problem", host, f"{what}. The copy gets no calls, but its own work goes on", remedy)


def check_apart(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the containers that only have the name of another host's project. That may be intended."""
    members = {agent.name for agent in facts.agents}
    for project in facts.projects.projects if facts.projects else ():
        name, owner = project.name, project.host
        others = [host for host in project.hosts if host != owner]
        if not (owner and others):
            continue
        what = f"keeps the project {name} for {owner}, so its containers on {brief(others)} are not registered"
        if members and owner not in members:
            remedy = f"run `discovery project release {name} --host {others[0]}`"
            yield Finding("problem", "", f"{what}, although {owner} is no longer a member", remedy)
        else:
            yield Finding("advice", "", what, copies.apart_remedy(name, others[0]))


def check_network_names(facts: ClusterFacts) -> Iterator[Finding]:
    """Report a network with the name of its project. Docker answers ``SERVICE.NETWORK`` itself."""
    hidden: dict[str, str] = {}
    for _, service in Fleet(facts.agents).project_services():
        if service.namespace in map(str.lower, service.networks):
            hidden.setdefault(service.namespace, f"{service.name}.{service.namespace}")
    for project, name in sorted(hidden.items()):
        what = (
            f"has a network with the name of its project {project}, so beside a container of {name}, Docker answers "
            "that name itself, whatever the container's health"
        )
        yield Finding("advice", "", what, f"rename the network in the Compose file, or call {name}.svc and the zone")
