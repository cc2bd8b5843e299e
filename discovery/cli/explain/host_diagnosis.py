"""Decide whether this host's resolver reaches the cluster and gives the same answer. No I/O."""

import shlex
from collections.abc import Iterable, Iterator
from typing import Final

from discovery.api.schema.responses.instances import InstanceView
from discovery.base.config.addresses import parse_ip
from discovery.base.model import is_host_name
from discovery.base.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.base.syntax import inputs
from discovery.base.text import brief
from discovery.cli.explain import instances
from discovery.cli.explain.facts import Facts, Finding, HostResolver, Lookup

DNS_PORT: Final = 53
RESOLVED_STUBS: Final = frozenset({"127.0.0.53", "127.0.0.54"})
DOCKER_RESOLVER: Final = "127.0.0.11"


def is_about_resolver(finding: Finding) -> bool:
    """Return whether a finding comes from :func:`diagnose`."""
    return finding.code.startswith("resolver_") or finding.code in ("search_domain", "ndots", "search_order")


def diagnose(facts: Facts) -> Iterator[Finding]:
    """Yield the findings about this host's resolver, for a name in our zones."""
    host = facts.host
    if host is None or host.control is None or facts.consul_zone_served is False:
        return
    for server, reason in host.dns_failures:
        message = f"The name server {server.host} does not answer this host at {server.address}: {reason}."
        remedy = (
            f"Run `discovery status` on {server.host}. "
            f"If its daemon is running, allow UDP and TCP port {server.port} in the firewalls."
        )
        yield Finding("warning", "resolver_unanswered", message, remedy)
    zone = facts.target.consul_zone or facts.zone
    ours = _our_addresses(facts)
    theirs = _canonical(host.name.addresses if host.name else ())
    nodes = _canonical(address for node in facts.nodes for address in node.addresses)
    control = _canonical(host.control.addresses)
    is_selectable = facts.policy_applies and theirs and _belong_to(facts, theirs, instances.candidates(facts))
    is_ours = ours & theirs or is_selectable or facts.service_address in theirs
    resolves_nodes = control & nodes if nodes else control
    if not is_ours and not resolves_nodes:
        yield _not_connected(facts, host, host.control, zone)
        if not theirs:
            yield from _short_name(facts, host, is_connected=False)
            return
    elif host.name is None or not facts.responses or _agree(facts, ours, theirs):
        yield Finding("note", "resolver_ok", f"This host's resolver reaches the cluster for {zone}.")
    if host.name is not None and facts.responses and not _agree(facts, ours, theirs):
        yield _differs(facts, host.name, ours)
    yield from _short_name(facts, host, is_connected=True)


def _canonical(addresses: Iterable[str]) -> set[str]:
    return {str(parse_ip(address.partition("%")[0]) or address) for address in addresses}


def _our_addresses(facts: Facts) -> set[str]:
    return _canonical(record.data for record in facts.answers if record.type in ("A", "AAAA"))


def _addresses_of(facts: Facts, members: list[InstanceView]) -> set[str]:
    """Return the addresses that this host gets for some instances."""
    return _canonical(address for instance in members for address in instances.reach(facts, instance).addresses)


def _agree(facts: Facts, ours: set[str], theirs: set[str]) -> bool:
    """Return whether the answers match. Two answers for a huge service can be different parts of it."""
    if facts.may_get_service_address and theirs == {facts.service_address}:
        return True  # the server may see this host at another address than its name server does
    if not ours:
        return bool(facts.answers) == bool(theirs)  # a CNAME that leaves our zones can have any address
    if facts.policy_applies:
        return bool(theirs) and _can_be_selected(facts, theirs - ours)
    registered = _addresses_of(facts, [instance for instance in facts.instances if instance.status == "ready"])
    is_partial = facts.service is not None and facts.service.ready > len(ours)
    may_be_another_part = is_partial and (theirs <= registered or not facts.instances_complete)
    return bool(theirs) and (theirs <= ours or may_be_another_part)


def _can_be_selected(facts: Facts, addresses: set[str]) -> bool:
    """Return whether another answer under the policy can have these addresses, for example from another group."""
    if facts.selection is None:
        return not facts.instances_complete or _belong_to(facts, addresses, instances.candidates(facts))
    return any(group.next for group in facts.selection.groups) or _belong_to(facts, addresses, facts.selected)


def _belong_to(facts: Facts, addresses: set[str], members: list[InstanceView]) -> bool:
    """Return whether the instances have all these addresses. One with a host name can have any address."""
    known = _addresses_of(facts, members)
    return addresses <= known or any(map(is_host_name, known))


def _is_from_elsewhere(facts: Facts, addresses: set[str]) -> bool:
    """Return whether an agent at another position can give these addresses."""
    if not (addresses and facts.selection and facts.prefer):
        return False
    others = {id for id, outcome in facts.outcomes.items() if outcome.rule not in (None, "locality")}
    members = [instance for instance in instances.candidates(facts) if instance.id not in others]
    return not facts.instances_complete or _belong_to(facts, addresses, members)


def _differs(facts: Facts, lookup: Lookup, ours: set[str]) -> Finding:
    result = f"returns {brief(lookup.addresses)}" if lookup.addresses else f"fails ({lookup.error})"
    if _is_from_elsewhere(facts, _canonical(lookup.addresses)):
        message = (
            f"This host's resolver {result}. It probably queries an agent at another position than {facts.server}."
        )
        return Finding("note", "resolver_position", message, "Pass that agent as --server or --from-host.")
    if facts.answers and not ours:
        message = f"For {lookup.name}, this host's resolver {result}: the answer is a CNAME without an address."
        return Finding(
            "warning", "resolver_cname", message, "Check its target, and start the nodes with --dns-forward."
        )
    expected = f"answers {brief(sorted(ours))}" if ours else "has no address for it"
    if ours and not lookup.addresses and not lookup.name.endswith((f".{facts.zone}", f".{facts.target.consul_zone}")):
        message = f"For {lookup.name}, this host's resolver {result}, but the cluster {expected}."
        remedy = f"Forward {facts.target.zone or lookup.name} to the cluster too, in the same way as {facts.zone}."
        return Finding("warning", "resolver_zone", message, remedy)
    remedy = (
        "Wait for the DNS TTL or flush the cache (resolvectl flush-caches). Check /etc/hosts, the hosts line of "
        "/etc/nsswitch.conf, and that every nameserver in /etc/resolv.conf reaches the cluster."
    )
    if facts.host and facts.host.is_in_pod:
        remedy = "Wait for the DNS TTL and the cache of CoreDNS. Check the pod's hostAliases and dnsConfig."
    message = f"For {lookup.name}, this host's resolver {result}, but the cluster {expected}."
    return Finding("warning", "resolver_differs", message, remedy)


def _endpoints(facts: Facts) -> list[tuple[str, int]]:
    """Return the DNS addresses that the nodes advertise."""
    return [
        (node.addresses[0], port.port)
        for node in facts.nodes
        for port in node.ports
        if (port.name, port.protocol) == ("dns", "udp")
    ]


def _not_connected(facts: Facts, host: HostResolver, control: Lookup, zone: str) -> Finding:
    endpoints = [(server.ip, server.port) for server in host.own_edge] or _endpoints(facts)
    servers = " ".join(inputs.join_host_port(*endpoint) for endpoint in endpoints[:3]) or "NODE_IP:PORT"
    result = f"returns {brief(control.addresses)}" if control.addresses else f"fails ({control.error})"
    problem = f"Programs on this host cannot resolve names in {zone}: the lookup of {control.name[:-1]} {result}."
    nameservers = brief(host.nameservers) or "no nameserver"
    direct = [endpoint for endpoint in endpoints if endpoint[0] in host.nameservers]
    if any(port == DNS_PORT for _, port in direct):
        remedy = "Remove nameservers that do not reach the cluster, and check the firewall and /etc/nsswitch.conf."
        return Finding("warning", "resolver_failing", f"{problem} /etc/resolv.conf has {nameservers}.", remedy)
    if remedy := _kubernetes_remedy(facts, host, zone, servers):
        return Finding("warning", "resolver_kubernetes", problem, remedy)
    if RESOLVED_STUBS.intersection(host.nameservers):
        options = " ".join(f"--name-server {server}" for server in servers.split())
        remedy = "Run `discovery setup-resolver` as root."
        if not host.own_edge:
            remedy += f" On a host without a node or an edge, add `--zone {facts.zone} {options}`."
        if zone != facts.zone:
            remedy = f'{remedy} Then add "Domains=~{zone}" to systemd-resolved, as docs/deploy/hosts.md#hosts shows.'
        return Finding("warning", "resolver_systemd", f"{problem} systemd-resolved does not forward the zone.", remedy)
    if DOCKER_RESOLVER in host.nameservers:
        remedy = "Start the container with --dns and the address of a node or edge that serves DNS on port 53."
        return Finding("warning", "resolver_docker", f"{problem} Docker's resolver does not reach the cluster.", remedy)
    if not endpoints or any(port == DNS_PORT for _, port in endpoints):
        address = next((address for address, port in endpoints if port == DNS_PORT), "NODE_IP")
        remedy = f'Put "nameserver {address}" in /etc/resolv.conf, or forward {zone} to {servers} in your resolver.'
        return Finding("warning", "resolver_elsewhere", f"{problem} /etc/resolv.conf has {nameservers}.", remedy)
    address, port = (direct or endpoints)[0]
    return Finding(
        "warning",
        "resolver_port" if direct else "resolver_elsewhere",
        f"{problem} /etc/resolv.conf has {nameservers} and always means port 53, but the nodes use port {port}.",
        f'Start a node or edge with --dns {inputs.join_host_port(address, DNS_PORT)} and put "nameserver {address}" in '
        f'/etc/resolv.conf, or forward the zone, as with "server=/{zone}/{address}#{port}" in dnsmasq. '
        f"To query directly: dig @{address} -p {port} {facts.target.name}",
    )


def _kubernetes_remedy(facts: Facts, host: HostResolver, zone: str, servers: str) -> str:
    """Return the remedy if this host or the nodes are pods, or else an empty string.

    It never names the address of a node's pod, which changes at the next restart.
    """
    pod = facts.pod
    if pod is None:
        return _forward_in_coredns(zone, servers) if host.is_in_pod else ""
    if host.dns_service and host.dns_service.addresses:
        return _forward_in_coredns(zone, host.dns_service.addresses[0])
    if host.is_in_pod:
        lookup = f"{pod.kubectl} get service {pod.dns_service}"
        address = f"ADDRESS is that of `{lookup}`, which works only in the nodes' Kubernetes cluster."
        return f"{_forward_in_coredns(zone, 'ADDRESS')} {address}"
    if host.own_edge or DOCKER_RESOLVER in host.nameservers:
        return ""
    command = f"{pod.kubectl_exec} -- discovery explain {shlex.quote(facts.target.name)}"
    return (
        f"The nodes serve DNS only inside Kubernetes. To check what pods get, run `{command}`. "
        "To resolve these names on this host, give it an edge (docs/integrations/kubernetes/hosts.md)."
    )


def _forward_in_coredns(zone: str, servers: str) -> str:
    return (
        f'Run `kubectl -n kube-system edit configmap coredns`, and add a block "{zone}:53 {{ ... }}" with the line '
        f'"forward . {servers}" (docs/deploy/kubernetes.md, Resolve names from pods). '
        "If the block is there with that address, wait for CoreDNS to reload it, which can take two minutes."
    )


def _short_name(facts: Facts, host: HostResolver, *, is_connected: bool) -> Iterator[Finding]:
    """Yield a finding if the name as typed does not lead to the full name on this host."""
    target = facts.target
    short = host.short
    if short is None:
        return
    domain = target.name.removeprefix(f"{target.typed}.")
    full = set(host.name.addresses if host.name else ())
    is_same_service = not facts.instances_complete or (
        facts.policy_applies and _belong_to(facts, _canonical(short.addresses), instances.candidates(facts))
    )
    if is_connected and full and (full.intersection(short.addresses) or (is_same_service and short.addresses)):
        return
    is_completed_by_daemon = SHORT_NAMES_DOMAIN in host.search and domain == f"default.svc.{facts.zone}"
    if domain not in host.search and not is_completed_by_daemon:
        place = '"search" in /etc/resolv.conf (systemd-resolved: Domains=)'
        if host.is_in_pod:
            place = "dnsConfig.searches in the pod's spec"
        yield Finding(
            "warning",
            "search_domain",
            f"Programs on this host cannot use the short name {target.typed}: {domain} is not a search domain.",
            f"Use {target.name}, or add {domain} to {place}.",
        )
    elif is_connected and full:
        result = f"resolves to {brief(short.addresses)}" if short.addresses else f"fails ({short.error})"
        dots = target.typed.count(".")
        if dots >= host.ndots:
            message = f"The short name {target.typed} {result}: with ndots:{host.ndots}, it is first tried as it is."
            remedy = f'Add "options ndots:{dots + 1}" to /etc/resolv.conf.'
            if host.is_in_pod:
                remedy = f"Set ndots to {dots + 1} in dnsConfig.options of the pod's spec."
            yield Finding("warning", "ndots", message, remedy)
        else:
            message = f"The short name {target.typed} {result}: /etc/hosts or an earlier search domain takes it."
            yield Finding("warning", "search_order", message, f"Use {target.name}, or put {domain} first in the list.")
