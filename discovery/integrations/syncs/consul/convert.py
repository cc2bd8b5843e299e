"""Select Consul's instances, and convert them to records of the registry. No I/O."""

import functools

from discovery.base import limits, model
from discovery.base.reserved_keys import catalog_names
from discovery.base.traffic import default_port, health, placement
from discovery.base.validation import address_rules
from discovery.integrations.syncs.consul.objects import HealthEntry, Service
from discovery.integrations.syncs.engine.adapter import Record
from discovery.integrations.syncs.engine.model import Body

label = functools.lru_cache(maxsize=65536)(catalog_names.label)


class CopiedServices:
    """The services that a sync copies, in either direction.

    Args:
        names: the only services to copy; all if it is empty.
        tags: the tags that an instance must have. As in Consul, case is ignored.
    """

    def __init__(self, names: tuple[str, ...] = (), excluded: tuple[str, ...] = (), tags: tuple[str, ...] = ()) -> None:
        self.names = names
        self.excluded = excluded
        self._labels = set(map(label, names))
        self._excluded_labels = {catalog_names.SERVER_SERVICE, *map(label, excluded)}
        self.tags = {tag.lower() for tag in tags}

    def includes_name(self, name: str) -> bool:
        """Return whether instances of a service may be selected."""
        return label(name) not in self._excluded_labels and (not self._labels or label(name) in self._labels)

    def includes(self, service: Service) -> bool:
        """Return whether an instance is selected."""
        has_tags = not self.tags or self.tags <= {tag.lower() for tag in service.tags or ()}
        return has_tags and service.is_ordinary and self.includes_name(service.service)

    def mirrors(self, entry: HealthEntry) -> bool:
        """Return whether an instance of Consul belongs in the registry. Copies that any sync has written do not."""
        return not entry.node.sync and not entry.node.peer_name and self.includes(entry.service)


def record(entry: HealthEntry) -> Record:
    """Convert an instance. The engine validates the result."""
    node, service = entry.node, entry.service
    status, warning = health.state([entry.status])
    host, weights = node.node.lower(), service.weights
    ports = default_port.from_consul(service.default_port, ((item.name, item.port) for item in service.ports or ()))
    body: Body = {
        "addresses": _addresses(entry),
        "ports": [{"name": port.name, "port": port.port} if port.name else {"port": port.port} for port in ports],
        "tags": list(service.tags or ()),
        "meta": service.meta or {},
        "weight": 1 if weights is None else weights.warning if warning else weights.passing,
        "status": status,
        "warning": warning,
        "host": "" if address_rules.host(host) else host,
        "locality": placement.from_consul(service.locality or node.locality or {}),
        "mirror": {
            "node": node.node,
            "node_address": node.address,
            "node_meta": dict(sorted((node.meta or {}).items())[: limits.META_PAIRS_MAX]),
            "id": service.id,
            "name": service.service,
            "checks": _checks(entry),
        },
    }
    key = catalog_names.NAMESPACE, label(service.service)
    return Record(entry.path, key, catalog_names.mirror_id(node.node, service.id), body)


def _addresses(entry: HealthEntry) -> list[str]:
    """Return the address of an instance, and its tagged address of the other IP family if it has one."""
    node, service = entry.node, entry.service
    address = service.address or node.address
    address = address_rules.canonical_host(address.removeprefix("::ffff:") if "." in address else address)
    if model.is_host_name(address):
        return [address]
    tag = "lan_ipv4" if ":" in address else "lan_ipv6"
    if tagged := (service.tagged_addresses or {}).get(tag):
        other = tagged.address
    else:
        other = "" if service.address else (node.tagged_addresses or {}).get(tag, "")
    is_usable = other and (":" in other) != (":" in address)
    other = address_rules.canonical_address(other) if is_usable else ""
    return [address, other] if other and not address_rules.address_rule(other) else [address]


def _checks(entry: HealthEntry) -> list[Body]:
    """Return the results of an instance's checks. If there are too many, failing ones come first."""
    checks = sorted(entry.checks or (), key=lambda check: (bool(check.service_id), check.check_id))
    if len(checks) > limits.MIRROR_CHECKS_MAX:
        checks.sort(key=lambda check: (check.status != "critical", check.status == "passing"))
    size = limits.INSTANCE_NODE_CHARS_MAX
    return [
        {"id": c.check_id[:size], "name": c.name[:size], "status": c.known_status, "of_node": not c.service_id}
        for c in checks[: limits.MIRROR_CHECKS_MAX]
    ]
