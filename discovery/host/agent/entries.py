"""The *entries* of a host, and how to read them from the store. No I/O.

An entry is one thing that a client on the host has registered: a Consul service with its checks, a Consul node check,
or a *native* instance, which is one of ``/api/v1``. An agent keeps its entries in its record (:mod:`.record`). It sends
a *correction* if the registry has lost an entry, or has kept one wrongly. The field names are a stored format.
"""

from collections.abc import Iterator
from typing import Literal, NamedTuple

import msgspec

from discovery.base.command import Deregister
from discovery.base.model import OWN_SERVICE, HoldKind, Instance, InstanceRecord
from discovery.base.reserved_keys import catalog_names, catalog_records, core_keys
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.reserved_keys.catalog_records import LIVENESS, MAINTENANCE, CheckRecord, ServiceRecord
from discovery.base.traffic.marks import unmarked
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.cluster.store import Store

Kind = Literal["service", "check", "instance"]
Location = tuple[str, str, str]
"""The namespace, service and ID of an instance."""
Outcome = Literal["done", "changed", "gone", "full"]
"""The result of a correction. ``changed``: the stored entry is no longer the one that the correction was based on.
``gone``: somebody has deregistered the entry, so it must not be restored. ``full``: a quota is exhausted."""


class Name(NamedTuple):
    """The identity of a Consul service, a Consul check or a native instance on its agent."""

    kind: Kind
    id: str

    @classmethod
    def of_instance(cls, namespace: str, service: str, id: str) -> Name:
        """Return the name of a native instance."""
        return tuple.__new__(cls, ("instance", f"{namespace}/{service}/{id}"))  # skips a generated Python function

    def __str__(self) -> str:
        """Describe it for the log."""
        return f"{self.kind} {self.id!r}"


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A Consul service with its checks, a node check, or a native instance.

    Args:
        instance: ``None`` for a node check.
        ttl_ms: the TTL of the instance's lease; 0 if the lease was granted separately, or holds anything else.
        probes_host: a check of the native instance has its target on the agent's host.
    """

    instance: InstanceRecord | None = None
    ttl_ms: int = 0
    service: ServiceRecord | None = None
    checks: tuple[CheckRecord, ...] = ()
    probes_host: bool = False

    @property
    def created(self) -> int:
        """The revision at which it was created."""
        return self.checks[0].create if self.instance is None else self.instance.create_revision

    @property
    def lease(self) -> int:
        """The lease of its instance, or 0."""
        return 0 if self.instance is None else self.instance.lease

    @property
    def location(self) -> Location | None:
        """The location of its instance."""
        return None if self.instance is None else location_of(self.instance.spec)

    @property
    def status(self) -> str:
        """The status of its instance; empty for a node check."""
        return "" if self.instance is None else self.instance.spec.status

    @property
    def has_cluster_wide_id(self) -> bool:
        """Whether it is a Consul service that its client can reach through any agent."""
        return self.service is not None and not self.service.local

    @property
    def needs_proof(self) -> bool:
        """Whether its restoration needs a client's permission. A node's maintenance and a service file do not."""
        is_maintenance = self.instance is None and self.checks[0].kind == MAINTENANCE
        return not (is_maintenance or self.is_from_file)

    @property
    def is_from_file(self) -> bool:
        """Whether a service file defines it."""
        if self.instance is None:
            return bool(self.checks[0].file_agent)
        return self.service is not None and bool(self.service.file_agent)

    @property
    def is_container(self) -> bool:
        """Whether it is a container, which the heartbeats of a tracker or an attendant keep registered."""
        return self.instance is not None and self.is_renewed_by_client and CONTAINER_ID in dict(self.instance.spec.meta)

    @property
    def is_renewed_by_client(self) -> bool:
        """Whether it depends on its client's heartbeats. The agent renews an instance that has checks."""
        return self.service is None and self.instance is not None and self.instance.spec.checks is None

    def is_from_backup(self, store: Store) -> bool:
        """Return whether a stored entry came back with the last restore, and has not got a new lease since."""
        return self.created <= store.base and (not self.lease or store.is_restored_lease(self.lease))

    def is_on(self, agent: str) -> bool:
        """Return whether an agent may remove this entry and report its checks.

        This is wider than :meth:`belongs_to`. A service stops belonging to its agent when its client reports a check
        through another agent, but it stays on the first agent's node.
        """
        if self.instance is None:
            return self.belongs_to(agent) or self.checks[0].file_agent == agent
        owners = () if self.service is None else (self.service.node, self.service.file_agent)
        return self.belongs_to(agent) or agent in owners

    def belongs_to(self, agent: str) -> bool:
        """Return whether this entry lives and dies with an agent's host, so that the agent records and restores it.

        Two kinds of instance never do. One without a lease and without checks of the host is configuration, wherever
        its client ran. One with a shared lease must stay expired, because that lease may also have held a lock.
        """
        if self.instance is None:
            check = self.checks[0]
            if check.kind == MAINTENANCE:
                return True
            return check.kind != LIVENESS and catalog_records.is_maintained_by(check, agent)
        spec = self.instance.spec
        if self.service is not None:
            return spec.host == agent if self.service.node == catalog_names.CLUSTER_NODE else self.service.local
        if spec.host != agent or spec.is_mirrored or spec.node or (spec.namespace, spec.service) == OWN_SERVICE:
            return False
        if spec.checks is not None and spec.checks.node != agent:
            return False
        return self.ttl_ms > 0 if self.instance.lease else self.probes_host


class Correction(msgspec.Struct, frozen=True):
    """A change that makes the registry agree with a host. It is the body of ``POST agents/NAME/corrections``.

    Args:
        action: register ``entry``, remove the stored entry, record the results in the TTL checks of ``entry``, or put
            back the holds of ``entry`` without registering it.
        history, created: the history and :attr:`Entry.created` of the stored entry that it changes; 0 if there is none.
        is_inherited: ``entry`` is from before a restore, so the registry has no record of why it lacks the entry.
        voucher: stands for the token that registered ``entry`` (:mod:`discovery.api.agents.vouchers`).
        declared_on: it delivers a declaration, provided that the stored instance has this revision; 0 if there is none.
        removal: the client's own deregistration.
        is_new_process: ``entry`` is not the process that the registry has lost, so the drains of that one end.
        may_follow_removal: the host may have removed the entry without learning of it.
    """

    action: Literal["restore", "remove", "report", "hold"]
    name: Name
    history: str
    created: int = 0
    entry: Entry = Entry()
    is_inherited: bool = False
    voucher: str = ""
    declared_on: int | msgspec.UnsetType = msgspec.UNSET
    removal: Deregister | msgspec.UnsetType = msgspec.UNSET
    is_new_process: bool | msgspec.UnsetType = msgspec.UNSET
    may_follow_removal: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_declared(self) -> bool:
        """Whether it delivers a declaration."""
        return self.declared_on is not msgspec.UNSET


def location_of(spec: Instance) -> Location:
    """Return the location of an instance."""
    return spec.namespace, spec.service, spec.id


def read(store: Store, agent: str, name: Name) -> Entry | None:
    """Return the stored entry that an agent's clients know by a name. It may belong to another host."""
    if name.kind == "check":
        check = catalog_records.check_by_id(store.key, agent, name.id)
        return None if check is None or check.label else Entry(checks=(check,))
    if name.kind == "instance":
        namespace, service, id = [*name.id.split("/", 2), "", ""][:3]
        record = _registered(store, namespace, service, id)
        if record is None:
            return None
        return Entry(record, _own_ttl_ms(store, record.lease), probes_host=probes_host(store, agent, record.spec))
    for node in (agent, catalog_names.CLUSTER_NODE):
        found = catalog_records.service_by_id(store.key, catalog_names.service_id_key(node, name.id))
        if found is None:
            continue
        record = _registered(store, catalog_names.NAMESPACE, found.label, catalog_records.instance_of(found))
        if record is not None:
            return Entry(record, service=found, checks=checks_of(store, found.label, record.spec.id))
    return None


def _registered(store: Store, namespace: str, service: str, id: str) -> InstanceRecord | None:
    """Return a stored instance without its marks, which a host must neither compare nor restore."""
    record = store.instance(namespace, service, id)
    if record is None or not record.spec.marks:
        return record
    return msgspec.structs.replace(record, spec=unmarked(record.spec))


def read_file_check(store: Store, agent: str, name: Name) -> Entry | None:
    """Return a check from an agent's files as an entry of its own, even if it belongs to a service."""
    if name.kind != "check":
        return None
    for node in (agent, catalog_names.CLUSTER_NODE):
        check = catalog_records.check_by_id(store.key, node, name.id)
        if check is not None and check.file_agent == agent:
            return Entry(checks=(check,))
    return None


def _own_ttl_ms(store: Store, lease: int) -> int:
    """Return the TTL of a lease that was granted with its instance and holds nothing else, or else 0."""
    terms = store.lease_terms().get(lease)
    if terms is None or not terms.implicit or store.lease_weight(lease) != 1:
        return 0
    return terms.ttl_ms


def probes_host(store: Store, agent: str, spec: Instance) -> bool:
    """Return whether a check of an instance probes the agent's host.

    The flag ``local`` is not enough: a node sets it only if no other node is allowed to probe the target.
    """
    if spec.checks is None:
        return False
    if spec.checks.local:
        return True
    node = catalog_records.find_node(store.key, agent)
    targets = {check.target or spec.addresses[check.place] for check in spec.checks.items if check.alias is None}
    return (node is not None and node.address in targets) or any(map(is_loopback, targets))


def checks_of(store: Store, label: str, instance: str) -> tuple[CheckRecord, ...]:
    """Return the checks of an instance, or those of the node ``instance`` if ``label`` is empty."""
    stored = store.keys(core_keys.key(catalog_names.CHECKS, label, instance) + "/")
    return tuple(check for key, value in stored if (check := catalog_records.check_at(key, value)) is not None)


def name_of(store: Store, spec: Instance) -> Name:
    """Return the name of a stored instance."""
    if spec.namespace == catalog_names.NAMESPACE:
        stored = store.key(core_keys.key(catalog_names.SERVICES, spec.service, spec.id))
        service = None if stored is None else catalog_records.service_at(spec.service, spec.id, stored)
        if service is not None:
            return Name("service", service.id)
    return Name.of_instance(spec.namespace, spec.service, spec.id)


def candidates(store: Store, agent: str) -> Iterator[Name]:
    """Yield the names of the stored entries that may belong to an agent."""
    yield from (Name("check", check.id) for check in checks_of(store, "", agent))
    specs = (record.spec for record in store.all_instances() if agent in (record.spec.host, record.spec.node))
    yield from (name_of(store, spec) for spec in specs)


def check_subject(key: str) -> tuple[str, str, str]:
    """Return the label, the instance or node, and the ID in the key of a check."""
    label, instance, id = [*core_keys.parts(key, catalog_names.CHECKS), "", ""][:3]
    return label, instance, id


def missing_holds(store: Store, spec: Instance) -> set[HoldKind]:
    """Return the holds that a recorded instance shows, and that a store does not have for it or its host."""
    if spec.declared is None:
        return set()
    kinds = set(spec.declared.holds) - set(store.intent(*location_of(spec)).holds)
    if spec.agent.lower() in store.held_hosts:
        kinds.discard("host_maintenance")
    return kinds
