"""Completes the short names of services, such as ``web`` and ``web.shop``, for containers. No I/O.

A resolver's search list should do this. But musl never applies it to a name with ``ndots`` dots, and Docker sets
``ndots`` to 0 on user-defined networks. A higher value would let the cluster's names hide those of the network.

``shop`` is also a top-level domain. A name in such a namespace is therefore completed only after the upstreams have
denied it. A single label and a name in ``default`` are completed first, because no public host has such a name.
"""

from __future__ import annotations

from typing import Final

from discovery.dns.forward import policy
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.catalog import Zone

TYPES: Final = frozenset({codes.A, codes.AAAA, codes.SRV})
"""The types that are completed. A service named ``dev`` must not hide the NS or DS records of that domain."""
_DEFAULT: Final = (b"default",)


def precedes_upstreams(labels: Labels) -> bool:
    """Return whether the cluster is asked for a name before the upstreams are."""
    if len(labels) == 1:
        return labels != policy.LOCALHOST
    return labels[-1:] == _DEFAULT


def complete(zone: Zone, labels: Labels) -> Labels | None:
    """Return the full name that a short one would stand for, or ``None`` if there can be none."""
    if not labels or not zone.hosts.have_containers:
        return None
    if len(labels) == 1:
        labels += _DEFAULT
    if not zone.has_namespace(labels[-1]):
        return None
    full = (*labels, b"svc", *zone.origin.labels)
    return full if len(name.to_wire(full)) <= name.NAME_BYTES_MAX else None
