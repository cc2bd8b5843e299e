"""Completes the short names of services, such as ``web`` and ``web.shop``, for containers. No I/O.

A resolver's search list should do this. But musl never applies it to a name with ``ndots`` dots, and Docker sets
``ndots`` to 0 on user-defined networks. A higher value would let the cluster's names hide those of the network.

``shop`` is also a top-level domain. A name in such a namespace is therefore completed only after the upstreams have
denied it. A single label and a name in ``default`` are completed first, because no public host has such a name.

An engine forwards the name of a project's own container while that is down, and no service may then answer. Containers
therefore search ``dns.discovery`` in place of ``default.svc.ZONE``, which would make a short name look like a full one.
"""

from __future__ import annotations

from typing import Final

from discovery.dns.forward import policy
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.zone import Zone
from discovery.naming.private_names import SHORT_NAMES_DOMAIN
from discovery.traffic import reach
from discovery.traffic.hosts import FROM_HOST, Hosts

TYPES: Final = frozenset({codes.A, codes.AAAA, codes.SRV})
"""The types that are completed. A service named ``dev`` must not hide the NS or DS records of that domain."""
_DEFAULT: Final = (b"default",)
_SEARCH_DOMAIN: Final = name.from_text(SHORT_NAMES_DOMAIN)


def has_search_domain(labels: Labels) -> bool:
    """Return whether a container's resolver has added its search domain to a name."""
    return len(labels) > len(_SEARCH_DOMAIN) and labels[-len(_SEARCH_DOMAIN) :] == _SEARCH_DOMAIN


def as_typed(labels: Labels) -> Labels:
    """Return a name without the search domain."""
    return labels[: -len(_SEARCH_DOMAIN)] if has_search_domain(labels) else labels


def precedes_upstreams(labels: Labels) -> bool:
    """Return whether the cluster is asked for a name before the upstreams are."""
    if len(labels) == 1:
        return labels != policy.LOCALHOST
    return labels[-1:] == _DEFAULT or has_search_domain(labels)


def complete(zone: Zone, labels: Labels) -> Labels | None:
    """Return the full name that a short one would stand for, or ``None`` if there can be none."""
    if not labels or not (zone.hosts.have_containers or has_search_domain(labels)):
        return None
    if len(labels) == 1 or has_search_domain(labels):
        labels = as_typed(labels) + _DEFAULT
    return full_name(zone, labels) if _is_namespace(zone, labels[-1]) else None


def _is_namespace(zone: Zone, label: bytes) -> bool:
    if zone.has_namespace(label) or zone.service_addresses.has_namespace(label) or zone.former_names.has(label):
        return True
    return any(label in zone.hosts.container_names(name).namespaces for name in zone.hosts.private_environments)


def full_name(zone: Zone, labels: Labels) -> Labels | None:
    """Return the name in the zone for one that ends with a namespace, or ``None`` if it would be too long."""
    full = (*labels, b"svc", *zone.origin.labels)
    return full if len(name.to_wire(full)) <= name.NAME_BYTES_MAX else None


def needs_final_denial(zone: Zone, full: Labels, client: str) -> bool:
    """Return whether a full name that does not exist must be denied at once and with authority.

    The client's second name server may not know yet that the instances are gone, and another container may have their
    address. Its answer would win while a slow upstream is asked, and Docker 20.10 asks it after any other denial.
    """
    relative = full[: -zone.origin.label_count - 1]
    if len(relative) < 2 or zone.hosts.own is None or zone.hosts.of_caller(client) is not zone.hosts.own:
        return False
    service, namespace = relative[-2:]
    return zone.former_names.has(namespace, service) or zone.find(namespace, service) is not None


def denial(hosts: Hosts, labels: Labels, client: str) -> int | None:
    """Return the RCODE for a client that may mean its project's own container by a name, or else ``None``."""
    typed = b".".join(as_typed(labels)).decode("latin-1")
    host = hosts.of_caller(client)
    if host is not None and host is not hosts.own:
        # Only the caller's own daemon sees its network. After SERVFAIL, musl waits for the response of that one.
        return codes.SERVFAIL if typed in host.network.project_names else None
    if hosts.own is None or typed not in hosts.own.project_callers:
        return None
    callers = tuple(hosts.own.project_callers[typed])
    client = client.removeprefix("::ffff:")
    is_from_host = host is not None and not reach.is_within(client, host.network.bridges)
    is_in_project = reach.is_within(client, callers) or (is_from_host and FROM_HOST in callers)
    return codes.NXDOMAIN if is_in_project else None
