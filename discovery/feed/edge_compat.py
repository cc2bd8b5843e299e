"""Conversion of instances for edges of release 0.1.0. No I/O.

Edges do not vote on the feature level, so such an edge may follow a newer cluster. It ignores fields that it does not
know. But it cannot decode a new check type or serve a host name, and it takes a mirror namespace for a local one.
Every instance is still sent, because an edge treats the deletion of an unknown instance as corruption.
"""

from __future__ import annotations

from msgspec.structs import replace

from discovery.model import Checks, Instance, InstanceRecord, host_name
from discovery.naming import sites

_PLACEHOLDER_LABEL = "unsupported"
_PLACEHOLDER_ADDRESSES = ("192.0.2.1",)  # reserved by RFC 5737; a real one could match a local host


def downgrade(record: InstanceRecord) -> InstanceRecord:
    """Return an instance in a form that an edge of release 0.1.0 serves safely.

    Checks that it would misread are omitted. An instance with a host name or of another site is ``draining`` and has no
    ports, which keeps it out of DNS, Envoy, Prometheus and the healthy instances of the Consul API.
    """
    spec = record.spec
    if sites.is_mirror(spec.namespace):
        names = spec.namespace, spec.service, spec.id
        spec = Instance(*names, _PLACEHOLDER_ADDRESSES, hostname=_PLACEHOLDER_LABEL, status="draining")
    if spec.checks is not None and spec.checks.is_extended:
        items = tuple(check for check in spec.checks.items if not check.is_extended)
        spec = replace(spec, checks=Checks(spec.checks.node, items) if items else None)
    if host_name(spec) is not None:
        # Without a label, the edge would try to derive one from an IP address.
        spec = replace(spec, status="draining", ports=(), hostname=spec.hostname or _PLACEHOLDER_LABEL)
    return record if spec is record.spec else replace(record, spec=spec)
