"""Completes the short names of services, such as ``web`` and ``web.shop``, for containers. No I/O.

A resolver's search list should do this. But musl never applies it to a name with ``ndots`` dots, and Docker sets
``ndots`` to 0 on user-defined networks. A higher value would let the cluster's names hide those of the network.

``shop`` is also a top-level domain, and a caller would send its password to whoever owns ``db.shop``. So the name of a
service never goes to an upstream, even while it has no instances. Below it, only existing names are the cluster's.

An engine forwards the name of a project's own container while that is down, and no service may then answer. Containers
therefore search ``dns.discovery`` in place of ``default.svc.ZONE``, which would make a short name look like a full one.
"""

from typing import Final

from discovery.base.naming import environments
from discovery.base.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.base.traffic import reach
from discovery.base.traffic.hosts import FROM_HOST, Hosts
from discovery.dns.forward import policy
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.zone import Zone

DELEGATION_TYPES: Final = frozenset({codes.NS, codes.SOA, 43, 48})  # 43 is DS, and 48 DNSKEY (RFC 4034)
"""These are not completed. A service named ``app`` must not hide that domain from a resolver in a container."""
_DEFAULT: Final = (b"default",)
_SEARCH_DOMAIN: Final = name.from_text(SHORT_NAMES_DOMAIN)


def has_search_domain(labels: Labels) -> bool:
    """Return whether a container's resolver has added its search domain to a name."""
    return len(labels) > len(_SEARCH_DOMAIN) and labels[-len(_SEARCH_DOMAIN) :] == _SEARCH_DOMAIN


def as_typed(labels: Labels) -> Labels:
    """Return a name without the search domain."""
    return labels[: -len(_SEARCH_DOMAIN)] if has_search_domain(labels) else labels


def is_never_public(labels: Labels) -> bool:
    """Return whether a name lacks a namespace or is in ``default``, so that no public host has it."""
    if len(labels) == 1:
        return labels != policy.LOCALHOST
    return labels[-1:] == _DEFAULT or has_search_domain(labels)


def complete(zone: Zone, labels: Labels) -> Labels | None:
    """Return the full name that a short one would stand for, or ``None`` if there can be none."""
    if not labels or not (zone.hosts.have_containers or has_search_domain(labels)):
        return None
    if not is_never_public(labels):
        is_at_service = len(labels) > 1 and has_service(zone, labels[-1], labels[-2])
        return full_name(zone, labels) if is_at_service else None
    if len(labels) == 1 or has_search_domain(labels):
        labels = as_typed(labels) + _DEFAULT
    return full_name(zone, labels)


def is_reserved(zone: Zone, labels: Labels, full: Labels) -> bool:
    """Return whether a short name is the cluster's although its full name does not exist."""
    relative = full[: -zone.origin.label_count - 1]
    if len(relative) < 2:
        return False
    if len(relative) > 2 and not is_never_public(labels):
        return False  # such as a site below web.app
    return has_service(zone, relative[-1], relative[-2])


def has_service(zone: Zone, namespace: bytes, service: bytes) -> bool:
    """Return whether the cluster has or remembers a service, in any environment."""
    if zone.knows(namespace, service):
        return True
    for environment in filter(None, zone.hosts.private_environments):
        own_namespace = environments.namespace_in(environment, namespace.decode("latin-1"))
        if zone.knows(own_namespace.encode("latin-1"), service):
            return True
    return False


def full_name(zone: Zone, labels: Labels) -> Labels | None:
    """Return the name in the zone for one that ends with a namespace, or ``None`` if it would be too long."""
    full = (*labels, b"svc", *zone.origin.labels)
    return full if len(name.to_wire(full)) <= name.NAME_BYTES_MAX else None


def denial(hosts: Hosts, labels: Labels, client: str) -> int | None:
    """Return the RCODE for a client that may mean its project's own container by a name, or else ``None``."""
    typed = b".".join(as_typed(labels)).decode("latin-1")
    host = hosts.of_caller(client)
    if host is not None and host is not hosts.own:
        # Only the caller's own daemon sees its network.
        return codes.SERVFAIL if typed in host.network.project_names else None
    if hosts.own is None or typed not in hosts.own.project_callers:
        return None
    callers = tuple(hosts.own.project_callers[typed])
    client = client.removeprefix("::ffff:")
    is_from_host = host is not None and not reach.is_within(client, host.network.bridges)
    is_in_project = reach.is_within(client, callers) or (is_from_host and FROM_HOST in callers)
    return codes.NXDOMAIN if is_in_project else None
