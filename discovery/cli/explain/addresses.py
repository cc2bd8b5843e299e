"""Report the addresses of a service at which calls cannot arrive, from the caller's host or from others. No I/O."""

from collections.abc import Iterator

from discovery.api.schema.responses.instances import InstanceView
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.text import brief
from discovery.cli.explain import instances, obstacles
from discovery.cli.explain.facts import Facts, Finding
from discovery.cli.explain.obstacles import Obstacle


def diagnose(facts: Facts, resolves: bool | None) -> Iterator[Finding]:
    """Yield the findings about the addresses of the instances that the name selects."""
    if facts.cluster_address:
        instance = f"{facts.target.path}/{facts.target.instance}"
        yield Finding("note", "cluster_address", f"{facts.cluster_address} is the cluster address of {instance}.")
    yield from _about_project_names(facts)

    is_headless = facts.service_type == "headless"
    names_one_instance = facts.target.host or facts.target.instance
    if not (is_headless or names_one_instance):
        return  # the name does not give the addresses of instances
    named = [each for each in instances.candidates(facts) if instances.is_named(facts, each)]
    own, others = _blocked(facts, named)
    is_cause = resolves is False and not any(instances.reach(facts, each).addresses for each in named)
    for obstacle, blocked in own.items():
        yield from _findings(obstacle, facts.caller_host, blocked, is_cause=is_cause)
    for obstacle, (host, blocked) in others.items():
        yield from _findings(obstacle, f"other hosts, such as {host},", blocked, is_cause=False)
    if "loopback_port" not in {*own, *others}:
        yield from _about_loopback(facts, named, is_cause=is_cause and not own)


def _about_project_names(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if the service's short name means a project's own container somewhere."""
    name = facts.target.service
    hosts = [host.name for host in facts.fleet.callers if name in host.network.project_names]
    if hosts and facts.target.namespace == "default":
        message = (
            f"On {brief(hosts)}, a container on a user-defined network has the name or alias {name}. Even while it is "
            "stopped, that name does not lead its neighbors to this service. With Podman, "
            "that holds on all such networks."
        )
        remedy = f"To reach this service from there, call {name}.default, or remove that container."
        yield Finding("note", "project_name", message, remedy)


def _blocked(
    facts: Facts, named: list[InstanceView]
) -> tuple[dict[Obstacle, list[InstanceView]], dict[Obstacle, tuple[str, list[InstanceView]]]]:
    """Return the instances that the caller cannot reach, and those that others cannot, with one of their hosts."""
    own: dict[Obstacle, list[InstanceView]] = {}
    others: dict[Obstacle, tuple[str, list[InstanceView]]] = {}
    if facts.viewpoint is None and not facts.fleet.may_have_obstacles:
        return own, others
    for view in named:
        instance = instances.for_client(view)
        here = None if facts.viewpoint is None else facts.fleet.obstacle(facts.viewpoint, instance)
        if here is not None:
            own.setdefault(here, []).append(view)
        for obstacle, host in facts.fleet.obstacles(instance).items():
            if obstacle != here:
                _, blocked = others.setdefault(obstacle, (host, []))
                blocked.append(view)
    return own, others


def _findings(obstacle: Obstacle, callers: str, blocked: list[InstanceView], *, is_cause: bool) -> Iterator[Finding]:
    by_text: dict[tuple[str, str], list[InstanceView]] = {}
    for view in blocked:
        by_text.setdefault(obstacles.describe(obstacle, view.meta), []).append(view)
    for (cause, remedy), views in by_text.items():
        message = f"Callers on {callers} {obstacles.verb(obstacle)} {_describe(views)}: {cause}."
        yield Finding("error" if is_cause else "warning", obstacle, message, f"Remedy: {remedy}.")


def _describe(views: list[InstanceView]) -> str:
    def describe(view: InstanceView) -> str:
        place = f" on {view.host}" if view.host else ""
        return f"{view.id} ({view.addresses[0]}{place})"

    return brief(map(describe, views))


def _about_loopback(facts: Facts, named: list[InstanceView], *, is_cause: bool) -> Iterator[Finding]:
    """Yield a finding for loopback addresses, which are of no use to callers on other hosts."""
    machines = {node.addresses[0] for node in facts.nodes} | {host.address for host in facts.fleet.callers}
    if all(map(is_loopback, machines)):
        return
    stays_on_host = not is_cause and (len(machines) == 1 or "host" in facts.prefer)
    on_loopback = [each for each in named if any(map(is_loopback, each.addresses))]
    if misleading := [each for each in on_loopback if not (stays_on_host and _has_known_host(each))]:
        message = f"A loopback address leads each caller to its own host, and not to {_describe(misleading)}."
        remedy = "Register an address that other hosts reach, or none. Debian resolves a host's own name to 127.0.1.1."
        yield Finding("error" if is_cause else "warning", "loopback", message, remedy)


def _has_known_host(view: InstanceView) -> bool:
    """Return false for a remote client's instance. Its Consul node is only the agent that the client called."""
    return bool(view.local) or view.host != view.node
