"""Conversion of instances for edges that predate feature level 8 or 11. No I/O.

Edges do not vote on the feature level, so an older edge may follow a newer cluster. It ignores fields that it does not
know. But below level 8 it cannot decode a new check type or serve a host name, and below level 11 it takes a mirror
namespace for a local one. Every instance is still sent, because an edge treats the deletion of an unknown instance as
corruption.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from discovery.core import feature_levels, sites
from discovery.model import Checks, Instance, InstanceRecord, host_name

FORMS: Final = (feature_levels.BASE, feature_levels.AGENTS, feature_levels.SITES)
"""The feature levels from which an edge gets instances in another form."""
_PLACEHOLDER_LABEL = "unsupported"
_PLACEHOLDER_ADDRESSES = ("192.0.2.1",)  # reserved by RFC 5737; a real one could match a local host


def form_for(edge_level: int) -> int:
    """Return the one of :data:`FORMS` that an edge gets."""
    return max((form for form in FORMS if form <= edge_level), default=feature_levels.BASE)


def hide_remote(record: InstanceRecord) -> InstanceRecord:
    """Return an instance for an edge below level 11. One of another site becomes a placeholder that it never serves."""
    spec = record.spec
    if not sites.is_mirror(spec.namespace):
        return record
    names = spec.namespace, spec.service, spec.id
    return replace(
        record, spec=Instance(*names, _PLACEHOLDER_ADDRESSES, hostname=_PLACEHOLDER_LABEL, status="draining")
    )


def downgrade(record: InstanceRecord) -> InstanceRecord:
    """Return an instance in a form that an edge below level 8 serves safely.

    Checks that it would misread are omitted. An instance with a host name is ``draining`` and has no ports, which keeps
    it out of DNS, Envoy, Prometheus and the healthy instances of the Consul API.
    """
    record = hide_remote(record)
    spec = record.spec
    if spec.checks is not None and spec.checks.is_extended:
        items = tuple(check for check in spec.checks.items if not check.is_extended)
        spec = replace(spec, checks=Checks(spec.checks.node, items) if items else None)
    if host_name(spec) is not None:
        # Without a label, the edge would try to derive one from an IP address.
        spec = replace(spec, status="draining", ports=(), hostname=spec.hostname or _PLACEHOLDER_LABEL)
    return record if spec is record.spec else replace(record, spec=spec)
