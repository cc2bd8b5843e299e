"""Find out whether a call that the rules allow also arrives, and from which address. No I/O.

As in :mod:`.projects`, a failure is an error, and a warning stands for something that is unknown.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, get_args

from discovery.api.schema.responses.instances import InstanceView
from discovery.base.config.addresses import parse_ip
from discovery.base.text import brief
from discovery.base.traffic import container_meta, nat, reach
from discovery.base.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT
from discovery.base.traffic.hosts import NetworkedHost
from discovery.base.traffic.projects import CallerGroup
from discovery.cli.explain import instances
from discovery.cli.explain.facts import Facts, Finding
lazy from discovery.containers.model import resolvers

_ON_THE_WAY: Final = frozenset(
    {
        "overlay",
        "overlay_block",
        "overlay_firewall",
        "overlay_program",
        "overlay_tunnel",
        "connection_table",
        nat.CONDITION,
    }
)


@dataclass(frozen=True)
class Source:
    """The address at which the servers on one host see a caller. It is ``None`` if only its ``meaning`` is known."""

    caller: str
    server_host: str
    address: str | None
    meaning: str


def source(
    facts: Facts, host: NetworkedHost, identity: object, id: str, meta: Mapping[str, str], server_host: str
) -> Source:
    """Return the source of the calls that an instance, or its host, makes to a cluster address."""
    blocks = {each.name: each.block for each in facts.overlay.hosts} if facts.overlay else {}

    def in_block(owner: str, position: int, meaning: str) -> Source:
        address = f"{blocks[owner].rpartition('.')[0]}.{position}" if owner in blocks else None
        return Source(id, server_host, address, meaning)

    if server_host in facts.fleet.hosts.viewpoint(host).agents:
        return in_block(server_host, 1, "the address of every caller on the server's own host")
    if identity == "host":
        return in_block(host.name, 255, f"the address of {host.name} itself")
    if not isinstance(identity, CallerGroup):
        return in_block(host.name, 1, f"the address of every container on {host.name} outside the projects")
    # A host lists the addresses of its groups before those of its replicas.
    known = [each.address for each in host.network.group_addresses if each.group == identity]
    if (own := meta.get(reach.CLUSTER_ADDRESS)) in known:
        return Source(id, server_host, own, "its own cluster address")
    return Source(id, server_host, next(iter(known), None), "the address of its group, which takes no calls")


def about_address(facts: Facts, callers: list[NetworkedHost]) -> Finding | None:
    """Return whose address the user has typed, if it is one that no other host can call."""
    if facts.target.service or (ip := parse_ip(facts.typed_name)) is None:
        return None
    hosts = facts.fleet.callers
    remedy = "If a server announces it, let it announce its service's name (docs/guides/compose.md#clustered-software)."
    for host in hosts:
        if group := next((each.group for each in host.network.group_addresses if each.address == str(ip)), None):
            owner = "callers" if group in (NO_PROJECT, UNKNOWN_PROJECT) else f"containers of {group.project}"
            message = f"{ip} is the source address of {owner} on {host.name}, and takes no calls."
            return Finding("error", "uncallable_address", message, remedy)
    owners = [host.name for host in hosts if any(ip in each for each in reach.parse_subnets(host.network.bridges))]
    if not owners:
        return None
    message = f"{ip} is on a container bridge of {brief(owners)}. A call to it never leaves the caller's host."
    may_be_neighbor = any(caller.name in owners for caller in callers)
    return Finding("warning" if may_be_neighbor else "error", "uncallable_address", message, remedy)


def about_dns(host: NetworkedHost, id: str, meta: Mapping[str, str]) -> Iterator[Finding]:
    """Yield why a caller may not get its host's answer."""
    if not (flaw := meta.get(container_meta.DNS_FLAW)):
        return
    name = meta.get("container.name", id)
    what, remedy = f"reports a flaw in the DNS options of {name}: {flaw}", f"run `discovery status` on {host.name}"
    known: tuple[resolvers.Flaw, ...] = get_args(resolvers.Flaw)  # a later release may have others
    for condition in resolvers.conditions([(name, each) for each in known if each == flaw]):
        what, remedy = condition.what, condition.remedy
    yield Finding("warning", "caller_dns", f"The host {host.name} {what}.", f"Remedy: {remedy}.")


def is_cut_off(facts: Facts, host: NetworkedHost, callee: InstanceView) -> bool:
    """Return whether calls to an instance need a tunnel that either end finds silent."""
    owner = facts.fleet.hosts.named(callee.host or "")
    if owner is None or reach.CLUSTER_ADDRESS not in callee.meta:
        return False
    return owner.name in host.network.silent_peers or host.name in owner.network.silent_peers


def about_tunnel(facts: Facts, host: NetworkedHost, callee: InstanceView) -> Iterator[Finding]:
    """Yield what breaks, or may break, the calls to a cluster address on another host."""
    ends = {host.name, callee.host or ""}
    if is_cut_off(facts, host, callee):
        message = f"The tunnel between {host.name} and {callee.host} carries no responses."
        yield Finding("error", "silent_tunnel", message, "Run `discovery status` on both hosts for the cause.")
        return
    for end in sorted(ends):
        for condition in facts.conditions.get(end, ()):
            if condition.name not in _ON_THE_WAY or condition.kind != "problem":
                continue
            peers = set(re.findall(r"[\w.-]+", condition.what)).intersection(facts.fleet.hosts.names())
            if condition.name == "overlay_tunnel" and peers and peers.isdisjoint(ends):
                continue  # it concerns the tunnel to a third host
            message = f"The host {end} {condition.what}."
            yield Finding("warning", "host_condition", message, f"Remedy: {condition.remedy}.")


def about_port(facts: Facts, callees: list[InstanceView]) -> Iterator[Finding]:
    """Yield a finding if any of the instances does not listen on the port in the name, or without one on any."""
    if facts.service and facts.service.use_priority:  # a closed primary promotes no standby
        priority = min((each.priority for each in callees), default=0)
        callees = [each for each in callees if each.priority == priority]
    closed = [each for each in callees if _is_closed(facts.typed_port, each)]
    if not closed:
        return
    ports = sorted({port for each in closed for port in container_meta.listening_ports(each.meta) or ()})
    places = brief(f"{each.id} on {each.host or None}" for each in closed)
    message = f"No TCP port accepts connections in {places}."
    if facts.typed_port:
        message = f"Port {facts.typed_port} accepts no connections in {places}. "
        message += f"A server listens there only on {brief(ports)}." if ports else "Nothing listens there."
    remedy = "Check the port and the container's log. The server must listen on 0.0.0.0, and not on 127.0.0.1."
    answers = {record.data for record in facts.answers}
    if len(closed) == len(callees):
        is_refused = facts.typed_port and facts.caller  # without a port, the call may use UDP
        yield Finding("error" if is_refused else "warning", "not_listening", message, remedy)
    elif facts.is_answered_with_service_address:
        yield Finding("note", "not_listening", f"{message} Such replicas get no calls at the service address.", remedy)
    elif any(answers.intersection(instances.reach(facts, each).addresses) for each in closed):
        yield Finding("warning", "not_listening", f"{message} The caller must try another address itself.", remedy)


def _is_closed(port: int, view: InstanceView) -> bool:
    """Return whether a container is known not to listen on a port. One that it has only for UDP is unknown."""
    listening = container_meta.listening_ports(view.meta)
    if not port:
        return listening == frozenset()
    known = {f"{each.port}/{each.protocol}" for each in view.ports}
    known.update(view.meta.get(reach.CLUSTER_PORTS, "").split(","))
    is_reported = f"{port}/tcp" in known or f"{port}/udp" not in known
    return is_reported and listening is not None and f"{port}/tcp" not in listening
