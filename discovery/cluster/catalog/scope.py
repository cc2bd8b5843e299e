"""Map the service and check IDs of a request to nodes. No I/O.

An ID belongs to the agent that took the request. Entries that were stored with a cluster-wide ID stay on
:data:`catalog_names.CLUSTER_NODE` until their client registers them again. :mod:`.ownership` has the rules for entries
on other nodes.
"""

from typing import Final

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import AgentInfo, Caller
from discovery.base.reserved_keys.catalog_records import (
    CheckRecord,
    NodeRecord,
    Owner,
    ServiceRecord,
    check_by_id,
    encode,
    find_service,
    instance_of,
)
from discovery.base.traffic import placement
from discovery.cluster.catalog import check_plan, node_plan, ownership, service_plan
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.ownership import Action, Client, IdKind, OwnerIndex
from discovery.cluster.catalog.parsing import ServiceRegistration
from discovery.cluster.catalog.plan import BatchPlan, PlannedCatalog
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.store import Store

CLUSTER: Final = catalog_names.CLUSTER_NODE
NOWHERE: Final = ""
"""The result of a lookup if the agent has the ID, but the client must not use that entry. No node has this name."""
EXTERNAL_ORIGIN: Final = "external"
"""The origin of all clients of the external URL. Their source address may vary, and may be that of another host."""


class AgentScope:
    """The IDs as one client sees them. Lookups ignore permissions.

    Args:
        own: the agent of this process. It differs from the caller's if an edge forwarded the request.

    Attributes:
        node: the node on which the client registers.
    """

    def __init__(self, caller: Caller, own: AgentInfo) -> None:
        self.caller: Final = caller
        self.node: Final = caller.agent
        self._own: Final = own
        origin = EXTERNAL_ORIGIN if caller.is_hidden else caller.origin
        self._client: Final = Client(caller.agent, origin, caller.is_local)

    def of_host(self) -> AgentScope:
        """Return the scope of a client on the agent's own host."""
        caller = replace(self.caller, address=self.caller.agent_address, place="host", is_hidden=False)
        return AgentScope(caller, self._own)

    # Lookups

    def find_service(self, plan: BatchPlan, id: str, action: Action = "read") -> str:
        """Return the node of the service that an ID refers to, or :attr:`node` if there is none."""
        return self._find(plan, "service", id, action)

    def find_check(self, plan: BatchPlan, id: str, action: Action = "read") -> str:
        """Return the node of the check that an ID refers to, or :attr:`node` if there is none."""
        return self._find(plan, "check", id, action)

    def _find(self, plan: BatchPlan, kind: IdKind, id: str, action: Action) -> str:
        here = _owner_at(plan, kind, id, self.caller.agent)
        if here is not None and here.origin == self._client.origin:
            return here.node
        owners = self._owners(plan, kind, id)
        owner = ownership.resolve(list(owners.values()), self._client, action)
        if owner is None:
            return self.node
        is_borrowed = owner.node != self.caller.agent and owner.origin != self._client.origin
        if is_borrowed and kind == "check" and _has_shared_service(plan, owner.node, id):
            return self.node
        if owner == here and self._had_replica(plan, kind, id, owner):
            return NOWHERE
        return owner.node

    def _had_replica(self, plan: BatchPlan, kind: IdKind, id: str, owner: Owner) -> bool:
        """Return whether the client is remote and means its own replica, which was recently removed."""
        if self._client.local:
            return False
        entry = _entry(plan, kind, id, owner.node)
        service_id = entry.service_id if isinstance(entry, CheckRecord) else id
        return plan.key(OwnerIndex(plan, "service", service_id).former_key(self._client.origin)) is not None

    def _owners(self, plan: BatchPlan, kind: IdKind, id: str) -> dict[str, Owner]:
        """Return the owners that :mod:`ownership` needs, by node."""
        index = OwnerIndex(plan, kind, id)
        owners = {owner.node: owner for owner in (*index.sample(), *index.of_origin(self._client.origin))}
        owners.pop(CLUSTER, None)
        for owner in (_owner_at(plan, kind, id, self.caller.agent), self._cluster_owner(plan, kind, id)):
            if owner is not None:
                owners[owner.node] = owner
        return owners

    def _cluster_owner(self, plan: BatchPlan, kind: IdKind, id: str) -> Owner | None:
        """Describe the entry on the cluster node. If it has no origin, an address that is a known host's stands in."""
        entry = _entry(plan, kind, id, CLUSTER)
        if entry is None:
            return None
        marker = OwnerIndex(plan, kind, id).get("", CLUSTER)
        owner = Owner(CLUSTER, shared=marker is not None and marker.shared)
        record = (
            entry if isinstance(entry, ServiceRecord) else PlannedCatalog(plan).service_at(entry.label, entry.instance)
        )
        spec = None if record is None else _spec(plan.store, record)
        if record is None or spec is None:
            return owner
        origin, address = record.origin, spec.addresses[0]
        is_default = _has_default_id(record, spec)
        if address == self._client.origin or (not origin and is_default and _is_agent_address(plan.store, address)):
            origin = address
        return replace(owner, origin=origin, private=is_default and bool(origin))

    def lists(self, plan: BatchPlan, record: ServiceRecord, spec: Instance) -> bool:
        """Return whether the agent lists a service with a cluster-wide ID. Its clients might remove another host's."""
        host = record.origin or spec.addresses[0]
        if host in (self._client.origin, self.caller.agent_address):
            return True
        return self.find_service(plan, record.id) == CLUSTER and not _is_agent_address(plan.store, host)

    def other_nodes(self, plan: BatchPlan, kind: IdKind, id: str) -> list[str]:
        """Return some of the nodes that have an ID, for an error message."""
        return sorted(self._owners(plan, kind, id))

    # Registration

    def register(self, catalog: CatalogPlan, registration: ServiceRegistration, *, replace_checks: bool) -> None:
        """Register a service. It replaces the entry that the same client registered through another agent."""
        if self.caller.is_hidden and not registration.address:
            reject(f"Address {self.caller.address_rule}")
        node, predecessor = self._placement(catalog.plan, registration)
        self.ensure_node(catalog, node)
        local = node == self.node and self.caller.is_local
        address = registration.address or self._default_address()
        inherits = local and not registration.address and address == self.caller.agent_address
        origin = self._client.origin
        placed = replace(
            registration,
            record=replace(
                registration.record, node=node, origin=origin, local=local, file_agent=self.caller.file_agent
            ),
            address="" if inherits else address,
            checks=tuple(self.owned(check, node) for check in registration.checks),
            caller=self.caller,
        )
        service_plan.put_service(catalog, placed, replace_checks=replace_checks, predecessor=predecessor)

    def deregister(self, catalog: CatalogPlan, record: ServiceRecord) -> None:
        """Remove a service."""
        if not self._client.local and record.origin == self._client.origin:
            service_plan.remember_owner(catalog, record)
        service_plan.remove_service(catalog, record)

    def register_check(self, catalog: CatalogPlan, check: CheckRecord) -> None:
        """Register a check. A node check replaces the one that the client registered remotely at another agent.

        That one would otherwise expire, and take the services of its agent out of DNS. One with a cluster-wide ID is
        replaced too, unless another agent runs it.
        """
        if not check.label and check.node != CLUSTER and (previous := self._former_node_check(catalog, check.id)):
            here = _owner_at(catalog.plan, "check", check.id, check.node)
            node = ownership.destination([here] if here else [], self._client, Owner(previous.node))
            check = replace(check, node=node, instance=node)
            if node != previous.node:
                check_plan.remove_check(catalog, previous)
                if previous.kind == check.kind:
                    check = replace(check, status=previous.status, output=previous.output)
        self.ensure_node(catalog, check.node)
        check_plan.put_check(catalog, self.owned(check, check.node))

    def _former_node_check(self, catalog: CatalogPlan, id: str) -> CheckRecord | None:
        owners = OwnerIndex(catalog.plan, "check", id).of_origin(self._client.origin)
        checks = [catalog.check(owner.node, id) for owner in owners if not owner.local and owner.node != self.node]
        if (clusterwide := catalog.check(CLUSTER, id)) is not None and clusterwide.agent in ("", self.node):
            checks.append(clusterwide)
        return next((check for check in checks if check is not None and not check.label), None)

    def owned(self, check: CheckRecord, node: str) -> CheckRecord:
        """Return a check as this client's, on ``node``."""
        if node == CLUSTER:
            return replace(check, node=node)
        return replace(check, node=node, origin=self._client.origin, locality=self.caller.place)

    def may_remove(self, entry: ServiceRecord | CheckRecord) -> bool:
        """Return false if an agent's files try to remove an entry that another client has registered since."""
        return not self.caller.from_file or entry.file_agent == self.caller.agent

    def _default_address(self) -> str:
        """Return the address of the client's host. A loopback address is the last resort."""
        origin = self._client.origin
        return self.caller.address if _is_loopback(origin) and not _is_loopback(self.caller.address) else origin

    def _placement(self, plan: BatchPlan, registration: ServiceRegistration) -> tuple[str, ServiceRecord | None]:
        """Return the node of a registration, and the entry on another node that it replaces."""
        id, client = registration.record.id, self._client
        here = _owner_at(plan, "service", id, client.agent)
        own = here if here is not None and here.origin == client.origin else None
        if own is None and not self.caller.from_file:  # files belong to one agent
            address = registration.address or self._default_address()
            candidates = OwnerIndex(plan, "service", id).of_origin(client.origin)
            own = ownership.predecessor(candidates, client, ownership.endpoint(address, registration.port))
        clusterwide = find_service(plan.key, CLUSTER, id)
        adopted = clusterwide if clusterwide and self._may_adopt(plan, clusterwide, registration) else None
        previous = own or (Owner(CLUSTER) if adopted else None)
        node = ownership.destination([here] if here else [], client, previous)
        if own is not None and own.node != node:
            return node, find_service(plan.key, own.node, id)
        return node, None if node == CLUSTER else adopted

    def _may_adopt(self, plan: BatchPlan, record: ServiceRecord, registration: ServiceRegistration) -> bool:
        """Return whether an entry on the cluster node is this client's."""
        if record.origin == self._client.origin or (spec := _spec(plan.store, record)) is None:
            return True
        address = spec.addresses[0]
        if _is_loopback(address) and not record.origin and not registration.address:
            return self.caller.place == "host"  # an entry without an origin has the address that its client called
        if address == (registration.address or self._default_address()):
            return True
        if not record.origin and not registration.address and address == self.caller.address:
            return True
        host = record.origin or address
        if host == self._client.origin:
            return True
        # A cluster-wide ID named one service, which may return at another address. Keeping both would leave a ghost.
        if record.label != registration.record.label or self.caller.from_file or _has_default_id(record, spec):
            return False
        marker = OwnerIndex(plan, "service", record.id).get("", CLUSTER)
        return marker is None and not _is_agent_address(plan.store, host)

    def ensure_node(self, catalog: CatalogPlan, name: str) -> None:
        """Register the caller's agent if it is ``name`` and has not done so itself yet, as just after its start."""
        if name != self.node:
            return
        node, own = catalog.node(name), self._own
        if node is not None and node.role:
            return
        if node is not None and not node.left and node.address != self.caller.agent_address:
            reject(
                f"Cannot register on agent {name}, because a catalog node has the same name: "
                "remove that node with /v1/catalog/deregister",
                409,
            )
        if name == own.name:
            locality = placement.to_consul(own.locality)
            node_plan.put_agent(
                catalog, NodeRecord(name, own.address, meta=own.meta, role=own.role, url=own.url, locality=locality)
            )
        else:
            node_plan.put_agent(catalog, NodeRecord(name, self.caller.agent_address, role="edge"))


def _entry(plan: BatchPlan, kind: IdKind, id: str, node: str) -> ServiceRecord | CheckRecord | None:
    return find_service(plan.key, node, id) if kind == "service" else check_by_id(plan.key, node, id)


def _owner_at(plan: BatchPlan, kind: IdKind, id: str, node: str) -> Owner | None:
    """Return the owner of an entry on an agent. Entries from ``catalog/register`` are not in the index."""
    entry = _entry(plan, kind, id, node)
    if entry is None:
        return None
    return OwnerIndex(plan, kind, id).get(entry.origin, node) or Owner(node, entry.origin)


def _has_shared_service(plan: BatchPlan, node: str, check_id: str) -> bool:
    check = check_by_id(plan.key, node, check_id)
    owners = OwnerIndex(plan, "service", check.service_id).sample() if check and check.label else []
    return any(owner.shared for owner in owners)


def _spec(store: Store, record: ServiceRecord) -> Instance | None:
    instance = store.instance(catalog_names.NAMESPACE, record.label, instance_of(record))
    return None if instance is None else instance.spec


def _has_default_id(record: ServiceRecord, spec: Instance) -> bool:
    return ownership.is_default_id(record.id, record.name, spec.ports[0].port if spec.ports else 0)


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


def _is_agent_address(store: Store, address: str) -> bool:
    needle = b'"address":' + encode(address)  # faster than decoding every node
    return any(needle in node.value and b'"role":' in node.value for _, node in store.keys(core_keys.NODES))
