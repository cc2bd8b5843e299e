"""Turn Consul agent and catalog writes into a plan, checking permissions on the way. No I/O.

A Consul service is an instance plus keys for the fields that instances lack. Unchanged data is not written again, so a
client that registers every few seconds changes no index. :mod:`.writer` commits the plan.

A *label* is a service's name in the registry; an empty label refers to a node. Each read through :class:`.plan.Plan`
adds a *guard*, which makes the commit fail if that data has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import count
from typing import Final

from msgspec.structs import replace

from discovery import feature_levels, limits, model
from discovery.access import acl
from discovery.access.acl import Access, AccessTarget, permission_error
from discovery.command import Deregister, DeregisterReason, Register
from discovery.consul import check_definition, check_rules, instance_plan, takeover
from discovery.consul.check_definition import require_own_targets, targets_are_limited
from discovery.consul.fields import reject
from discovery.consul.instance_plan import NODE_SERVICES_PER_PLAN, InstancePlan
from discovery.consul.ownership import IdKind, OwnerIndex, endpoint, is_default_id
from discovery.consul.parsing import ServiceRegistration
from discovery.consul.plan import Plan, PlannedCatalog, lease_key, needs_lease
from discovery.lease.ids import new_lease_id
from discovery.model import Instance, Port
from discovery.registry import tracker_meta
from discovery.reserved_keys import agents, consul_names, core_keys
from discovery.reserved_keys.consul_records import (
    ACTIVE_KINDS,
    LIVENESS,
    MAINTENANCE,
    UNPROVEN,
    CheckRecord,
    NodeRecord,
    Owner,
    ServiceRecord,
    Status,
    check_at,
    encode,
    instance_of,
    is_maintained_by,
    key_of,
    liveness_check,
    operator_check,
    service_pointer,
)
from discovery.store import Store
from discovery.traffic import health
from discovery.traffic.default_port import from_consul, pin_first
from discovery.traffic.health import Hold

AGENT_GONE: Final = "its agent was removed or replaced"
DEREGISTRATION_TTL_MS: Final = limits.DRAIN_RETENTION_MS
FORMER_OWNER_TTL_MS: Final = 600_000  # covers repeated deregistrations and the heartbeats that are still to come
_TARGET_FIELDS: Final = ("http", "tcp", "grpc", "aliasnode", "aliasservice")


class CatalogPlan:
    """The planned changes of one request. A method that lacks a permission raises Unauthorized or Forbidden.

    Args:
        access: the client's permissions.
        level: the cluster's feature level.
        store_outputs: False discards check outputs and maintenance reasons, so that a status fits into a full store.

    Attributes:
        renewals: leases to renew once the plan is committed.
        instances: the affected instances. Call its ``finish`` after the last change.
        remainder: the rest of a deregistration that is too large for one command.
        changes_definitions: whether a node, service or check is added or redefined, rather than only its health.
    """

    def __init__(
        self, store: Store, access: Access = acl.FULL, *, level: int = feature_levels.LEVEL, store_outputs: bool = True
    ) -> None:
        self.plan = Plan(store)
        self.level = level
        self.renewals: set[int] = set()
        self.remainder: Callable[[CatalogPlan], None] | None = None
        self.changes_definitions = False
        self._access = access
        self._store_outputs = store_outputs
        self._planned = PlannedCatalog(self.plan)
        self.instances = InstancePlan(self._planned, level, has_space=store_outputs)

    # Permissions

    def _authorize(self, label: str, subject: str = "") -> None:
        """Require permission for a service, or for nodes if ``label`` is empty. The error names only ``subject``."""
        target = AccessTarget(consul_names.NAMESPACE, label or None)
        if not self._access.allows("register", target):
            raise permission_error(self._access, "register", subject or target)

    def authorize_service(self, record: ServiceRecord) -> None:
        """Require permission for a service that the request named by its ID."""
        self._authorize(record.label, f'service ID "{record.id}"')

    def authorize_nodes(self) -> None:
        """Require permission for nodes."""
        self._authorize("")

    def _authorize_check(self, check: CheckRecord) -> None:
        """Require permission for a check that the request named by its ID."""
        self._authorize(check.label, f'check ID "{check.id}"')

    def _authorize_target(self, check: CheckRecord) -> None:
        """Require permission for the address that an agent would probe."""
        if not (check.agent and targets_are_limited(self.plan.key, self._access)):
            return
        location, active = (check.label, check.instance), check_definition.runnable(check)
        if not check.label:
            node = self.node(check.node)
            addresses: tuple[str, ...] = (instance_plan.node_address(node),) if node else ()
        elif (spec := self.instances.specs.get(location)) is not None:
            addresses = spec.addresses
        else:
            addresses = stored.spec.addresses if (stored := self.plan.instance(*location)) else ()
        require_own_targets([active.check.target] if active else [], addresses)

    def reject_if_possibly_hidden(self, subject: str) -> None:
        """Raise a permission error for an ID that was not found, unless the client may read the whole namespace.

        The ID may exist in a service that the client cannot see. Success would then be false, and a different error
        would reveal it.
        """
        if not self._access.allows("read", AccessTarget(consul_names.NAMESPACE)):
            raise permission_error(self._access, "register", f"{subject}, or that ID does not exist")

    def reject_if_native_instance(self, node: str, kind: IdKind, id: str) -> None:
        """Reject the service or check ID of a readable instance that was registered through ``/api/v1``."""
        if node != consul_names.CLUSTER_NODE or (kind == "check" and not id.startswith("service:")):
            return
        service_id = id.removeprefix("service:") if kind == "check" else id
        label, _, instance = service_id.partition(":")
        stored = self.plan.instance(label, instance) if self._visible(label) else None
        if stored is not None and self._planned.service_at(label, instance) is None:
            if (mirror := stored.spec.mirror) is not None:
                reject(f'Service ID "{service_id}" is mirrored by the sync {mirror.sync}: change it in the source', 409)
            reject(f'Service ID "{service_id}" was not registered through this API: deregister it through /api/v1')

    def _visible(self, label: str) -> bool:
        if label:
            return self._access.allows("read", AccessTarget(consul_names.NAMESPACE, label))
        return self._access.allows_any_in("read", consul_names.NAMESPACE)

    # Lookups

    def node(self, name: str) -> NodeRecord | None:
        """Find a stored node."""
        return self._planned.node(name)

    def service(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service that the client may read."""
        record = self._planned.service(node, id)
        if record is None or not self._visible(record.label):
            return None
        return None if self._is_orphan(record.label, instance_of(record)) else record

    def check(self, node: str, id: str) -> CheckRecord | None:
        """Find a check that the client may read."""
        check = self._planned.check(node, id)
        if check is None or not self._visible(check.label):
            return None
        return None if check.label and self._is_orphan(check.label, check.instance) else check

    def _is_orphan(self, label: str, instance: str) -> bool:
        """Return whether records have lost their instance, as after a deregistration through ``/api/v1``.

        They count as absent until the leader removes them. Without atomic writes, every registration begins like that.
        """
        if self.level < feature_levels.ATOMIC or (label, instance) in self.instances.specs:
            return False
        return self.plan.instance(label, instance) is None

    # Nodes

    def put_node(self, node: NodeRecord, *, update: bool) -> None:
        """Register a catalog node. An agent is left as it is, and so is any existing node without ``update``."""
        stored = self.node(node.name)
        external = self.level >= feature_levels.AGENTS if stored is None else stored.external or stored.left
        node = replace(node, external=external)
        changed = (stored is None or (update and not stored.role)) and self._write_node(node, stored)
        self.changes_definitions |= changed
        if changed or not self._visible(""):
            self.authorize_nodes()
        unusable = changed and not instance_plan.node_address(node)
        if unusable and any(record.inherits_address for record in self._planned.services_of(node.name)):
            reject(
                f"Invalid Address: services inherit the address of node {node.name}; give an IP address or host name"
            )

    def _write_node(self, node: NodeRecord, stored: NodeRecord | None) -> bool:
        """Return whether the record changes. Services that inherit the node's address or locality follow it."""
        changed = self.plan.ensure(core_keys.key(core_keys.NODES, node.name), encode(replace(node, create=1, modify=1)))
        if changed and stored is not None and self.level >= feature_levels.AGENTS:
            self.instances.affected.add(("", node.name))
        return changed

    def remove_node(self, name: str) -> None:
        """Remove a node with its services and checks. Raises ConsulError for a live agent."""
        self.authorize_nodes()
        liveness = self._planned.check(name, agents.LIVENESS_CHECK)
        if liveness is not None and liveness.kind == LIVENESS and self._planned.current(liveness).lease:
            reject(
                f"Cannot deregister node {name}, because its agent is running: "
                "stop the agent and wait until serfHealth is critical, or deregister its services"
            )
        if not (self._remove_services(name) and self._delete_checks("", name)):
            self.remainder = lambda catalog: catalog.remove_node(name)
        elif self.plan.key(key := core_keys.key(core_keys.NODES, name)) is not None:
            self.plan.delete(key)

    def _remove_services(self, node: str, *, only_local: bool = False) -> bool:
        """Return whether all removals fit into the plan."""
        self.plan.keys(consul_names.service_ids_prefix(node))  # guards against a concurrent registration on this node
        records = (record for record in self._planned.services_of(node) if record.local or not only_local)
        # The agent may yet return with its record, so its services must not count as deregistered.
        cause: tuple[DeregisterReason, str] = ("check_failed", AGENT_GONE) if only_local else ("deregistered", "")
        return all(self.instances.has_capacity() and self._remove_service(record, *cause) for record in records)

    # Agents. The caller of these methods checks permissions.

    def put_agent(self, node: NodeRecord, ttl_ms: int = agents.TTL_MS) -> None:
        """Register an agent with a passing ``serfHealth``. If nothing has changed, this only renews the lease."""
        if node.name == consul_names.CLUSTER_NODE:
            reject(f"Agent name {node.name} is reserved for the cluster: choose another name")
        self._write_node(node, self.node(node.name))
        check = replace(liveness_check(node.name, alive=True), ttl_ms=ttl_ms)
        displaced = self._planned.check(node.name, check.id)
        if displaced is not None and displaced.label:
            self._drop_check(displaced)
        self._write_check(self._leased(check, self._planned.check_at(key_of(check))))

    def remove_agent(self, name: str) -> None:
        """Remove an agent with its checks and local services. Its node stays while it has other services."""
        if not (self._remove_services(name, only_local=True) and self._delete_checks("", name)):
            self.remainder = lambda catalog: catalog.remove_agent(name)
        elif (node := self.node(name)) is not None:
            former = replace(node, role="", url="", version="", record="", boot="", lock="", network=None, left=True)
            self._write_node(former, node)
            self._remove_if_left(name)

    def remove_local_services(self, name: str) -> None:
        """Remove the services that an agent's local clients registered."""
        if not self._remove_services(name, only_local=True):
            self.remainder = lambda catalog: catalog.remove_local_services(name)

    def distrust_checks(self, name: str, *, has_rebooted: bool) -> None:
        """Make the checks that an agent's host maintains critical, as far as they fit, until they have a new result.

        An instance that the eviction brake has kept ready stays so, unless the host has rebooted. A result that has
        arrived since the agent's failure is new.
        """
        # checks that stay as they are must not fill the plan with guards
        stored = PlannedCatalog(Plan(self.plan.store))
        liveness = stored.check(name, agents.LIVENESS_CHECK)
        failed_at = liveness.modify if liveness and liveness.status == "critical" else self.plan.store.revision
        services = ((record.label, instance_of(record)) for record in stored.services_of(name) if record.local)
        for location in (("", name), *services):
            instance = self.plan.store.instance(consul_names.NAMESPACE, *location)
            if instance is not None and instance.spec.status == "ready" and not has_rebooted:
                continue
            for check in stored.checks_of(*location):
                if self.plan.full or len(self.instances.affected) >= NODE_SERVICES_PER_PLAN:
                    return
                is_old = check.modify <= failed_at and is_maintained_by(check, name)
                if is_old and stored.current(check).status != "critical":
                    self.plan.key(key_of(check))
                    self._write_check(replace(check, status="critical", output=UNPROVEN, lease=0))

    def _remove_if_left(self, name: str) -> None:
        """Remove the node of a removed agent once it has no services."""
        node = self.node(name)
        if node is None or not node.left:
            return
        remaining = dict(self.plan.keys(consul_names.service_ids_prefix(name)))
        if not any(
            consul_names.service_id_key(name, record.id) in remaining for record in self._planned.services_of(name)
        ):
            self.plan.delete(core_keys.key(core_keys.NODES, name))

    # Services

    def put_service(
        self,
        registration: ServiceRegistration,
        *,
        keep_status: bool = True,
        replace_checks: bool = False,
        predecessor: ServiceRecord | None = None,
        unreported: Collection[str] = (),
    ) -> None:
        """Register a service with its checks. Without an address, it inherits that of its node.

        Args:
            keep_status: as for :meth:`put_check`.
            replace_checks: remove checks that the registration does not list, except for maintenance.
            predecessor: the entry with this ID on another node. It moves here with its instance and its checks.
            unreported: the IDs of checks that an external monitor maintains, and for which it has sent no status.
        """
        record = registration.record
        self._authorize(record.label)
        previous = self._previous(record, predecessor)
        if previous is not None:
            record = _with_tag_override(record, previous)
        elif record.enable_tag_override and self.plan.has_mirrors:
            record = takeover.with_mirrored_tags(self._planned, record)
        spec = self._spec(replace(registration, record=record))
        instance = self._new_instance_id(registration, spec) if previous is None else instance_of(previous)
        record = replace(
            record,
            instance="" if instance == consul_names.instance_id(record.node, record.id) else instance,
            inherits_address=spec.inherits_address,
        )
        if record.node == consul_names.CLUSTER_NODE and registration.caller and self.level >= feature_levels.POLICIES:
            spec = instance_plan.at_caller(spec, registration.caller, self.node(registration.caller.agent))
        if spec.meta:
            tracker_meta.authorize(self._access, spec, self.plan.store.instance(spec.namespace, record.label, instance))
        self.instances.specs[record.label, instance] = replace(spec, id=instance)
        self.instances.affected.add((record.label, instance))
        self._write_service(record, previous)
        may_take_over = previous is None and self.plan.has_mirrors
        mirror = takeover.mirror_at(self.plan, record.label, instance) if may_take_over else None
        for check in registration.checks:
            is_own = check.label and check.service_id == record.id
            placed = replace(check, node=record.node, instance=instance) if is_own else check
            if mirror is not None and (takeover.expects_result(check) or check.id in unreported):
                placed = takeover.inherit(placed, mirror)
            self._put_check(placed, keep_status=keep_status)
        named = {check.id for check in registration.checks}
        if mirror is not None:
            self._keep_health(record, mirror, named)
        for check in self._planned.checks_of(record.label, instance) if replace_checks else ():
            if check.id not in named and check.kind != MAINTENANCE:
                self._delete_check(check)
        if previous is not None and targets_are_limited(self.plan.key, self._access):
            stored = self.plan.instance(record.label, instance)
            if stored is not None and stored.spec.addresses != spec.addresses:  # its other checks stay
                for check in self._planned.checks_of(record.label, instance):
                    self._authorize_target(check)

    def set_legacy_hold(self, record: ServiceRecord, hold: Hold | None) -> None:
        """Start, change or end a hold in the form of feature levels 7 to 13. The service may be new in this plan."""
        self.authorize_service(record)
        location, check = (record.label, instance_of(record)), operator_check(record)
        self.instances.drains[location] = hold == "draining"
        self.instances.affected.add(location)
        if hold == "maintenance":
            self.plan.ensure(key_of(check), _encoded(check))  # without an ID key, so that clients cannot remove it
        else:
            self._drop_check(check)

    def _keep_health(self, record: ServiceRecord, mirror: Instance, registered: Collection[str]) -> None:
        """Carry over the health of a mirrored instance, apart from the checks that its registration lists."""
        for check in takeover.waiting_node_checks(self._planned, record.node, mirror):
            self._write_check(self._leased(check, None))
        if (maintenance := takeover.maintenance(record, mirror)) is not None:
            self._put_check(maintenance, keep_status=True)
        if self._store_outputs:
            takeover.remember(self._planned, record.node, mirror, registered)

    def _previous(self, record: ServiceRecord, predecessor: ServiceRecord | None) -> ServiceRecord | None:
        """Return the entry that a registration updates, and remove any other entry that it replaces."""
        replaced = [
            entry for entry in (predecessor, self._planned.service(record.node, record.id)) if entry is not None
        ]
        same = (entry for entry in replaced if entry.label == record.label)
        previous = next((entry for entry in same if not self._is_orphan(entry.label, instance_of(entry))), None)
        for entry in replaced:
            self.authorize_service(entry)
            if entry is not previous:
                for check in self._planned.checks_of(entry.label, instance_of(entry)):  # a registration is never split
                    self._delete_check(check)
                self._remove_service(entry)
        return previous

    def _spec(self, registration: ServiceRegistration) -> Instance:
        """Return the instance of a registration, without its ID and health."""
        record = registration.record
        if registration.address:
            addresses = instance_plan.addresses(registration.address, record)
        elif not (addresses := instance_plan.inherited_addresses(record, self.node(record.node))):
            reject(f"Missing service address: node {record.node} has no valid address to inherit")
        if model.is_host_name(addresses[0]) and self.level < feature_levels.AGENTS:
            reject(
                f"Invalid service address: host names need feature level {feature_levels.AGENTS}; "
                "upgrade all nodes or use an IP address"
            )
        return Instance(
            namespace=consul_names.NAMESPACE,
            service=record.label,
            id="",
            addresses=addresses,
            ports=_ports(registration),
            tags=record.tags,
            meta=tuple(sorted(record.meta.items())),
            inherits_address=not registration.address and self.level >= feature_levels.AGENTS,
        )

    def _new_instance_id(self, registration: ServiceRegistration, spec: Instance) -> str:
        """Return the instance ID of the mirror that a new service replaces, or else a free one."""
        record, caller = registration.record, registration.caller
        node = caller.agent if caller and record.node == consul_names.CLUSTER_NODE else record.node
        mirror_id = takeover.mirror_instance_id(self._planned, record, node) if self.plan.has_mirrors else ""
        return mirror_id or self._free_instance_id(record, spec)

    def _free_instance_id(self, record: ServiceRecord, spec: Instance) -> str:
        """Choose the instance ID of a new service. The first agent with a service ID gets it without a qualifier."""
        if _has_owner(record):
            plain = consul_names.instance_id(consul_names.CLUSTER_NODE, record.id)
            if self._planned.service_at(record.label, plain) is None and not self._would_swap_holds(record, plain):
                native = None if record.node == consul_names.CLUSTER_NODE else self.plan.instance(record.label, plain)
                if native is None or native.spec.addresses == spec.addresses:
                    return plain
        qualified = (consul_names.qualified_id(record.node, record.id, attempt) for attempt in count())
        return next(instance for instance in qualified if self._planned.service_at(record.label, instance) is None)

    def _would_swap_holds(self, record: ServiceRecord, plain: str) -> bool:
        """Return whether the unqualified ID would give a service the holds of another node's, or shed its own."""
        if record.node == consul_names.CLUSTER_NODE:
            return False
        qualified = consul_names.qualified_id(record.node, record.id)
        service = (consul_names.NAMESPACE, record.label)
        keys = [core_keys.key(core_keys.HOLDS, *service, instance) for instance in (plain, qualified)]
        if all(self.plan.key(key) is None for key in keys):
            return False  # these reads are guarded, so the usual registration needs no read barrier
        store = self.plan.store
        if store.intent(consul_names.NAMESPACE, record.label, qualified).holds:
            return True
        return store.intent(consul_names.NAMESPACE, record.label, plain).node not in ("", record.node)

    def _write_service(self, record: ServiceRecord, previous: ServiceRecord | None) -> None:
        """Write a service record and its indexes. A catalog registration, which has no origin, keeps the owner."""
        instance = instance_of(record)
        moves = previous is not None and previous.node != record.node
        if previous is not None and moves:
            self.plan.delete(consul_names.service_id_key(previous.node, previous.id))
        if previous is not None and not record.origin:
            record = replace(record, origin=previous.origin, local=previous.local, file_agent=previous.file_agent)
        else:
            if previous is not None and (previous.node, previous.origin) != (record.node, record.origin):
                self._release("service", previous)
            self._claim_service(record, self.instances.specs[record.label, instance])
        self.plan.ensure(consul_names.service_id_key(record.node, record.id), service_pointer(record))
        self.changes_definitions |= self.plan.ensure(
            core_keys.key(consul_names.SERVICES, record.label, instance), encode(record)
        )
        if previous is not None and moves:
            for check in self._planned.checks_of(record.label, instance):
                self._move_check(check, record)
            self._remove_if_left(previous.node)

    def _claim_service(self, record: ServiceRecord, spec: Instance) -> None:
        if _has_owner(record):
            owner = Owner(record.node, record.origin, record.local, endpoint=endpoint(spec.addresses[0], _port(spec)))
            self._claim("service", record.id, replace(owner, private=self._has_default_id(record)))

    def _has_default_id(self, record: ServiceRecord) -> bool:
        location = (record.label, instance_of(record))
        spec = self.instances.specs.get(location)
        if spec is None and (stored := self.plan.instance(*location)):
            spec = stored.spec
        return is_default_id(record.id, record.name, _port(spec) if spec else 0)

    def detach(self, check: CheckRecord) -> None:
        """Make the service of a check independent of its agent's life, because its client reports elsewhere."""
        record = self._planned.service_at(check.label, check.instance) if check.label else None
        if record is not None and record.local:
            self.plan.put(
                core_keys.key(consul_names.SERVICES, check.label, check.instance),
                encode(replace(record, local=False)),
            )
            self.instances.affected.add((check.label, check.instance))

    def is_on_failed_agent(self, check: CheckRecord) -> bool:
        """Return whether a check belongs to a local service of an agent whose lease has expired."""
        record = self._planned.service_at(check.label, check.instance) if check.label else None
        return record is not None and record.local and self.plan.key(agents.liveness_key(record.node)) is None

    def remember_owner(self, record: ServiceRecord) -> None:
        """Note, ahead of its removal, that a client had a replica. It must not mistake another one for its own."""
        index = OwnerIndex(self.plan, "service", record.id)
        owner = index.get(record.origin, record.node) if record.origin and self._store_outputs else None
        if owner is None or not owner.shared:
            return
        marker = self.plan.key(key := index.former_key(record.origin))
        if marker is None:
            lease = new_lease_id()
            self.plan.grant(lease, FORMER_OWNER_TTL_MS)
            self.plan.put(key, b"", lease)
        elif marker.lease and marker.mod_revision:
            self.renewals.add(marker.lease)

    def remember_deregistration(self, node: str, id: str) -> None:
        """Keep a failed agent from restoring a service that is already gone.

        The store remembers other deregistrations itself, but this one has no instance to name.
        """
        liveness = self._planned.check(node, agents.LIVENESS_CHECK)
        has_failed = liveness is not None and liveness.kind == LIVENESS and not self._planned.current(liveness).lease
        may_write = self._access.allows("register", AccessTarget(consul_names.NAMESPACE)) and self._store_outputs
        if has_failed and may_write and self.level >= feature_levels.CONVERGENCE:
            lease = new_lease_id()
            self.plan.grant(lease, DEREGISTRATION_TTL_MS)
            self.plan.put(_deregistration_key(node, id), b"%d" % self.plan.store.revision, lease)

    def is_deregistered(self, node: str, id: str, created: int) -> bool:
        """Return whether :meth:`remember_deregistration` was called after a service was created."""
        mark = self.plan.key(_deregistration_key(node, id))
        return mark is not None and mark.value.isdigit() and int(mark.value[:20]) >= created

    def remove_service(
        self, record: ServiceRecord, reason: DeregisterReason = "deregistered", detail: str = ""
    ) -> None:
        """Remove a service with its checks."""
        self.authorize_service(record)
        if not record.local:
            self.remember_owner(record)
        if not self._remove_service(record, reason, detail):
            self.remainder = lambda catalog: catalog.remove_service(record, reason, detail)
        else:
            self._remove_if_left(record.node)

    def remove_orphan(self, label: str, instance: str) -> None:
        """Remove the records of a service if its instance is gone."""
        if self._is_orphan(label, instance) and (record := self._planned.service_at(label, instance)) is not None:
            self.remove_service(record)
            if self.remainder is not None:
                self.remainder = lambda catalog: catalog.remove_orphan(label, instance)

    def hand_over(self, record: ServiceRecord, node: NodeRecord, sync: str) -> Instance | None:
        """Remove a service, and leave a mirrored instance on ``node`` in its place. Return that instance."""
        stored = self.plan.instance(record.label, instance_of(record))
        self.remove_service(record)
        if stored is None:
            return None
        spec = takeover.handed_over(stored.spec, record, node, sync)
        if self.remainder is not None or self._planned.service_at(record.label, spec.id) is not None:
            reject(f'Cannot hand over service ID "{record.id}" in one step: deregister it without ?mirror=', 409)
        self.plan.change(Register(spec, status_given=True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0))
        return spec

    def _remove_service(
        self, record: ServiceRecord, reason: DeregisterReason = "deregistered", detail: str = ""
    ) -> bool:
        """Return whether the whole removal fits into the plan."""
        instance = instance_of(record)
        stored = self._planned.service_at(record.label, instance)
        if stored is None or stored.node != record.node:
            return True
        if not self._is_orphan(record.label, instance):
            detail = detail or self.hidden_failure(record.label, instance)
            self.plan.change(Deregister(consul_names.NAMESPACE, record.label, instance, reason=reason, detail=detail))
        if not self._delete_checks(record.label, instance):
            return False
        self.plan.delete(core_keys.key(consul_names.SERVICES, record.label, instance))
        self.plan.delete(consul_names.service_id_key(record.node, record.id))
        if stored.local and self.plan.key(brake := consul_names.brake_key(record.label, instance)) is not None:
            self.plan.delete(brake)
        self._release("service", stored)
        return True

    def hidden_failure(self, label: str, instance: str) -> str:
        """Return an event detail if a check of the instance is critical, but its status does not show that.

        Consul's maintenance mode replaces even the own status, so no event reports a failure during it.
        """
        stored = self.plan.instance(label, instance)
        if stored is None or not health.hold_of(stored.spec.status):
            return ""
        checks = (self._planned.current(check) for check in self._planned.checks_of(label, instance))
        is_failing = any(check.status == "critical" and check.kind != MAINTENANCE for check in checks)
        return health.WAS_FAILING if is_failing else ""

    # Owners

    def _claim(self, kind: IdKind, id: str, owner: Owner) -> None:
        """Add an entry to the index of owners. One on the cluster node is added only once an agent has its ID too."""
        if self.level < feature_levels.AGENTS:
            return
        index = OwnerIndex(self.plan, kind, id)
        if owner.node == consul_names.CLUSTER_NODE:
            if index.sample():
                index.put(Owner(consul_names.CLUSTER_NODE))
        else:
            find = self._planned.service if kind == "service" else self._planned.check
            is_new = index.get(owner.origin, owner.node) is None
            if is_new and find(consul_names.CLUSTER_NODE, id) is not None:
                index.put(Owner(consul_names.CLUSTER_NODE))
            index.put(owner)

    def _release(self, kind: IdKind, entry: ServiceRecord | CheckRecord) -> None:
        """Remove an entry from the index of owners."""
        if entry.node == consul_names.CLUSTER_NODE and self.level >= feature_levels.AGENTS:
            OwnerIndex(self.plan, kind, entry.id).remove("", entry.node)
        elif entry.origin:
            OwnerIndex(self.plan, kind, entry.id).remove(entry.origin, entry.node)

    # Checks

    def put_check(self, check: CheckRecord, *, keep_status: bool = True) -> None:
        """Register a check. It replaces any check with the same ID on its node.

        Args:
            keep_status: an existing check keeps its status and output. Agent clients repeat the initial status in
                every registration, whereas catalog clients send the current one.
        """
        if keep_status and self.plan.has_inherited and self._planned.check_at(key_of(check)) is None:
            check = takeover.recall(self.plan, check)
        self._put_check(check, keep_status=keep_status)

    def _put_check(self, check: CheckRecord, *, keep_status: bool) -> None:
        self._authorize_check(check)
        self._authorize_target(check)
        if check.kind == "alias":  # reading the store costs a barrier
            check_rules.authorize_alias(self.plan.store, self._access, check)
        self._displace(check)
        old = self._planned.check_at(key_of(check))
        if old is not None and old.origin != check.origin:
            self._release("check", old)
        self._claim_check(check)
        redefined = old is None or _definition(old) != _definition(check)
        if check.kind != MAINTENANCE:
            self.changes_definitions |= redefined
        elif not self._store_outputs:
            check = replace(check, notes="")
        if old is not None and keep_status and (check.kind != "script" or check.agent) and not _has_moved(old, check):
            # A client that registers again may have restarted, and needs time to pass. A service file shows no restart.
            restarts = old.status == "critical" and check.deregister_after_ms > 0 and not check.file_agent
            current = self._planned.current(replace(old, output=self._output(old)) if redefined or restarts else old)
            check = replace(check, status=current.status, output=current.output, restarts=old.restarts + int(restarts))
        elif old is not None and not self._store_outputs:
            check = replace(check, output="")
        self._write_check(self._leased(check, old))
        self._enforce(check)

    def _displace(self, check: CheckRecord) -> None:
        """Remove the check of another service or of the node that has this check's ID."""
        displaced = self._planned.check(check.node, check.id)
        if displaced is not None:
            _reject_liveness(displaced)
            if key_of(displaced) != key_of(check):
                self.remove_check(displaced)

    def _claim_check(self, check: CheckRecord) -> None:
        if check.kind != MAINTENANCE and _has_owner(check):
            record = self._planned.service_at(check.label, check.instance) if check.label else None
            private = record is None or self._has_default_id(record)
            self._claim("check", check.id, Owner(check.node, check.origin, check.locality != "remote", private=private))

    def _move_check(self, check: CheckRecord, record: ServiceRecord) -> None:
        """Move a check to the node of its service. It keeps its key, status and lease."""
        self._release("check", check)
        self.plan.delete(_id_key(check))
        indexed = record.node != consul_names.CLUSTER_NODE and check.kind != MAINTENANCE
        moved = replace(check, node=record.node, origin=record.origin if indexed else "", output=self._output(check))
        if check.kind not in ACTIVE_KINDS:  # the locality of an active check decides which targets it may probe
            moved = replace(moved, locality="host" if record.local else "remote")
        self._displace(moved)
        self._claim_check(moved)
        self._write_check(self._planned.current(moved))

    def remove_check(self, check: CheckRecord) -> None:
        """Remove a check if it exists."""
        self._authorize_check(check)
        _reject_liveness(check)
        self._drop_check(check)

    def _drop_check(self, check: CheckRecord) -> None:
        if self.plan.key(key_of(check)) is not None:
            self._delete_check(check)
        self.instances.affected.add((check.label, check.instance))

    def report(self, check: CheckRecord, status: Status, output: str) -> None:
        """Set the status of a TTL check and restart its TTL. A new output alone wakes no blocking query."""
        self._authorize_check(check)
        _reject_liveness(check)
        if check.kind != "ttl":
            reject(f'CheckID "{check.id}" does not have associated TTL')
        self._write_result(check, self._leased(replace(check, status=status), check), output)

    def replay(self, check: CheckRecord, status: Status, output: str) -> None:
        """Record a report that an agent accepted for a TTL check.

        It always gives the check a new revision, so that no earlier report can take effect after it.
        """
        updated = replace(check, status=status, output=output if self._store_outputs else "")
        self.plan.delete(key_of(check))
        self._write_check(self._leased(updated, check))

    def record_result(self, check: CheckRecord, status: Status, output: str) -> bool:
        """Record the result of an active check. A new output alone wakes no blocking query.

        Returns:
            False if the check was removed, or its definition or agent has changed. Nothing is recorded then.
        """
        stored = self._planned.check_at(key_of(check))
        if stored is None or stored.kind not in (*ACTIVE_KINDS, "script") or _definition(stored) != _definition(check):
            return False
        self._write_result(stored, replace(stored, status=status), output)
        if stored.label:
            self.instances.affected.add((stored.label, stored.instance))
        return True

    def _write_result(self, check: CheckRecord, updated: CheckRecord, output: str) -> None:
        if updated != check:
            self._write_check(replace(updated, output=output if self._store_outputs else ""))
            return
        self._enforce(check)
        if self._store_outputs and self._output(check) != output:
            self.plan.put(consul_names.output_key(key_of(check)), output.encode())

    def _output(self, check: CheckRecord) -> str:
        """Return the latest output of a stored check."""
        key = key_of(check)
        return (check_at(key, self.plan.key(key), self.plan.store.key(consul_names.output_key(key))) or check).output

    def expire(self, key: str) -> None:
        """Mark the check at ``key`` critical if its lease has expired."""
        check = self._planned.check_at(key)
        if check is not None and (current := self._planned.current(check)) != check:
            self._write_check(current)

    def unchanged(self, check: CheckRecord) -> bool:
        """Return whether a check still has the revision at which it was read."""
        record = self.plan.key(key_of(check))
        return record is not None and record.mod_revision == check.modify

    def fence(self, check: CheckRecord) -> bool:
        """Make further reports fail, ahead of a removal that is not atomic. Return False if the check has changed."""
        if not self.unchanged(check):
            return False
        self.plan.put(key_of(check), _encoded(check))
        self.plan.delete(_id_key(check))
        return True

    def _enforce(self, check: CheckRecord) -> None:
        """Apply a critical check even if it is unchanged: an interrupted request may have left its instances ready."""
        location = (check.label, check.instance)
        if check.status != "critical" or location in self.instances.affected:
            return
        instance = self.plan.store.instance(consul_names.NAMESPACE, *location)
        if not check.label or (instance and instance.spec.status == "ready"):
            self.instances.affected.add(location)

    def _leased(self, check: CheckRecord, old: CheckRecord | None) -> CheckRecord:
        """Return the check with the lease it needs, and plan that lease's renewal or grant."""
        if not needs_lease(check):
            return replace(check, lease=0)
        if old is not None and old.ttl_ms == check.ttl_ms and needs_lease(old) and self._planned.current(old).lease:
            self.renewals.add(old.lease)
            return replace(check, lease=old.lease)
        lease = new_lease_id()
        self.plan.grant(lease, check.ttl_ms)
        return replace(check, lease=lease)

    def _write_check(self, check: CheckRecord) -> None:
        key = key_of(check)
        if check.lease:
            self.plan.ensure(lease_key(check), b"", check.lease)
        if self.plan.ensure(key, _encoded(check)):
            self.instances.affected.add((check.label, check.instance))
            self.plan.delete(consul_names.output_key(key))
            if not check.lease:
                self.plan.delete(lease_key(check))
        self.plan.ensure(_id_key(check), key.encode())

    def _delete_check(self, check: CheckRecord) -> None:
        for key in (key_of(check), _id_key(check), lease_key(check), consul_names.output_key(key_of(check))):
            self.plan.delete(key)
        self._release("check", check)

    def _delete_checks(self, label: str, instance: str) -> bool:
        """Return whether all deletions fit into the plan."""
        for check in self._planned.checks_of(label, instance):
            if self.plan.full:
                return False
            self._delete_check(check)
        return True


def _has_owner(entry: ServiceRecord | CheckRecord) -> bool:
    """Return whether an entry can be in the index of owners. Those of ``catalog/register`` are not."""
    return bool(entry.origin) or entry.node == consul_names.CLUSTER_NODE


def _with_tag_override(record: ServiceRecord, previous: ServiceRecord) -> ServiceRecord:
    """Apply ``EnableTagOverride``: tags from a catalog write last until the agent's client registers different ones."""
    if not (previous.origin and record.enable_tag_override):
        return record
    own = previous.tags if previous.agent_tags is None else previous.agent_tags
    if not record.origin:
        return record if record.tags == own else replace(record, agent_tags=own)
    return replace(record, tags=previous.tags, agent_tags=previous.agent_tags) if record.tags == own else record


def _ports(registration: ServiceRegistration) -> tuple[Port, ...]:
    """Return the default port, followed by the other entries of ``Ports`` whose names can be SRV labels."""
    named = ((item["Name"], item["Port"]) for item in registration.record.extra.get("Ports", ()))
    ordered = from_consul(registration.port, named)
    if registration.record.node == consul_names.CLUSTER_NODE:
        ordered = pin_first(ordered)
    return ordered[: limits.PORTS_PER_INSTANCE_MAX]


def _port(spec: Instance) -> int:
    return spec.ports[0].port if spec.ports else 0


def _reject_liveness(check: CheckRecord) -> None:
    if check.kind == LIVENESS:
        reject(f'Check "{check.id}" shows whether agent {check.node} is alive and cannot be changed: use another ID')


def _deregistration_key(node: str, id: str) -> str:
    return core_keys.key(consul_names.FORMER_OWNERS, "agent", consul_names.qualified_id(node, id))


def _id_key(check: CheckRecord) -> str:
    return core_keys.key(consul_names.CHECK_IDS, check.node, check.id)


def _definition(check: CheckRecord) -> bytes:
    return _encoded(replace(check, status="critical", output="", lease=0, restarts=0))


def _has_moved(old: CheckRecord, new: CheckRecord) -> bool:
    """Return whether a check now probes another target, about which the stored result says nothing."""
    are_active = old.kind in ACTIVE_KINDS and new.kind in ACTIVE_KINDS
    return are_active and any(old.definition.get(key) != new.definition.get(key) for key in _TARGET_FIELDS)


def _encoded(check: CheckRecord) -> bytes:
    return encode(replace(check, create=1, modify=1))
