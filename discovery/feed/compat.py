"""Convert the feed for the DNS workers and edges of earlier releases. No I/O.

A worker of release 0.1.0 has copy format 0. Format 3 adds host names, policies, mirrors, more query criteria and the
settings. Format 4 adds the hosts of agents, and format 5 the service addresses.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from discovery import feature_levels
from discovery.feed import consul_keys, frames
from discovery.model import ChangeSet, Checks, Instance, InstanceRecord, host_name
from discovery.naming import sites
from discovery.reserved_keys import consul_names

_FORMAT_WITH_MIRRORS: Final = 3  # from this one on, a worker ignores what it does not know
_FORMAT_0_CRITERIA: Final = frozenset({"service", "tag", "meta"})
RECORDS_LEVEL: Final = feature_levels.SITES
"""The last feature level that added to the records that DNS needs. An edge below it drops or misreads some of them."""
_PLACEHOLDER_LABEL: Final = "unsupported"
_PLACEHOLDER_ADDRESSES: Final = ("192.0.2.1",)  # reserved by RFC 5737; a real one could match a local host


def changes_frame(change_set: ChangeSet, format: int) -> bytes | None:
    """Encode a revision like :func:`frames.changes_frame`, for a worker of any copy format."""
    if format >= _FORMAT_WITH_MIRRORS:
        return frames.changes_frame(change_set)
    changes = tuple([_change_to_format(change, format) for change in frames.dns_changes(change_set.changes)])
    return frames.encode(frames.Changes(change_set.revision, change_set.serial, changes)) if changes else None


def servable(records: Iterable[InstanceRecord], format: int) -> Iterable[InstanceRecord]:
    """Return the instances that a worker of a copy format can serve. They are converted lazily."""
    if format >= _FORMAT_WITH_MIRRORS:
        return records
    return filter(None, (_to_format(record, format) for record in records))


def _to_format_0(record: InstanceRecord) -> InstanceRecord | None:
    """Return an instance in a form that a worker of format 0 can serve, or ``None`` if there is none."""
    spec = record.spec
    if host_name(spec) is not None:
        return None
    if spec.checks is not None:  # it cannot decode all check types, and has no use for checks
        return replace(record, spec=replace(spec, checks=None))
    is_query = (spec.namespace, spec.service) == consul_keys.DNS_LOCATIONS[consul_names.QUERIES]
    if is_query and any(kind not in _FORMAT_0_CRITERIA for kind, _ in spec.meta):
        return replace(record, spec=replace(spec, meta=(spec.meta[0], ("refused", ""))))
    return record


def _to_format(record: InstanceRecord, format: int) -> InstanceRecord | None:
    """Return an instance in a form that a worker of an older format can serve, or ``None`` if there is none."""
    spec = record.spec
    if sites.is_mirror(spec.namespace):  # it would get names, PTR records and zone transfers
        return None
    if (spec.namespace, spec.service) == consul_keys.DNS_LOCATIONS[consul_names.QUERIES]:
        known = tuple(pair for pair in spec.meta if pair[0] not in consul_keys.FAILOVER_PAIRS)
        record = replace(record, spec=replace(spec, meta=known))
    return record if format else _to_format_0(record)


def _change_to_format(change: frames.DnsChange, format: int) -> frames.DnsChange:
    if not isinstance(change, frames.PutInstance):
        return change
    spec = change.record.spec
    record = _to_format(change.record, format)
    return frames.DropInstance(spec.namespace, spec.service, spec.id) if record is None else frames.PutInstance(record)


def downgrade(record: InstanceRecord) -> InstanceRecord:
    """Return an instance in a form that an edge of release 0.1.0 serves safely.

    Edges do not vote on the feature level, so such an edge may follow a newer cluster. It ignores fields that it does
    not know. But it cannot decode a new check type or serve a host name, and it takes a mirror namespace for a local
    one. Every instance is still sent, because an edge treats the deletion of an unknown instance as corruption.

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
