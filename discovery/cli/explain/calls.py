"""Explain who may call a service in the mesh, and why a call is refused. No I/O."""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.services import ServiceView
from discovery.base.access import mesh
from discovery.base.text import brief
from discovery.cli.explain import instances
from discovery.cli.explain.facts import Facts, Finding

_COMMAND_CHARS_MAX: Final = 500  # a longer one would be cut off in the output
_CUT_OFF: Final = "A sidecar that has no contact with a leader keeps the callers that it last knew."


@dataclass(frozen=True)
class MeshReport:
    """The place of a service in the mesh.

    Args:
        allow_from: ``None`` if the service is unknown.
        ports: the mesh ports of the ready instances.
        caller: the service that the user asked about.
        may_call: ``None`` without a caller, or if the facts do not decide it.
    """

    allow_from: list[str] | None
    ports: list[str]
    caller: str | None
    may_call: bool | None


def diagnose(facts: Facts) -> tuple[MeshReport | None, list[Finding]]:
    """Return the report and its findings, or nothing for a service outside the mesh.

    Obstacles to a call are errors if the user asked about a caller. Otherwise they are warnings.
    """
    allow_from = list(facts.service.allow_from) if facts.service else None
    local = [instance for instance in facts.instances if not instances.site_of(instance)]
    if not (facts.caller or allow_from or any(map(mesh_ports, local))):
        return None, []
    named = [each for each in local if instances.is_named(facts, each) and not instances.mismatch(facts, each)]
    meshed = [instance for instance in named if mesh_ports(instance)]
    ports = sorted({port for each in meshed if instances.is_published(facts, each) for port in mesh_ports(each)})
    obstacles = list(_obstacles(facts, meshed, ports))
    may_call = None
    if not facts.caller:
        obstacles = [replace(finding, severity="warning") for finding in obstacles]
    elif any(finding.severity == "error" for finding in obstacles):
        may_call = False
    elif not obstacles and facts.service is not None:
        may_call = True
    report = MeshReport(allow_from, ports, facts.caller or None, may_call)
    return report, [*obstacles, *_about_plain_ports(facts, local), *_about_absent_callers(facts)]


def mesh_ports(instance: InstanceView) -> list[str]:
    """Return the names of the ports at which an instance has a sidecar."""
    return [port.name for port in instance.ports if port.name and port.name.startswith(mesh.PORT_PREFIX)]


def _obstacles(facts: Facts, meshed: list[InstanceView], ready_ports: list[str]) -> Iterator[Finding]:
    """Yield what keeps a caller from the service. A warning stands for something that is unknown."""
    target = facts.target
    if facts.other_site or target.in_clusterset:
        message = "The mesh does not reach other sites, because each has its own CA."
        if facts.caller:
            yield Finding("error", "mesh_site", message, f"Use the local name, {target.service}.{target.namespace}.")
        return
    if facts.service is None:
        if facts.service_missing or not target.service:
            yield Finding("error", "no_service", "No service has that name.", _sidecar_remedy(facts))
        return
    if facts.identity_refusal:
        yield Finding("error", "no_identity", "The cluster cannot issue identities.", facts.identity_refusal)
    yield from _about_list(facts, facts.service)
    if facts.caller or (facts.instances and not any(map(mesh_ports, facts.instances))):
        yield from _about_mesh_ports(facts, meshed, ready_ports)


def _about_list(facts: Facts, service: ServiceView) -> Iterator[Finding]:
    allow_from = list(service.allow_from)
    if not allow_from:
        message = f"Its allow_from is empty, so no caller is allowed. {_CUT_OFF}"
        yield Finding("error", "no_callers", message, _allow_remedy(facts, allow_from))
    elif facts.caller and mesh.admitting_entry(allow_from, facts.caller) is None:
        message = f"{facts.caller} is not in its allow_from, which has {brief(allow_from)}. {_CUT_OFF}"
        yield Finding("error", "not_allowed", message, _allow_remedy(facts, allow_from))


def _allow_remedy(facts: Facts, allow_from: list[str]) -> str:
    """Return a command that adds the caller. It repeats the list, because the option replaces it."""
    path, callers = facts.target.path, ",".join([*allow_from, facts.caller or "CALLER"])
    command = f"discovery service set {path} --allow-from"
    if len(command) + len(callers) > _COMMAND_CHARS_MAX:
        return f"Add it to the list that discovery service show {path} prints, and pass the result to: {command}"
    return f"Run: {command} {shlex.quote(callers)}"


def _about_mesh_ports(facts: Facts, meshed: list[InstanceView], ready_ports: list[str]) -> Iterator[Finding]:
    if ready_ports:
        return
    if not facts.instances_complete:
        message = "None of the instances that could be read is ready and has a mesh port."
        yield Finding("warning", "no_mesh_port", message, _sidecar_remedy(facts))
    elif meshed:
        remedy = "Fix the status of those instances. discovery run logs why its sidecar or its command is not ready."
        yield Finding("error", "mesh_not_ready", "No instance with a mesh port is ready.", remedy)
    elif others := sorted(
        {port for each in facts.instances if not instances.site_of(each) for port in mesh_ports(each)}
    ):
        remedy = f"Other instances or ports are in the mesh ({brief(others)}). Check the port and the tags."
        yield Finding("error", "no_mesh_port", "No instance that the name selects has that mesh port.", remedy)
    else:
        message = "No instance has a mesh port, so sidecars cannot call it and allow_from protects nothing."
        yield Finding("error", "no_mesh_port", message, _sidecar_remedy(facts))


def _sidecar_remedy(facts: Facts) -> str:
    name = facts.target.path if facts.target.service else "SERVICE"
    return f"Start its instances with: discovery run {name} --port http=PORT --mesh -- CMD"


def _about_plain_ports(facts: Facts, local: list[InstanceView]) -> Iterator[Finding]:
    """Yield the ways around the sidecars of a service that has some."""
    meshed = [instance for instance in local if mesh_ports(instance)]
    if meshed and (bare := [instance.id for instance in local if not mesh_ports(instance)]):
        message = (
            f"Sidecars skip the instances without a mesh port, and allow_from does not protect them: {brief(bare)}."
        )
        yield Finding("warning", "no_sidecar", message, _sidecar_remedy(facts))
    plain = [
        f"{port.name or port.port} of {instance.id}"
        for instance in meshed
        for port in instance.ports
        if port.name not in (*mesh_ports(instance), mesh.METRICS_PORT)
    ]
    if plain:
        message = f"Anyone can call the plain ports that are registered beside mesh ports: {brief(plain)}."
        remedy = "Let discovery run --mesh register them, and make the application listen only on 127.0.0.1."
        yield Finding("warning", "plain_port", message, remedy)


def _about_absent_callers(facts: Facts) -> Iterator[Finding]:
    for entry, similar in facts.absent_callers.items():
        namespace, _, name = entry.partition("/")
        message = f"The caller {entry} is not registered."
        if name == mesh.ANY:
            message = f"allow_from has {entry}, but the namespace {namespace} has no service that you can read."
        guess = f"Did you mean {' or '.join(similar)}?" if similar else "Check the spelling and the namespace."
        yield Finding("note", "unknown_caller", message, guess)
