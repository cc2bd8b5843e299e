"""Turn Consul agent and catalog writes into a plan, checking permissions on the way. No I/O.

A Consul service is an instance plus keys for the fields that instances lack. Unchanged data is not written again, so a
client that registers every few seconds changes no index. :mod:`.catalog_writer` commits the plan.

A *label* is a service's name in the registry; an empty label refers to a node. Each read through :class:`.plan.Plan`
adds a *guard*, which makes the commit fail if that data has changed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.api.consul.backend.catalog_reader import decode_name
from discovery.api.consul.backend.plan import Plan
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.parsing import ServiceRegistration
from discovery.api.consul.protocol.records import (
    LIVENESS,
    MAINTENANCE,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    Status,
    check_at,
    encode,
    instance_status,
    key_of,
    service_at,
)
from discovery.api.consul.protocol.request import reject
from discovery.api.request.context import new_lease_id, permission_error
from discovery.command import Deregister, DeregisterReason, Register, SetStatus
from discovery.core import acl
from discovery.core.acl import Access, AccessTarget
from discovery.model import Instance, Port
from discovery.store import Store

EXPIRED: Final = "TTL expired"
NODE_SERVICES_PER_PLAN: Final = 256  # planning does not pause; removing this many takes about 0.1 s


class CatalogPlan:
    """The planned changes of one request. A method that lacks a permission raises Unauthorized or Forbidden.

    Args:
        access: the client's permissions.
        store_outputs: False discards check outputs and maintenance reasons, so that a status fits into a full store.

    Attributes:
        renewals: leases to renew once the plan is committed.
        affected: (label, instance) whose status :meth:`finish` derives from checks; ("", node) for a node's services.
        remainder: the rest of a deregistration that is too large for one command.
        changes_definitions: whether a node, service or check is added or redefined, rather than only its health.
        resume_after: by node, the service ID key at which the previous plan stopped. It only affects the order.
    """

    def __init__(self, store: Store, access: Access = acl.FULL, *, store_outputs: bool = True) -> None:
        self.plan = Plan(store)
        self.renewals: set[int] = set()
        self.affected: set[tuple[str, str]] = set()
        self.remainder: Callable[[CatalogPlan], None] | None = None
        self.changes_definitions = False
        self.resume_after: dict[str, str] = {}
        self._access = access
        self._store_outputs = store_outputs
        self._specs: dict[tuple[str, str], Instance] = {}

    # Permissions

    def _authorize(self, label: str, subject: str = "") -> None:
        """Require permission for a service, or for nodes if ``label`` is empty. The error names only ``subject``."""
        target = AccessTarget(names.NAMESPACE, label or None)
        if not self._access.allows("register", target):
            raise permission_error(self._access, "register", subject or str(target))

    def authorize_service(self, record: ServiceRecord) -> None:
        """Require permission for a service that the request named by its ID."""
        self._authorize(record.label, f'service ID "{record.id}"')

    def _authorize_check(self, check: CheckRecord) -> None:
        """Require permission for a check that the request named by its ID."""
        self._authorize(check.label, f'check ID "{check.id}"')

    def reject_if_possibly_hidden(self, subject: str) -> None:
        """Raise a permission error for an ID that was not found, unless the client may read the whole namespace.

        The ID may exist in a service that the client cannot see. Success would then be false, and a different error
        would reveal it.
        """
        if not self._access.allows("read", AccessTarget(names.NAMESPACE)):
            raise permission_error(self._access, "register", f"{subject}, or that ID does not exist")

    def reject_if_native_instance(self, service_id: str) -> None:
        """Reject the ID ``SERVICE:INSTANCE`` of a readable instance that was registered through ``/api/v1``."""
        label, _, instance = service_id.partition(":")
        if self._visible(label) and self.plan.instance(label, instance) and self._service_at(label, instance) is None:
            reject(f'Service ID "{service_id}" was not registered through this API: deregister it through /api/v1')

    def _visible(self, label: str) -> bool:
        if label:
            return self._access.allows("read", AccessTarget(names.NAMESPACE, label))
        return self._access.allows_any_in("read", names.NAMESPACE)

    # Lookups

    def service(self, node: str, id: str) -> ServiceRecord | None:
        """Find a service that the client may read."""
        record = self._service(names.instance_id(node, id))
        return record if record is not None and self._visible(record.label) else None

    def _service(self, instance: str) -> ServiceRecord | None:
        label = self.plan.key(names.key(names.SERVICE_IDS, instance))
        return None if label is None else self._service_at(decode_name(label.value), instance)

    def _service_at(self, label: str, instance: str) -> ServiceRecord | None:
        return service_at(label, instance, self.plan.key(names.key(names.SERVICES, label, instance)))

    def _services_of(self, node: str) -> Iterator[ServiceRecord]:
        """Yield the stored services of a catalog node, without adding guards."""
        scratch = CatalogPlan(self.plan.store)
        keys = [key for key, _ in self.plan.store.keys(names.service_ids_prefix(node))]
        start = bisect_right(keys, self.resume_after.get(node, ""))
        for key in keys[start:] + keys[:start]:
            record = scratch._service(key.removeprefix(names.SERVICE_IDS))
            if record is not None and record.node == node:
                yield record

    def _has_capacity(self) -> bool:
        """Return whether the plan can take another service of a node."""
        return not self.plan.full and self.plan.instance_changes < NODE_SERVICES_PER_PLAN

    def check(self, node: str, id: str) -> CheckRecord | None:
        """Find a check that the client may read."""
        check = self._check(node, id)
        return check if check is not None and self._visible(check.label) else None

    def _check(self, node: str, id: str) -> CheckRecord | None:
        pointer = self.plan.key(names.key(names.CHECK_IDS, node, id))
        check = None if pointer is None else self._check_at(decode_name(pointer.value))
        return check if check is not None and (check.node, check.id) == (node, id) else None

    def _check_at(self, key: str) -> CheckRecord | None:
        return check_at(key, self.plan.key(key))

    def _checks_of(self, label: str, instance: str) -> list[CheckRecord]:
        records = self.plan.keys(names.key(names.CHECKS, label, instance) + "/")
        return [check for key, record in records if (check := check_at(key, record)) is not None]

    def _current(self, check: CheckRecord) -> CheckRecord:
        """Return the check, made critical if its lease has expired and the leader has not marked it yet."""
        if not _needs_lease(check):
            return check
        alive = self.plan.key(_liveness_key(check))
        if alive is not None and alive.lease == check.lease:
            return check
        return replace(check, status="critical", output=EXPIRED, lease=0)

    # Nodes

    def put_node(self, node: NodeRecord, *, update: bool) -> None:
        """Register a catalog node. Without ``update``, an existing node is left as it is."""
        key = names.key(names.NODES, node.name)
        changed = (update or self.plan.key(key) is None) and self.plan.ensure(key, encode(node))
        self.changes_definitions |= changed
        if changed or not self._visible(""):
            self._authorize("")

    def remove_node(self, name: str) -> None:
        """Remove a node with its services and checks."""
        self._authorize("")
        self.plan.keys(names.service_ids_prefix(name))  # guards against a concurrent registration on this node
        removed = all(self._has_capacity() and self._remove_service(record) for record in self._services_of(name))
        if not (removed and self._delete_checks("", name)):
            self.remainder = lambda catalog: catalog.remove_node(name)
        elif self.plan.key(key := names.key(names.NODES, name)) is not None:
            self.plan.delete(key)

    # Services

    def put_service(
        self, registration: ServiceRegistration, *, keep_status: bool = True, replace_checks: bool = False
    ) -> None:
        """Register a service with its checks.

        Args:
            keep_status: as for :meth:`put_check`.
            replace_checks: remove checks that the registration does not list, except for maintenance.
        """
        record = registration.record
        instance = names.instance_id(record.node, record.id)
        self._authorize(record.label)
        previous = self._service(instance)
        if previous is not None and previous.label != record.label:
            self._authorize(previous.label, f'service ID "{record.id}"')
            for check in self._checks_of(previous.label, instance):  # all of them: a registration is never split
                self._delete_check(check)
            self._remove_service(previous)
        self.plan.ensure(names.key(names.SERVICE_IDS, instance), record.label.encode())
        self.changes_definitions |= self.plan.ensure(names.key(names.SERVICES, record.label, instance), encode(record))
        for check in registration.checks:
            self.put_check(check, keep_status=keep_status)
        named = {check.id for check in registration.checks}
        for check in self._checks_of(record.label, instance) if replace_checks else ():
            if check.id not in named and check.kind != MAINTENANCE:
                self._delete_check(check)
        self.affected.add((record.label, instance))
        self._specs[record.label, instance] = Instance(
            namespace=names.NAMESPACE,
            service=record.label,
            id=instance,
            addresses=(registration.address,),
            ports=(Port(None, registration.port),) if registration.port else (),
            tags=record.tags,
            meta=tuple(sorted(record.meta.items())),
        )

    def remove_service(
        self, record: ServiceRecord, reason: DeregisterReason = "deregistered", detail: str = ""
    ) -> None:
        """Remove a service with its checks."""
        self.authorize_service(record)
        if not self._remove_service(record, reason, detail):
            self.remainder = lambda catalog: catalog.remove_service(record, reason, detail)

    def _remove_service(
        self, record: ServiceRecord, reason: DeregisterReason = "deregistered", detail: str = ""
    ) -> bool:
        """Return whether the whole removal fits into the plan."""
        instance = names.instance_id(record.node, record.id)
        if self._service_at(record.label, instance) is None:
            return True
        self.plan.change(Deregister(names.NAMESPACE, record.label, instance, reason=reason, detail=detail))
        if not self._delete_checks(record.label, instance):
            return False
        self.plan.delete(names.key(names.SERVICES, record.label, instance))
        self.plan.delete(names.key(names.SERVICE_IDS, instance))
        return True

    # Checks

    def put_check(self, check: CheckRecord, *, keep_status: bool = True) -> None:
        """Register a check. It replaces any check with the same ID on its node.

        Args:
            keep_status: an existing check keeps its status and output. Agent clients repeat the initial status in
                every registration, whereas catalog clients send the current one.
        """
        self._authorize_check(check)
        displaced = self._check(check.node, check.id)
        if displaced is not None and key_of(displaced) != key_of(check):
            self.remove_check(displaced)
        old = self._check_at(key_of(check))
        if check.kind != MAINTENANCE:
            self.changes_definitions |= old is None or _definition(old) != _definition(check)
        elif not self._store_outputs:
            check = replace(check, notes="")
        if old is not None and keep_status:
            current = self._current(old)
            check = replace(check, status=current.status, output=current.output)
        elif old is not None and not self._store_outputs:
            check = replace(check, output="")
        self._write_check(self._leased(check, old))
        self._enforce(check)

    def remove_check(self, check: CheckRecord) -> None:
        """Remove a check if it exists."""
        self._authorize_check(check)
        if self.plan.key(key_of(check)) is not None:
            self._delete_check(check)
        self.affected.add((check.label, check.instance))

    def report(self, check: CheckRecord, status: Status, output: str) -> None:
        """Set the status of a TTL check and restart its TTL. A new output alone wakes no blocking query."""
        self._authorize_check(check)
        if check.kind != "ttl":
            reject(f'CheckID "{check.id}" does not have associated TTL')
        reported = self._leased(replace(check, status=status), check)
        if reported != check:
            self._write_check(replace(reported, output=output if self._store_outputs else ""))
            return
        self._enforce(check)
        key = key_of(check)
        latest = check_at(key, self.plan.key(key), self.plan.store.key(names.output_key(key)))
        if self._store_outputs and latest is not None and latest.output != output:
            self.plan.put(names.output_key(key), output.encode())

    def expire(self, key: str) -> None:
        """Mark the check at ``key`` critical if its lease has expired."""
        check = self._check_at(key)
        if check is not None and (current := self._current(check)) != check:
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
        instance = self.plan.store.instance(names.NAMESPACE, check.label, check.instance)
        if check.status == "critical" and (not check.label or (instance and instance.spec.status == "ready")):
            self.affected.add((check.label, check.instance))

    def _leased(self, check: CheckRecord, old: CheckRecord | None) -> CheckRecord:
        """Return the check with the lease it needs, and plan that lease's renewal or grant."""
        if not _needs_lease(check):
            return replace(check, lease=0)
        if old is not None and old.ttl_ms == check.ttl_ms and _needs_lease(old) and self._current(old).lease:
            self.renewals.add(old.lease)
            return replace(check, lease=old.lease)
        lease = new_lease_id()
        self.plan.grant(lease, check.ttl_ms)
        return replace(check, lease=lease)

    def _write_check(self, check: CheckRecord) -> None:
        key = key_of(check)
        if check.lease:
            self.plan.ensure(_liveness_key(check), b"", check.lease)
        if self.plan.ensure(key, _encoded(check)):
            self.affected.add((check.label, check.instance))
            self.plan.delete(names.output_key(key))
            if not check.lease:
                self.plan.delete(_liveness_key(check))
        self.plan.ensure(_id_key(check), key.encode())

    def _delete_check(self, check: CheckRecord) -> None:
        for key in (key_of(check), _id_key(check), _liveness_key(check), names.output_key(key_of(check))):
            self.plan.delete(key)

    def _delete_checks(self, label: str, instance: str) -> bool:
        """Return whether all deletions fit into the plan."""
        for check in self._checks_of(label, instance):
            if self.plan.full:
                return False
            self._delete_check(check)
        return True

    # Instances

    def finish(self) -> None:
        """Plan the status and weight of the affected instances. Those of a node are added while the plan has space."""
        for label, instance in sorted(self.affected):
            if label:
                self._reconcile(label, instance)
        for label, node in sorted(self.affected):
            if not label and node != names.CLUSTER_NODE:
                self._reconcile_node(node)

    def _reconcile_node(self, node: str) -> None:
        node_checks = self._node_checks(node)
        scratch = CatalogPlan(self.plan.store)  # instances that stay as they are must not fill the plan with guards
        for record in self._services_of(node):
            if not self._has_capacity() and not self.plan.empty:
                return
            if scratch._instance_change(record, node_checks) is not None:
                instance = names.instance_id(node, record.id)
                self._reconcile(record.label, instance)
                self.resume_after[node] = names.key(names.SERVICE_IDS, instance)

    def _reconcile(self, label: str, instance: str) -> None:
        record = self._service_at(label, instance)
        if record is not None and (change := self._instance_change(record, self._node_checks(record.node))):
            self.plan.change(change)

    def _node_checks(self, node: str) -> list[CheckRecord]:
        """Return the checks that apply to all services of a node. The cluster node has none: it covers many hosts."""
        return [] if node == names.CLUSTER_NODE else list(map(self._current, self._checks_of("", node)))

    def _instance_change(
        self, record: ServiceRecord, node_checks: Sequence[CheckRecord]
    ) -> Register | SetStatus | None:
        """Return the command that makes an instance match its registration and checks. ``draining`` is preserved."""
        location = (record.label, names.instance_id(record.node, record.id))
        stored = self.plan.instance(*location)
        spec = self._specs.get(location, stored.spec if stored else None)
        if spec is None:
            return None
        checks = [*map(self._current, self._checks_of(*location)), *node_checks]
        status = "draining" if stored and stored.spec.status == "draining" else instance_status(checks)
        weight = record.warning if any(check.status == "warning" for check in checks) else record.passing
        spec = replace(spec, status=status, weight=weight)
        if stored is None or replace(stored.spec, status=status) != spec or (stored.lease and location in self._specs):
            return Register(spec, status_given=True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0)
        return None if stored.spec.status == status else SetStatus(names.NAMESPACE, *location, status)


def _needs_lease(check: CheckRecord) -> bool:
    return check.kind in ("ttl", LIVENESS) and check.status != "critical"


def _liveness_key(check: CheckRecord) -> str:
    return names.key(names.ALIVE, check.label, check.instance, check.id)


def _id_key(check: CheckRecord) -> str:
    return names.key(names.CHECK_IDS, check.node, check.id)


def _definition(check: CheckRecord) -> bytes:
    return _encoded(replace(check, status="critical", output="", lease=0))


def _encoded(check: CheckRecord) -> bytes:
    return encode(replace(check, create=1, modify=1))
