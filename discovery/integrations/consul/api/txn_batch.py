"""Execute a Consul transaction as one ``Batch`` command, which can hold what a ``Txn`` command cannot.

That is ``Node``, ``Service`` and ``Check`` operations, and writes below a tree that the same transaction deletes. The
command is conditional on everything that was read, including whole trees, and is planned again after a conflict.

Each operation sees the effects of the earlier ones. An index of 0 in a result stands for the revision of the commit.
"""

from collections.abc import Callable, Sequence, Set
from typing import Any, Final, Literal, get_args

import msgspec
from msgspec.structs import replace

from discovery.api.consul_wire.request import ConsulRequest
from discovery.base import limits
from discovery.base.command import Register, SetStatus
from discovery.base.errors import RegistryError, TooLarge
from discovery.base.model import Instance, InstanceRecord, KeyRecord, Port
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.catalog_records import CheckRecord, NodeRecord, ServiceRecord, instance_of, key_of
from discovery.base.traffic import holds
from discovery.cluster.catalog import check_plan, node_plan, service_plan
from discovery.cluster.catalog.fields import ConsulError, reject
from discovery.cluster.catalog.ownership import IdKind
from discovery.cluster.catalog.parsing import ServiceRegistration
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.reader import ServiceEntry
from discovery.cluster.catalog.sessions import expired_delays
from discovery.cluster.store.apply.batch import target
from discovery.integrations.consul.api.catalog_access import (
    reject_if_mirrored,
    require_removable_node,
    require_writable_node,
    writer_for,
)
from discovery.integrations.consul.kv_txn import READ_VERBS, Op, OpError, OpResult, TxnPlan, with_revision
from discovery.integrations.consul.protocol.formats import check_json, node_json, service_json

Kind = Literal["Node", "Service", "Check"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
CATALOG_VERBS: Final = ("get", "set", "cas", "delete", "delete-cas")
_ID_KINDS: Final[dict[Kind, IdKind]] = {"Service": "service", "Check": "check"}
Result = Callable[[int], dict[str, Any]]
"""Formats a result, given the revision of the commit."""


class CatalogOp(msgspec.Struct, frozen=True):
    """One operation on a node, or on a service or check of that node.

    Args:
        id: the ID of the service or check.
        index: the ``ModifyIndex`` that ``cas`` and ``delete-cas`` expect.
        value: what ``set`` and ``cas`` write. A check is not bound to its service yet.
        service_id: the service of that check.
    """

    kind: Kind
    verb: str
    node: str
    id: str = ""
    index: int = 0
    value: NodeRecord | ServiceRegistration | CheckRecord | None = None
    service_id: str = ""

    @property
    def subject(self) -> str:
        """The object as Consul names it in errors."""
        node = f'node "{self.node}"'
        return node if self.kind == "Node" else f'{self.kind.lower()} "{self.id}" on {node}'


class CatalogTxn:
    """One evaluation of the catalog operations of a transaction."""

    def __init__(self, catalog: CatalogPlan, request: ConsulRequest) -> None:
        self._request = request
        self._can_read_nodes = request.call.access.allows_any_in("read", catalog_names.NAMESPACE)
        self._catalog = catalog
        self._plan = catalog.plan
        self._datacenter = request.datacenter
        self._registered: dict[tuple[str, str], ServiceRegistration] = {}  # by node and ID
        self._has_removed = False

    def run(self, op: CatalogOp) -> Result | None:
        """Plan an operation. Raises ConsulError if it fails, and Unauthorized or Forbidden."""
        if op.value is not None or (op.kind == "Node" and op.verb != "get"):
            require_writable_node(self._request, op.node)
        if op.kind == "Node" and op.verb.startswith("delete"):
            require_removable_node(self._request, op.node)
        index = self._modify_index(op)
        if index is None and op.verb not in ("set", "cas"):
            reject_if_mirrored(self._request, op.node, _ID_KINDS.get(op.kind), op.id)
        if op.verb == "get" and index is None:
            reject(f"{op.subject} doesn't exist")
        if op.verb == "cas" and (op.index != (index or 0) or index == 0):
            reject(f"failed to set {op.subject}, index is stale")
        if op.verb == "delete-cas" and (op.index != index or not index):
            reject(f"failed to delete {op.subject}, index is stale")
        if op.verb in ("delete", "delete-cas"):
            self._delete(op)
            return None
        if op.verb != "get":
            self._put(op)
        return self._result(op)

    def _modify_index(self, op: CatalogOp) -> int | None:
        """Return the index of the object, 0 if this transaction has changed it, or ``None`` if there is none."""
        if op.kind == "Service":
            record = self._catalog.service(op.node, op.id)
            return None if record is None else self._service_indexes(record)[1]
        current = self._node(op.node) if op.kind == "Node" else self._catalog.check(op.node, op.id)
        return None if current is None else current.modify

    def _node(self, name: str) -> NodeRecord | None:
        return self._catalog.node(name) if self._can_read_nodes else None

    def _service_indexes(self, record: ServiceRecord) -> tuple[int, int]:
        instance = self._plan.instance(record.label, instance_of(record))
        stored = self._plan.key(core_keys.key(catalog_names.SERVICES, record.label, instance_of(record)))
        if instance is None or stored is None:
            return 0, 0
        return instance.create_revision, stored.mod_revision and max(stored.mod_revision, instance.mod_revision)

    # Writes

    def _put(self, op: CatalogOp) -> None:
        node = self._node(op.node)
        if isinstance(op.value, NodeRecord):
            self._catalog.authorize_nodes()
            if node is not None and node.role:
                reject(f"{op.subject} is an agent: change its address and metadata in its configuration")
            node_plan.put_node(self._catalog, op.value, update=True)
        elif node is None:
            reject("Missing node registration")
        elif isinstance(op.value, ServiceRegistration):
            self._put_service(op, op.value)
        elif op.value is not None:
            check_plan.put_check(self._catalog, self._bound(op.value, op.service_id), keep_status=False)

    def _put_service(self, op: CatalogOp, registration: ServiceRegistration) -> None:
        service_plan.put_service(self._catalog, registration, keep_status=False)
        self._registered[op.node, op.id] = registration
        record = self._catalog.service(op.node, op.id) if self._has_removed else None
        if record is not None and (stored := self._plan.instance(record.label, instance_of(record))):
            # This replaces a planned removal of the instance, which would stay if nothing else about it differs.
            status = holds.own(stored.spec).status
            self._plan.change(SetStatus(catalog_names.NAMESPACE, record.label, instance_of(record), status))

    def _bound(self, check: CheckRecord, service_id: str) -> CheckRecord:
        """Return a node check as a check of the service ``service_id``, if that is given."""
        if not service_id:
            return check
        service = self._catalog.service(check.node, service_id) or reject("Missing service registration")
        return replace(
            check, label=service.label, instance=instance_of(service), service_id=service.id, service_name=service.name
        )

    def _delete(self, op: CatalogOp) -> None:
        catalog = self._catalog
        self._has_removed = True
        if op.kind == "Node":
            for node, id in self._registered:  # the catalog plan finds only the stored services of a node
                if node == op.node and (pending := catalog.service(node, id)):
                    service_plan.remove_service(catalog, pending)
            node_plan.remove_node(catalog, op.node)
        elif op.kind == "Service" and (record := catalog.service(op.node, op.id)):
            service_plan.remove_service(catalog, record)
        elif op.kind == "Check" and (check := catalog.check(op.node, op.id)):
            check_plan.remove_check(catalog, check)
        else:
            catalog.reject_if_possibly_hidden(op.subject)
            catalog.reject_if_native_instance(op.node, "service" if op.kind == "Service" else "check", op.id)
        if catalog.remainder is not None:
            reject(f"{op.subject} has too many services or checks for one transaction: use /v1/catalog/deregister")

    # Results

    def _result(self, op: CatalogOp) -> Result | None:
        if op.kind == "Service":
            record = self._catalog.service(op.node, op.id)
            return None if record is None else self._service_result(record)
        if op.kind == "Node" and (node := self._node(op.node)):
            return self._key_result(
                op.kind, node_json(node, self._datacenter), core_keys.key(core_keys.NODES, node.name)
            )
        if op.kind == "Check" and (check := self._catalog.check(op.node, op.id)):
            service = self._catalog.service(op.node, check.service_id) if check.service_id else None
            output = self._plan.key(catalog_names.output_key(key_of(check)))
            check = check if output is None else replace(check, output=output.value.decode(errors="replace"))
            return self._key_result(op.kind, check_json(check, service.tags if service else ()), key_of(check))
        return None

    def _key_result(self, kind: Kind, fields: dict[str, Any], key: str) -> Result:
        stored = self._plan.store.key(key)
        created, modified = stored.create_revision if stored else 0, fields["ModifyIndex"]
        return lambda revision: {
            kind: fields | {"CreateIndex": created or revision, "ModifyIndex": modified or revision}
        }

    def _service_result(self, record: ServiceRecord) -> Result | None:
        location = (catalog_names.NAMESPACE, record.label, instance_of(record))
        stored, registration = self._plan.instance(*location[1:]), self._registered.get((record.node, record.id))
        if registration is not None:
            node = self._catalog.node(record.node)
            address = registration.address or (node.address if node else "")
            ports = (Port(None, registration.port),)
            spec = Instance(*location, (address,), ports, inherits_address=record.inherits_address)
        elif stored is not None:
            spec = stored.spec
        else:
            return None
        fields = service_json(ServiceEntry(NodeRecord(record.node, ""), InstanceRecord(spec, 0, 1, 1, 1), record))
        created, modified = self._service_indexes(record)

        def result(revision: int) -> dict[str, Any]:
            is_changed = registration is not None and self._changes(location, stored)
            index = revision if is_changed or not modified else modified
            return {"Service": fields | {"CreateIndex": created or revision, "ModifyIndex": index}}

        return result

    def _changes(self, location: tuple[str, str, str], stored: InstanceRecord | None) -> bool:
        """Return whether the finished plan changes an instance."""
        change = next((change for change in self._plan.batch().instances if target(change) == location), None)
        if isinstance(change, SetStatus):
            return stored is None or change.status != holds.own(stored.spec).status
        return isinstance(change, Register)


class _Aborted(Exception):
    """Operations failed, so the plan must not be committed."""

    def __init__(self, errors: list[OpError], delays: list[KeyRecord]) -> None:
        super().__init__()
        self.errors = errors
        self.delays = delays


def needs_batch(ops: Sequence[Op | CatalogOp]) -> bool:
    """Return whether a transaction has a catalog operation, or writes a key below a tree that it has deleted."""
    deleted: tuple[str, ...] = ()
    for op in ops:
        if isinstance(op, CatalogOp):
            return True
        if op.verb == "delete-tree":
            deleted += (op.key,)
        elif op.verb not in READ_VERBS and op.key.startswith(deleted):
            return True
    return False


def _evaluate(
    ops: Sequence[Op | CatalogOp], request: ConsulRequest, catalog: CatalogPlan, expired_lock_delays: Set[int]
) -> list[OpResult | Result]:
    """Plan all operations, and return their results. Raises _Aborted if any fails."""
    keys = TxnPlan((), catalog.plan, expired_lock_delays)
    entries = CatalogTxn(catalog, request)
    results: list[OpResult | Result] = []
    for position, op in enumerate(ops):
        if isinstance(op, Op):
            results += keys.run(position, op)
            continue
        try:
            if (result := entries.run(op)) is not None:
                results.append(result)
        except ConsulError as error:
            keys.errors.append(OpError(position, error.text))
    if keys.errors:
        raise _Aborted(keys.errors, keys.delays)
    keys.add_writes(catalog.plan)
    catalog.changes_definitions = True  # the quota that is reserved for health changes is not for transactions
    return results


async def execute_batch(
    request: ConsulRequest, ops: Sequence[Op | CatalogOp]
) -> tuple[Sequence[OpResult | dict[str, Any]], Sequence[OpError]]:
    """Apply all operations and return their results in order, or apply none and return the errors.

    Raises:
        ConsulError: if the transaction is too large.
        RegistryError: if a permission is missing, or the write failed or its outcome is unknown.
    """
    call = request.call
    expired_lock_delays: set[int] = set()  # lease IDs
    results: list[OpResult | Result] = []  # of the last run of the operation

    def operation(catalog: CatalogPlan) -> None:
        results[:] = _evaluate(ops, request, catalog, expired_lock_delays)

    while True:
        writer = writer_for(request)
        try:
            await writer.request(operation)
        except _Aborted as aborted:
            leases = await expired_delays(aborted.delays, call.registry.remaining)
            if leases <= expired_lock_delays:
                return (), aborted.errors
            expired_lock_delays |= leases
            continue
        except TooLarge:
            reject(f"Transaction is too large: it may write at most {limits.COMMAND_BYTES_MAX} bytes; split it", 413)
        except RegistryError:
            if not writer.revision:  # otherwise it is applied, and the leader updates the rest of a node's instances
                raise
        revision = writer.revision
        return [with_revision(item, revision) if isinstance(item, OpResult) else item(revision) for item in results], ()
