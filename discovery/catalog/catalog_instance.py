"""Derive the addresses, host and locality of an instance from its Consul records. No I/O."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from discovery import model, validation
from discovery.keys.agents import Caller
from discovery.keys.records import NodeRecord, ServiceRecord
from discovery.traffic import placement

_FAMILY_TAGS: Final = ("lan_ipv4", "lan_ipv6")


def addresses(address: str, record: ServiceRecord, node: NodeRecord | None = None) -> tuple[str, ...]:
    """Return ``address``, followed by the tagged address of the other IP family if the service or ``node`` has one."""
    if model.is_host_name(address):
        return (address,)
    tagged = [_tagged_address(record, tag) for tag in _FAMILY_TAGS]
    tagged += [node.tagged_addresses.get(tag, "") for tag in _FAMILY_TAGS] if node else []
    for other in map(validation.canonical_address, filter(None, tagged)):
        if (":" in other) != (":" in address) and not validation.address_rule(other):
            return address, other
    return (address,)


def _tagged_address(record: ServiceRecord, tag: str) -> str:
    match record.tagged_addresses.get(tag):
        case {"Address": str(address)}:
            return address
    return ""


def node_address(node: NodeRecord) -> str:
    """Return a node's address in canonical form, or an empty string if it is neither an IP address nor a host name."""
    address = validation.canonical_host(node.address.removeprefix("::ffff:") if "." in node.address else node.address)
    return "" if not address or validation.host_rule(address) else address


def inherited_addresses(record: ServiceRecord, node: NodeRecord | None) -> tuple[str, ...]:
    """Return the addresses that a service inherits; none if its node has no valid address."""
    address = node_address(node) if node else ""
    return addresses(address, record, node) if address else ()


def at_caller(spec: model.Instance, caller: Caller, agent: NodeRecord | None) -> model.Instance:
    """Place an instance of the cluster node, which covers many hosts, like a registration through ``/api/v1``."""
    locality = placement.from_consul(agent.locality) if agent else ""
    host = caller.agent if caller.is_local else ""
    return replace(spec, host=host, locality=locality, inherits_host=True, inherits_locality=True)


def located(spec: model.Instance, record: ServiceRecord, node: NodeRecord | None) -> model.Instance:
    """Return the instance with the ``Locality`` of its service, or else that of its node.

    Without either, an instance from an earlier feature level stays as it is.
    """
    if spec.node and spec.inherits_host:
        spec = replace(spec, host="", inherits_host=False)
    given = record.extra.get("Locality")
    if isinstance(given, dict) and (own := placement.from_consul(given)):
        return replace(spec, locality=own, inherits_locality=False)
    if node is None or not spec.node or spec.host or not placement.is_inherited(spec):
        return spec
    locality = placement.from_consul(node.locality)
    return spec if locality == spec.locality else replace(spec, locality=locality, inherits_locality=bool(locality))
