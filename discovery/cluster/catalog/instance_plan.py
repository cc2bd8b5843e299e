"""Derive the instances of Consul services from their registrations, nodes and checks. No I/O."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.command import Register, Sender, SetStatus
from discovery.base.model import Instance, InstanceRecord, is_host_name
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import Caller
from discovery.base.reserved_keys.catalog_records import (
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    applicable,
    has_failed,
    instance_of,
    state_of,
)
from discovery.base.traffic import health, holds, placement
from discovery.base.validation import address_rules
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog

NODE_SERVICES_PER_PLAN: Final = 256  # planning does not pause; removing this many takes about 0.1 s
_READY: Final = state_of(())
_FAMILY_TAGS: Final = ("lan_ipv4", "lan_ipv6")


class _Service(NamedTuple):
    """A service with its stored instance. ``is_braked``: the eviction brake keeps it although its agent has failed."""

    record: ServiceRecord
    location: tuple[str, str]
    stored: InstanceRecord | None
    is_braked: bool

    def ends_brake(self, node_checks: Sequence[CheckRecord]) -> bool:
        """Return whether it is braked but no longer depends on a failed agent. The timeout must then not fail it."""
        return self.is_braked and not (self.record.local and has_failed(node_checks))


class InstancePlan:
    """The instances that a plan affects.

    Args:
        has_space: False if the store is full, so that instances must not grow.

    Attributes:
        affected: (label, instance) whose status :meth:`finish` derives from checks; ("", node) for a node's services.
        specs: the instances that the plan registers, by label and instance, without their health.
        senders: the clients that register them.
        drains: whether an operator drains an instance, for those whose drain starts or ends with the plan.
        resume_after: by node, the service ID key at which the previous plan stopped. It only affects the order.
    """

    def __init__(self, planned: PlannedCatalog, *, has_space: bool) -> None:
        self.affected: set[tuple[str, str]] = set()
        self.specs: dict[tuple[str, str], Instance] = {}
        self.senders: dict[tuple[str, str], Sender] = {}
        self.drains: dict[tuple[str, str], bool] = {}
        self.resume_after: dict[str, str] = {}
        self._planned = planned
        self._plan = planned.plan
        self._has_space = has_space

    def has_capacity(self) -> bool:
        """Return whether the plan can take another service of a node."""
        return not self._plan.full and self._plan.instance_changes < NODE_SERVICES_PER_PLAN

    def finish(self) -> None:
        """Plan the status and weight of the affected instances. Those of a node are added while the plan has space."""
        affected = sorted(self.affected)
        for label, instance in affected:
            if label:
                self._reconcile(label, instance)
        for label, node in affected:
            if not label and node != catalog_names.CLUSTER_NODE:
                self._reconcile_node(node)

    def _service(self, record: ServiceRecord) -> _Service:
        location = (record.label, instance_of(record))
        stored = self._plan.instance(*location)
        if stored is not None and stored.spec.declared:  # a plan decides its own state, and the store adds the holds
            stored = replace(stored, spec=holds.own(stored.spec))
        is_local = stored is not None and stored.spec.local
        is_braked = is_local and self._plan.key(catalog_names.brake_key(*location)) is not None
        return _Service(record, location, stored, is_braked)

    def _state(self, service: _Service, node_checks: Sequence[CheckRecord]) -> health.State:
        record, location, stored, is_braked = service
        draining = self.drains.get(location, stored is not None and stored.spec.status == "draining")
        of_node = applicable(node_checks, record, braked=is_braked) if node_checks else ()
        checks = [*map(self._planned.current, self._planned.checks_of(*location)), *of_node]
        return state_of(checks, draining=draining) if checks or draining else _READY

    def _reconcile_node(self, node: str) -> None:
        node_checks, stored = self._node_checks(node), self._planned.node(node)
        # instances that stay as they are must not fill the plan with guards
        scratch = InstancePlan(PlannedCatalog(BatchPlan(self._plan.store)), has_space=self._has_space)
        for record in self._planned.services_of(node, self.resume_after.get(node, "")):
            if not self.has_capacity() and not self._plan.empty:
                return
            service = scratch._service(record)
            if scratch._instance_change(service, node_checks, stored) or service.ends_brake(node_checks):
                self._reconcile(*service.location)
                self.resume_after[node] = catalog_names.service_id_key(node, record.id)

    def _reconcile(self, label: str, instance: str) -> None:
        record = self._planned.service_at(label, instance)
        if record is None:
            return
        node = None if record.node == catalog_names.CLUSTER_NODE else self._planned.node(record.node)
        service, node_checks = self._service(record), self._node_checks(record.node)
        if service.ends_brake(node_checks):
            self._plan.delete(catalog_names.brake_key(label, instance))
            service = service._replace(is_braked=False)
        if change := self._instance_change(service, node_checks, node):
            self._plan.change(change)

    def _node_checks(self, node: str) -> list[CheckRecord]:
        """Return the checks that apply to all services of a node. The cluster node has none: it covers many hosts."""
        if node == catalog_names.CLUSTER_NODE:
            return []
        return list(map(self._planned.current, self._planned.checks_of("", node)))

    def _instance_change(
        self, service: _Service, node_checks: Sequence[CheckRecord], node: NodeRecord | None
    ) -> Register | SetStatus | None:
        """Return the command that makes an instance match its registration and checks."""
        record, location, stored, _ = service
        spec = self.specs.get(location, stored.spec if stored else None)
        if spec is None:
            return None
        status, warning = self._state(service, node_checks)
        spec = replace(spec, status=status, warning=warning, weight=record.warning if warning else record.passing)
        if spec.inherits_address:
            spec = replace(spec, addresses=inherited_addresses(record, node) or spec.addresses)
        # An instance that was stored without its node gets it only if DNS can select it by that, and there is space.
        if spec.node or location in self.specs or (node and (node.meta or node.locality) and self._has_space):
            name = "" if record.node == catalog_names.CLUSTER_NODE else record.node
            spec = replace(spec, node=name, local=record.local)
        if self._has_space or location in self.specs:
            spec = located(spec, record, node)
            spec = spec if stored is None else placement.keep(spec, stored.spec, same_client=True)
        sender = self.senders.get(location)
        is_changed = stored is None or replace(stored.spec, status=status) != spec
        settles_holder = sender is not None and stored is not None and _is_disputed(stored, sender)
        if stored is None or is_changed or settles_holder or (stored.lease and location in self.specs):
            return Register(spec, True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0, sender=sender)
        return None if stored.spec.status == status else SetStatus(catalog_names.NAMESPACE, *location, status)


def _is_disputed(record: InstanceRecord, sender: Sender) -> bool:
    """Return whether the store may refuse a client's reports until it sees its registration, even an unchanged one."""
    registrant = record.registrant
    if registrant is None:
        return False
    return bool(registrant.doubt) or (registrant.has_rivals and registrant.source != sender.source)


# Addresses, host and locality


def addresses(address: str, record: ServiceRecord, node: NodeRecord | None = None) -> tuple[str, ...]:
    """Return ``address``, followed by the tagged address of the other IP family if the service or ``node`` has one."""
    if not (record.tagged_addresses or (node and node.tagged_addresses)) or is_host_name(address):
        return (address,)
    tagged = [_tagged_address(record, tag) for tag in _FAMILY_TAGS]
    tagged += [node.tagged_addresses.get(tag, "") for tag in _FAMILY_TAGS] if node else []
    for other in map(address_rules.canonical_address, filter(None, tagged)):
        if (":" in other) != (":" in address) and not address_rules.address_rule(other):
            return address, other
    return (address,)


def _tagged_address(record: ServiceRecord, tag: str) -> str:
    match record.tagged_addresses.get(tag):
        case {"Address": str(address)}:
            return address
    return ""


def node_address(node: NodeRecord) -> str:
    """Return a node's address in canonical form, or an empty string if it is neither an IP address nor a host name."""
    unmapped = node.address.removeprefix("::ffff:") if "." in node.address else node.address
    address = address_rules.canonical_host(unmapped)
    return "" if not address or address_rules.host_rule(address) else address


def inherited_addresses(record: ServiceRecord, node: NodeRecord | None) -> tuple[str, ...]:
    """Return the addresses that a service inherits; none if its node has no valid address."""
    address = node_address(node) if node else ""
    return addresses(address, record, node) if address else ()


def at_caller(spec: Instance, caller: Caller, agent: NodeRecord | None) -> Instance:
    """Place an instance of the cluster node, which covers many hosts, like a registration through ``/api/v1``."""
    locality = placement.from_consul(agent.locality) if agent else ""
    host = caller.agent if caller.is_local else ""
    return replace(spec, host=host, locality=locality, inherits_host=True, inherits_locality=True)


def located(spec: Instance, record: ServiceRecord, node: NodeRecord | None) -> Instance:
    """Return the instance with the ``Locality`` of its service, or else that of its node.

    Without either, an instance that was stored without a locality stays as it is.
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
