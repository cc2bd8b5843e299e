"""Report the address of a service, or why it has none, and the instances that it cannot reach. No I/O.

The rules are in :mod:`discovery.base.traffic.balancing`.
"""

from collections.abc import Iterator
from typing import Final, get_args

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.services import ServiceView
from discovery.base.model import Service, ServiceType
from discovery.base.text import brief
from discovery.base.traffic import balancing, container_meta
from discovery.base.traffic.reach import CLUSTER_ADDRESS
from discovery.cli.explain import instances, obstacles
from discovery.cli.explain.facts import Facts, Finding

_ADD_OVERLAY: Final = "Run `discovery overlay add` on {host} (docs/guides/containers.md)."
_OF_SERVICE: Final = {
    "off": ("it has opted out", "To follow the cluster, run: discovery service set {path} --unset service-address"),
    "namespace": ("the namespace system has none", ""),
    "type": ("it is virtual or external", ""),
}
_OF_INSTANCE: Final = {
    "host_name": ("an instance has a host name", "Register its IPv4 address instead."),
    "ipv6": ("an instance has an IPv6 address", "Register only its IPv4 address."),
    "networks": ("an instance has addresses on named networks", "Register one IPv4 address, without a network."),
    "no_ports": (
        "no open port is known",
        "Register the ports. For a container, name them in the label discovery.port.",
    ),
    "no_cluster_address": ("a container has no cluster address", ""),  # see _describe
    "local_address": (
        "an instance has a loopback, link-local or multicast address, or one in a container bridge or the overlay",
        "Register an address of its machine, or let the container tracker register it.",
    ),
}
_REASONS: Final = _OF_SERVICE | _OF_INSTANCE
"""The cause and the remedy for each :data:`balancing.Reason`."""


def diagnose(facts: Facts) -> Iterator[Finding]:
    """Yield the findings about the service address, for a name that could have one."""
    if facts.typed_service_address:
        message = f"{facts.typed_service_address} is the service address of {facts.target.path}."
        yield Finding("note", "service_address_owner", message)
    yield from _about_silent_peers(facts)
    if facts.service is None or not facts.may_get_service_address:
        return
    if _lacks_overlay(facts) and not (facts.service.service_address or facts.service_address):
        return  # the setting is on by default, also in a cluster without containers

    blocked = _unreachable(facts)
    reason = _obstacle(facts, facts.service)
    if reason == "off" and facts.service.service_address is None:
        return  # its namespace does not follow the cluster's setting
    if reason:
        yield _ruled_out(facts, reason, blocked.get(reason, []))
    elif not facts.service_address:
        yield from _not_allocated(facts, facts.service)
    elif facts.responses and not facts.is_answered_with_service_address:
        yield _not_answered(facts)
    else:
        message = f"{facts.service_address} is the service address. The caller's host balances it over the instances."
        yield Finding("note", "service_address", message)
        yield from _about_calls(facts, blocked)


def _inner_subnets(facts: Facts) -> tuple[str, ...]:
    return facts.fleet.hosts.inner_subnets(facts.overlay.range if facts.overlay else "")


def _unreachable(facts: Facts) -> dict[str, list[InstanceView]]:
    """Return the instances that a service address cannot reach, by reason."""
    inner_subnets = _inner_subnets(facts)
    blocked: dict[str, list[InstanceView]] = {}
    for view in facts.instances:
        endpoint = balancing.endpoint(instances.spec(view), inner_subnets)
        if not isinstance(endpoint, balancing.Endpoint):
            blocked.setdefault(endpoint, []).append(view)
    return blocked


def _obstacle(facts: Facts, view: ServiceView) -> str | None:
    """Return why DNS answers with no service address. The leader records that only for a service that has one."""
    if view.address:
        return view.address_obstacle
    types: tuple[ServiceType, ...] = get_args(ServiceType)
    kind = next((each for each in types if each == view.type), types[0])  # a newer server may have more
    settings = Service(view.namespace, view.name, kind, service_address=view.service_address)
    if reason := balancing.setting_obstacle(settings.namespace, settings, facts.has_service_addresses):
        return reason
    if _lacks_overlay(facts):  # otherwise, each container would be blamed for its missing cluster address
        return None
    local = [instances.spec(each) for each in facts.instances if not instances.site_of(each)]
    return balancing.instance_obstacle(local, _inner_subnets(facts))


def _lacks_overlay(facts: Facts) -> bool:
    return facts.overlay is not None and not facts.overlay.hosts


def _describe(reason: str, blocked: list[InstanceView]) -> tuple[str, str]:
    """Return the cause and the remedy for the first of the instances that a service address cannot reach."""
    cause, remedy = _REASONS.get(reason, (reason, ""))  # a later release may have other reasons
    if reason != "no_cluster_address" or not blocked:
        return cause, remedy
    why, remedy = obstacles.why_unmapped(blocked[0].meta)
    return f"{blocked[0].id} has no cluster address: {why}", f"Remedy: {remedy}."


def _ruled_out(facts: Facts, reason: str, blocked: list[InstanceView]) -> Finding:
    cause, remedy = _describe(reason, blocked)
    is_intended = reason in _OF_SERVICE
    if {each.meta.get(container_meta.UNMAPPED) for each in facts.instances} == {"host_network"} and not is_intended:
        cause, is_intended = "each container shares its host's network, and is called at that host's address", True
    ids = f" ({brief(view.id for view in blocked)})" if blocked else ""
    message = f"DNS answers with no service address, because {cause}{ids}."
    if facts.service and (address := facts.service.address):
        message += f" Hosts still balance {address} for the callers that have it."
    remedy = remedy.format(path=facts.target.path)
    return Finding("note" if is_intended else "warning", f"service_address_{reason}", message, remedy)


def _not_allocated(facts: Facts, view: ServiceView) -> Iterator[Finding]:
    if _lacks_overlay(facts):
        message = "The service has no service address, because no host has the overlay."
        yield Finding("warning", "service_address_no_overlay", message, _ADD_OVERLAY.format(host="each host"))
    elif view.instances or view.service_address:
        conditions = (condition for raised in facts.conditions.values() for condition in raised)
        if full := next((each for each in conditions if each.name == "service_addresses_full"), None):
            message = "The service has no service address, because the range is full."
            yield Finding("warning", "service_address_range_full", message, f"Remedy: {full.remedy}.")
        else:
            message = "The service qualifies for a service address, but the leader has not allocated one yet."
            yield Finding("warning", "service_address_unallocated", message, "If this lasts, run: discovery status")


def _not_answered(facts: Facts) -> Finding:
    """Describe a service address that this caller does not get."""
    known = f"The service address is {facts.service_address}"
    host = facts.fleet.hosts.named(facts.caller_host)
    if host is not None and host.network.has_overlay and not host.network.has_service_addresses:
        message = f"{known}, but {host.name} does not balance service addresses, so its callers get the instances."
        remedy = f"Run `discovery status` on {host.name}."
        return Finding("warning", "service_address_host", message, remedy)
    if facts.viewpoint is None or not facts.viewpoint.has_overlay:
        message = f"{known}, but only callers on a host with the overlay get it."
        return Finding("note", "service_address_host", message, _ADD_OVERLAY.format(host="the caller's host"))
    return Finding("note", "service_address", f"{known}, but this answer does not have it.")


def _about_calls(facts: Facts, blocked: dict[str, list[InstanceView]]) -> Iterator[Finding]:
    """Yield the ready instances that get no call through the address, and a finding if none gets any."""
    ready = {view.id for view in instances.candidates(facts)}
    for reason, views in blocked.items():
        if missed := [view for view in views if view.id in ready]:
            ids = [view.id for view in missed]
            ready.difference_update(ids)
            cause, remedy = _describe(reason, missed)
            message = f"The service address cannot reach {brief(ids)}: {cause}."
            yield Finding("warning", "service_address_unreachable", message, remedy)
    if instances.last_resorts(facts, facts.instances):
        message = "No instance is ready, so only the containers of its own project may call it."
        yield Finding("warning", "last_resort", message, "To serve other callers too, make an instance ready.")
    elif not ready and facts.instances_complete and not facts.failover_site:
        message = "Calls to it are refused, because it reaches no ready instance."
        remedy = "Start an instance, or make one ready."
        last = next(iter(instances.removals(facts)), None)
        if last is not None and last.kind == "expired" and not facts.instances:
            message = (
                f"Its last instance, {last.id}, expired at {last.time}. Calls to it are refused, or will be "
                "within minutes if that container still runs."
            )
            remedy = "Run `discovery status` on that instance's host before you start another. A unit may be down."
        yield Finding("warning", "service_address_refuses", message, remedy)


def _about_silent_peers(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if containers of the service are on hosts that the caller's tunnel does not reach."""
    host = facts.fleet.hosts.named(facts.caller_host)
    if host is None:
        return
    containers = [view for view in facts.instances if CLUSTER_ADDRESS in view.meta and not instances.site_of(view)]
    if suspects := [view for view in containers if view.host in host.network.silent_peers]:
        peers = brief(dict.fromkeys(view.host for view in suspects if view.host))
        message = (
            f"The tunnel of {host.name} gets no response from {peers}, so the containers there are suspect for its "
            f"callers: {brief(view.id for view in suspects)}."
        )
        remedy = f"Run `discovery status` on {host.name}, and check the firewalls between these hosts."
        yield Finding("warning", "silent_tunnel", message, remedy)
