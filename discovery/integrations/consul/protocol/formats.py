"""Consul's JSON forms of nodes, services and checks. No I/O."""

from collections.abc import Sequence
from typing import Any

from discovery.base.model import Instance, Port, is_host_name
from discovery.base.reserved_keys.catalog_names import node_id
from discovery.base.reserved_keys.catalog_records import LIVENESS, CheckRecord, NodeRecord
from discovery.base.traffic.default_port import consul_port
from discovery.cluster.catalog import check_definition
from discovery.cluster.catalog.reader import CatalogReader, ServiceEntry


def _family_tags(address: str) -> tuple[str, ...]:
    """Return the names of the tagged addresses that a Consul agent derives from an address."""
    if not address or is_host_name(address):
        return ()
    return ("lan_ipv6", "wan_ipv6") if ":" in address else ("lan_ipv4", "wan_ipv4")


def node_json(node: NodeRecord, datacenter: str) -> dict[str, Any]:
    """Format a node as Consul does."""
    tags = ("lan", "wan", *(_family_tags(node.address) if node.role else ()))
    tagged = node.tagged_addresses or ({} if node.external else dict.fromkeys(tags, node.address))
    return {
        "ID": node.id or (node_id(node.name) if node.role else ""),
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": tagged,
        "Meta": node.meta,
        **({"Locality": node.locality} if node.locality else {}),
        "CreateIndex": node.create,
        "ModifyIndex": node.modify,
    }


def service_json(entry: ServiceEntry) -> dict[str, Any]:
    """Format a service for ``agent``, ``health`` and ``catalog/node``."""
    fields: dict[str, Any] = {
        "ID": entry.id,
        "Service": entry.name,
        "Tags": entry.tags,
        "Address": entry.address,
        "Meta": entry.meta,
        "Port": entry.port,
        "Weights": entry.weights,
        "EnableTagOverride": bool(entry.record and entry.record.enable_tag_override),
        "Proxy": {"MeshGateway": {}, "Expose": {}},
        "Connect": {},
        "CreateIndex": entry.instance.create_revision,
        "ModifyIndex": max(entry.instance.mod_revision, entry.record_revision),
    }
    record, mirror = entry.record, entry.instance.spec.mirror
    if record is None and len(entry.instance.spec.ports) > 1:
        fields["Ports"] = _ports_json(entry.instance.spec)
    if record is None and mirror is None:
        return fields
    tagged = record.tagged_addresses if record else {}
    if entry.node.role and (record is None or record.origin):
        tagged = {tag: {"Address": entry.address, "Port": entry.port} for tag in _family_tags(entry.address)} | tagged
    extra = record.extra if record else {"Mirror": mirror and mirror.sync}
    return extra | fields | ({"TaggedAddresses": tagged} if tagged else {})


def _ports_json(spec: Instance) -> list[dict[str, Any]]:
    """Format the ports, the default one first. Consul needs unique names, so an unnamed port is named by its number."""
    default, by_name = consul_port(spec), dict[str, Port]()
    for port in sorted(spec.ports, key=lambda port: (port is not default, port.protocol != "tcp")):
        by_name.setdefault(port.name or str(port.port), port)
    return [{"Name": name, "Port": port.port, "Default": port is default} for name, port in by_name.items()]


def catalog_json(reader: CatalogReader, entry: ServiceEntry) -> dict[str, Any]:
    """Format a service together with its node for ``catalog/service``."""
    node, service = node_json(entry.node, reader.datacenter), service_json(entry)
    head = {name: node[name] for name in ("ID", "Node", "Address", "Datacenter", "TaggedAddresses")}
    return {
        **head,
        "NodeMeta": node["Meta"],
        "ServiceKind": "",
        "ServiceID": service["ID"],
        "ServiceName": service["Service"],
        "ServiceTags": service["Tags"],
        "ServiceAddress": service["Address"],
        "ServiceTaggedAddresses": service.get("TaggedAddresses", {}),
        "ServiceWeights": service["Weights"],
        "ServiceMeta": service["Meta"],
        "ServicePort": service["Port"],
        "ServiceEnableTagOverride": service["EnableTagOverride"],
        "ServiceProxy": service["Proxy"],
        "ServiceConnect": service["Connect"],
        **{f"Service{name}": service[name] for name in ("Locality", "Ports") if name in service},
        "CreateIndex": service["CreateIndex"],
        "ModifyIndex": service["ModifyIndex"],
    }


def check_json(check: CheckRecord, tags: Sequence[str] = ()) -> dict[str, Any]:
    """Format a check as Consul does. ``tags`` are those of its service."""
    return {
        "Node": check.node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check_definition.shown_output(check),
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": list(tags),
        "Type": "" if check.kind == LIVENESS else check.kind,
        **check_definition.timing(check),
        "Definition": check_definition.shown(check),
        "CreateIndex": check.create,
        "ModifyIndex": check.modify,
    }
