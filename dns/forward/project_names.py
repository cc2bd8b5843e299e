"""Decide what a name means on a host with private projects. No I/O.

In a project, a bare name means that project's service and nothing else. Only the daemon of the caller's own host can
tell the project, from the source address of the query. If it cannot, the caller gets no address that could be wrong.
A project that is apart on its host has no name in common with the other.
No name of a project's service goes to an upstream. All other names are left to :mod:`.short_names`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from discovery.dns.forward import policy, short_names
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.zone import Zone
from discovery.traffic import reach
from discovery.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT, ContainerNames
from discovery.traffic.hosts import FROM_HOST, Host, Hosts
from discovery.traffic.projects import CallerGroup

WAIT_S_MAX: Final = 3.0  # Docker's resolver gives up after 4 s
WAIT_AGAIN_S: Final = 60.0
_WAITING_MAX: Final = 4096


class Meaning(NamedTuple):
    """The full name that a name stands for. If that does not exist, the RCODE, or ``None`` for an outside name."""

    labels: Labels | None = None
    rcode: int | None = codes.NXDOMAIN


def meaning(zone: Zone, labels: Labels, rtype: int, client: str) -> Meaning | None:
    """Return what a name means to a client, or ``None`` if no project affects that."""
    hosts = zone.hosts
    host = hosts.of_caller(client)
    if host is None or not host.network.has_private_projects or rtype in short_names.DELEGATION_TYPES:
        return None
    names = hosts.container_names(host.network.environment)
    caller = _group_of(hosts, host, client) or UNKNOWN_PROJECT
    typed = short_names.as_typed(labels)
    text = b".".join(typed)

    if caller not in (NO_PROJECT, UNKNOWN_PROJECT):
        own = caller.project.encode()
        if _is_apart(host, own):
            is_of_project = _is_bare(labels) or _is_service_of(zone, own, labels)
            return Meaning() if is_of_project else _qualified(zone, names, labels)
        if text in names.by_project.get(own, ()):
            typed = (text,)  # an alias can have dots
        elif _has_own_network(zone, names, caller, typed):
            typed = typed[:1]
        elif not _is_bare(labels):
            return _qualified(zone, names, labels)
        # The engine has answered if this host's container runs. Another host's must not stand in for a stopped one.
        is_on_this_host = typed[-1] in hosts.own_container_names.by_project.get(own, ())
        return Meaning() if is_on_this_host else _in_project(zone, names, own, typed, caller)

    is_name_of_project = _is_bare(labels) and typed[-1] in names.bare
    if caller == NO_PROJECT:
        if not is_name_of_project:
            return _qualified(zone, names, labels)
        is_denied = short_names.denial(hosts, labels, client) is not None
        return Meaning() if is_denied else Meaning(short_names.complete(zone, labels))

    may_be_in_project = any(each.is_in_project or each.is_apart for each in host.network.container_services)
    is_ambiguous = is_name_of_project or (_is_bare(labels) and may_be_in_project)
    is_ambiguous |= bool(labels) and _is_apart(host, labels[-1]) and _is_service_of(zone, labels[-1], labels)
    if host is not hosts.own and (is_ambiguous or text in names.bare):
        return Meaning(rcode=codes.SERVFAIL)  # musl then waits for the response of the caller's own daemon
    return Meaning() if is_ambiguous else _qualified(zone, names, labels)


def _is_bare(labels: Labels) -> bool:
    """Return whether a name lacks a namespace."""
    is_single_label = len(labels) == 1 and labels != policy.LOCALHOST
    return is_single_label or short_names.has_search_domain(labels)


def _is_apart(host: Host, project: bytes) -> bool:
    """Return whether a host has containers that only share their project's name with another host's."""
    return any(each.is_apart and each.namespace.encode() == project for each in host.network.container_services)


def _is_service_of(zone: Zone, project: bytes, labels: Labels) -> bool:
    """Return whether a name has the form ``db.shop``, and the cluster has it in this project."""
    if labels[1:] != (project,):
        return False
    return _is_listed(zone.hosts, labels) or short_names.has_service(zone, project, labels[0])


def _has_own_network(zone: Zone, names: ContainerNames, caller: CallerGroup, labels: Labels) -> bool:
    """Return whether a name is one of the caller's project, followed by one of its networks. Docker resolves those."""
    if len(labels) != 2 or labels[0] not in names.by_project.get(caller.project.encode(), ()):
        return False
    name, suffix = labels
    if _is_listed(zone.hosts, labels) or short_names.has_service(zone, suffix, name):
        return False  # a namespace has the same name as the network
    return any(network.lower().encode() == suffix for network in caller.networks)


def _group_of(hosts: Hosts, host: Host, client: str) -> CallerGroup | None:
    """Return a client's group, or ``None`` if the tracker has not reported the client."""
    if host is not hosts.own:
        return UNKNOWN_PROJECT
    client = client.removeprefix("::ffff:")
    callers = host.caller_projects
    if client in callers:
        return callers[client]
    if not reach.is_within(client, host.network.bridges):
        return callers.get(FROM_HOST, UNKNOWN_PROJECT)
    subnets = tuple([source for source in callers if "/" in source])
    return NO_PROJECT if reach.is_within(client, subnets) else None


def _qualified(zone: Zone, names: ContainerNames, labels: Labels) -> Meaning | None:
    """Return the meaning of a name such as ``db.shop``, if that project has it in any environment."""
    if not _is_listed(zone.hosts, labels):
        return None
    found = _in_project(zone, names, labels[-1], labels[:-1])
    is_below_service = len(labels) > 2
    return Meaning(found.labels, rcode=None) if is_below_service else found


def _is_listed(hosts: Hosts, labels: Labels) -> bool:
    """Return whether a host reports a name of the form ``db.shop``."""
    every = map(hosts.container_names, hosts.private_environments)
    return len(labels) > 1 and any(labels[-2] in names.by_project.get(labels[-1], ()) for names in every)


def _in_project(
    zone: Zone, names: ContainerNames, project: bytes, labels: Labels, member: CallerGroup | None = None
) -> Meaning:
    """Return the meaning of a project's name, which is the last label. ``member`` has asked for it as a bare name."""
    name = labels[-1]
    services = names.by_project.get(project, {}).get(name, {name})
    if member is not None:  # as on one host, the name does not exist on other networks
        services = {service for service in services if names.is_on_network_of(member, service)}
    if not services:
        return Meaning()
    namespace = project if names.environment is None else names.environment.own_namespace(project)
    # Several services can share an alias.
    service = min(services, key=lambda each: (each != name, zone.find(namespace, each) is None, each))
    hostnames = names.hostnames.get((project, service), ())
    is_one_of_several = name in hostnames and len(hostnames) > 1
    below = labels if is_one_of_several else labels[:-1]
    return Meaning(short_names.full_name(zone, (*below, service, namespace)))


def may_be_of_project(hosts: Hosts, labels: Labels) -> bool:
    """Return whether the meaning of a name with several labels depends on the client."""
    text = b".".join(labels)
    every = map(hosts.container_names, hosts.private_environments)
    return bool(labels) and any(text in names.bare or labels[-1] in names.by_project for names in every)


class Newcomers:
    """The clients whose queries wait until the tracker has reported their project. A container asks as it starts."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}
        self._first_seen_s: dict[str, float] = {}

    def must_wait(self, hosts: Hosts, labels: Labels, client: str, now_s: float) -> bool:
        """Return whether to hold a query. A machine that is no container waits only once in a while."""
        own = hosts.own
        if own is None or not own.network.has_private_projects:
            return False
        host = hosts.of_caller(client)
        is_of_project = b".".join(short_names.as_typed(labels)) in hosts.container_names(own.network.environment).bare
        if host is None:  # its network may be new too
            is_undecided = (is_of_project and _is_bare(labels)) or _is_listed(hosts, labels)
        else:
            is_undecided = (is_of_project or _is_bare(labels)) and _group_of(hosts, host, client) is None
        if not is_undecided:
            return False
        if len(self._since_s) >= _WAITING_MAX:
            self._since_s.clear()
        if client not in self._since_s or now_s - self._since_s[client] >= WAIT_AGAIN_S:
            self._since_s[client] = now_s
        return now_s - self._since_s[client] < WAIT_S_MAX

    def lacks_rules(self, hosts: Hosts, client: str, now_s: float) -> bool:
        """Return whether to hold back addresses from a client, whose calls would not pass yet.

        The answer is right either way. So a machine that is no container waits only once, and nobody waits while the
        container process is silent.
        """
        own = hosts.own
        if own is None or not own.caller_projects or hosts.of_caller(client) is not own:
            return False
        if _group_of(hosts, own, client) is not None:
            return False
        if len(self._first_seen_s) >= _WAITING_MAX:
            self._first_seen_s.clear()
        return now_s - self._first_seen_s.setdefault(client, now_s) < WAIT_S_MAX

    def forget_identified(self, hosts: Hosts) -> None:
        """Let the next owner of each known address wait again."""
        for client in hosts.own.caller_projects if hosts.own is not None else ():
            self._since_s.pop(client, None)
            self._first_seen_s.pop(client, None)
