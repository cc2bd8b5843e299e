"""Decide what a name means on a host with private projects. No I/O.

In a project, a bare name means that project's service and nothing else. The source address of the query tells the
project: on the caller's own host, and to a stand-in. If it does not, the caller gets no address that could be wrong.
A project that is apart on its host has no name in common with the other.
No name of a project's service goes to an upstream. All other names are left to :mod:`.short_names`.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from discovery.base.traffic import reach
from discovery.base.traffic.container_names import NO_PROJECT, UNKNOWN_PROJECT, ContainerNames
from discovery.base.traffic.hosts import FROM_HOST, Hosts, NetworkedHost
from discovery.base.traffic.projects import CallerGroup
from discovery.dns.forward import policy, short_names
from discovery.dns.forward.project_containers import ProjectContainers
from discovery.dns.protocol import codes
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.zone import Zone

WAIT_S_MAX: Final = 3.0  # Docker's resolver gives up after 4 s
WAIT_AGAIN_S: Final = 60.0
_WAITING_MAX: Final = 4096


class Meaning(NamedTuple):
    """What a name stands for. The first of these that exists decides.

    Attributes:
        labels: a full name.
        addresses: those of containers.
        rcode: ``None`` for an outside name.
        is_early: the caller's host has not identified it yet. It gets no response, so that it asks again.
    """

    labels: Labels | None = None
    addresses: Sequence[str] = ()
    rcode: int | None = codes.NXDOMAIN
    is_early: bool = False


def meaning(zone: Zone, labels: Labels, rtype: int, client: str) -> Meaning | None:
    """Return what a name means to a client, or ``None`` if no project affects that."""
    hosts = zone.hosts
    host = hosts.of_caller(client)
    if host is None and hosts.is_from_tunnel(client) and (_is_bare(labels) or _is_listed(hosts, labels)):
        return Meaning(rcode=codes.SERVFAIL)  # it may be in any project
    if host is None or not host.network.has_private_projects or rtype in short_names.DELEGATION_TYPES:
        return None
    names = hosts.container_names(host.network.environment)
    group = _group_of(hosts, host, client)
    caller = group or UNKNOWN_PROJECT
    qualified = partial(_qualified, zone, names, labels, host, caller)
    typed = short_names.as_typed(labels)
    text = b".".join(typed)

    if caller not in (NO_PROJECT, UNKNOWN_PROJECT):
        own = caller.project.encode()
        if _is_apart(host, own):
            is_of_project = _is_bare(labels) or _is_service_of(zone, own, labels)
            return Meaning() if is_of_project else qualified()
        if text in names.by_project.get(own, ()):
            typed = (text,)  # an alias can have dots
        elif _has_own_network(zone, names, caller, typed):
            typed = typed[:1]
        elif not _is_bare(labels):
            return qualified()
        if _is_left_to_engine(names, host, caller.project, typed[-1]):
            return Meaning()
        return _in_project(ProjectContainers(zone, names, own, host, is_member=True), typed, caller)

    is_name_of_project = _is_bare(labels) and typed[-1] in names.bare
    if caller == NO_PROJECT:
        if not is_name_of_project:
            return qualified()
        denial = short_names.denial(hosts, labels, client)
        return Meaning(short_names.complete(zone, labels)) if denial is None else Meaning(rcode=denial)

    may_be_in_project = any(each.is_in_project or each.is_apart for each in host.network.container_services)
    may_be_in_project |= host is not hosts.own and group is None  # its project may be newer than its daemon's stop
    is_ambiguous = is_name_of_project or (_is_bare(labels) and may_be_in_project)
    is_ambiguous |= bool(labels) and _is_apart(host, labels[-1]) and _is_service_of(zone, labels[-1], labels)
    if host is not hosts.own and (is_ambiguous or text in names.bare):
        # Without its daemon, a host can still identify a new container, but cannot announce a new group.
        may_be_told = client.endswith(".0") or bool(hosts.balancer(host))
        return Meaning(rcode=codes.SERVFAIL, is_early=group is None and may_be_told)
    return Meaning() if is_ambiguous else qualified()


def is_withheld(zone: Zone, name: bytes, client: str) -> bool:
    """Return whether a client may mean another host's container by a bare name, but gets no address for now.

    Its resolver then tries the host's search domains, where an unrelated machine may have that name.
    """
    hosts = zone.hosts
    host = hosts.of_caller(client)
    if host is None or not host.network.has_private_projects:
        return False
    names = hosts.container_names(host.network.environment)
    group = _group_of(hosts, host, client)
    if group is None or (host is hosts.own and not host.caller_projects):
        is_from_host = host is hosts.own and not reach.is_within(client, host.network.bridges)
        return name in names.bare and not is_from_host
    own = group.project.encode()
    services = names.by_project.get(own, {}).get(name, ())
    if _is_apart(host, own) or _is_left_to_engine(names, host, group.project, name):
        return False  # the engine decides, as it does without discovery
    project = ProjectContainers(zone, names, own, host, is_member=True)
    found = [project.named(service, name) for service in services if names.is_on_network_of(group, service)]
    return bool(found) and not project.addresses(found)


def _is_bare(labels: Labels) -> bool:
    """Return whether a name lacks a namespace."""
    is_single_label = len(labels) == 1 and labels != policy.LOCALHOST
    return is_single_label or short_names.has_search_domain(labels)


def _is_apart(host: NetworkedHost, project: bytes) -> bool:
    """Return whether a host has containers that only share their project's name with another host's."""
    return any(each.is_apart and each.namespace.encode() == project for each in host.network.container_services)


def _is_left_to_engine(names: ContainerNames, host: NetworkedHost, project: str, name: bytes) -> bool:
    """Return whether only a container of the caller's host can have a name. The engine has answered if that runs.

    Another host's copy stands in for a stopped container, but not under a name that means that one container.
    """
    text = name.decode("latin-1")
    for each in host.network.container_services:
        if each.is_in_project and each.namespace == project and (text == each.name or text in each.aliases):
            means_one_container = text != each.name and text in each.hostnames
            if means_one_container or not names.spans_hosts(project, each.name):
                return True
    return False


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


def _group_of(hosts: Hosts, host: NetworkedHost, client: str) -> CallerGroup | None:
    """Return a client's group, or ``None`` if the tracker has not reported the client."""
    client = client.removeprefix("::ffff:")
    if host is not hosts.own:
        if hosts.through_tunnel(client) is None:
            return UNKNOWN_PROJECT
        return next((each.group for each in host.network.group_addresses if each.address == client), None)
    callers = host.caller_projects
    if client in callers:
        return callers[client]
    if not reach.is_within(client, host.network.bridges):
        return callers.get(FROM_HOST, UNKNOWN_PROJECT)
    subnets = tuple([source for source in callers if "/" in source])
    return NO_PROJECT if reach.is_within(client, subnets) else None


def _qualified(
    zone: Zone, names: ContainerNames, labels: Labels, host: NetworkedHost, caller: CallerGroup
) -> Meaning | None:
    """Return the meaning of a name such as ``db.shop``, if that project has it in any environment."""
    if not _is_listed(zone.hosts, labels):
        return None
    is_member = caller.project.encode() == labels[-1]
    found = _in_project(ProjectContainers(zone, names, labels[-1], host, is_member), labels[:-1])
    is_below_service = len(labels) > 2
    return found._replace(rcode=None) if is_below_service else found


def _is_listed(hosts: Hosts, labels: Labels) -> bool:
    """Return whether a host reports a name of the form ``db.shop``."""
    every = map(hosts.container_names, hosts.private_environments)
    return len(labels) > 1 and any(labels[-2] in names.by_project.get(labels[-1], ()) for names in every)


def _in_project(project: ProjectContainers, labels: Labels, member: CallerGroup | None = None) -> Meaning:
    """Return the meaning of a project's name, which is the last label. ``member`` has asked for it as a bare name."""
    *below, name = labels
    services = sorted(project.names.services_named(project.project, name))
    if member is not None:  # as on one host, the name does not exist on other networks
        services = [service for service in services if project.names.is_on_network_of(member, service)]
    if name in services:  # another service's alias must not share the calls of this one
        services = [name]
    found = [project.named(service, name) for service in services]
    whole = [each.service for each in found if each.some is None]
    is_one_service = len(found) == len(whole) == 1
    if not (whole and (is_one_service or below)):
        return Meaning(addresses=() if below else project.addresses(found))

    service = whole[0]
    full = short_names.full_name(project.zone, (*below, service, project.namespace))
    if below or project.zone.find(project.namespace, service) is not None:
        return Meaning(full)
    # The instances of a host without its daemon expire here, but its kernel still leads to them.
    last_address = filter(None, [project.service_address(service, without_daemon="elsewhere")])
    return Meaning(full, list(last_address) or project.addresses(found))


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
            is_unreported = host is own and _group_of(hosts, host, client) is None
            is_undecided = is_unreported and (is_of_project or _is_bare(labels))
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
