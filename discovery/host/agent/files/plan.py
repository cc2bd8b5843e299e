"""Compare an agent's definitions with the store. No I/O.

An entry that came from a file names its agent in ``file_agent``. The store alone therefore shows what to remove, also
after a restart or a restore. Any other registration of the same ID clears that field.
"""

from collections.abc import Container, Iterable, Iterator
from typing import Final

import msgspec

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import agents, catalog_names, catalog_records, core_keys
from discovery.base.reserved_keys.catalog_records import CheckRecord, ServiceRecord
from discovery.cluster.store import Store
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Entry, Location, Name
from discovery.host.agent.files.model import Definition, Directory

KEYS_PER_PAGE: Final = 2_000


class Basis(msgspec.Struct, frozen=True):
    """The facts that decide under which node and address an agent's definitions are stored.

    If one of them changes, the agent registers all definitions again.
    """

    agent: str
    address: str
    history: str

    @classmethod
    def of(cls, store: Store, agent: agents.AgentInfo) -> Basis:
        """Return the current basis of an agent."""
        return cls(agent.name, agent.address, store.history)


def _entry(store: Store, node: str, name: Name) -> ServiceRecord | CheckRecord | None:
    if name.kind == "check":
        return catalog_records.check_by_id(store.key, node, name.id)
    return catalog_records.service_by_id(store.key, catalog_names.service_id_key(node, name.id))


def _own_entry(store: Store, basis: Basis, name: Name) -> ServiceRecord | CheckRecord | None:
    found = (_entry(store, node, name) for node in (basis.agent, catalog_names.CLUSTER_NODE))
    return next((entry for entry in found if entry is not None and entry.file_agent == basis.agent), None)


def is_registered(store: Store, basis: Basis, name: Name) -> bool:
    """Return whether the store has an entry from this agent's files."""
    return _own_entry(store, basis, name) is not None


def why_deferred(store: Store, basis: Basis, directory: Directory, id: str) -> str:
    """Return why a service must not be added or lose a check, or an empty string."""
    strays = directory.strays.items() if id in directory.deferred else ()
    reasons = (reason for other, reason in strays if not _is_from_client(store, basis, other))
    return directory.incomplete.get(id) or next(reasons, "")


def _is_from_client(store: Store, basis: Basis, id: str) -> bool:
    """Return whether a client on the agent's host has registered a service."""
    entry = _entry(store, basis.agent, Name("service", id)) if id else None
    return entry is not None and not entry.file_agent


def checked_service(store: Store, basis: Basis, name: Name) -> str | None:
    """Return the service ID of a check that is registered from this agent's files.

    The result is empty for a node check, and ``None`` if the store has no such check.
    """
    entry = _own_entry(store, basis, name)
    return entry.service_id if isinstance(entry, CheckRecord) else None


def removal(store: Store, agent: str, name: Name) -> Correction:
    """Return the correction that removes an entry from this agent's files. It needs no token but the agent's."""
    entry = entries.read(store, agent, name) or entries.read_file_check(store, agent, name)
    return Correction("remove", name, store.history, 0 if entry is None else entry.created)


def released(store: Store, basis: Basis, definitions: Iterable[Definition]) -> set[str]:
    """Return the IDs of the services that the agent has handed back to Consul, so that a sync now mirrors them."""
    return {item.service_id for item in definitions if item.label and _is_mirrored(store, basis.agent, item)}


def _is_mirrored(store: Store, agent: str, service: Definition) -> bool:
    stored = store.instance(catalog_names.NAMESPACE, service.label, catalog_names.mirror_id(agent, service.service_id))
    return stored is not None and stored.spec.mirror is not None


def outdated(recorded: Iterable[tuple[Name, Entry]], directory: Directory, known: Container[Name]) -> set[Location]:
    """Return the instances of the services that the files have removed, renamed, or moved to another address or port.

    Args:
        known: the names that the files have defined at some time. Any other may be in a file that was never valid.
    """
    defined = {item.name: item for item in directory.definitions}

    def is_outdated(name: Name, entry: Entry) -> bool:
        if name in defined:
            return not _is_at(entry, defined[name])
        return name in known or not directory.has_unread_files

    return {
        entry.location for name, entry in recorded if entry.is_from_file and entry.location and is_outdated(name, entry)
    }


def _is_at(entry: Entry, definition: Definition) -> bool:
    assert entry.service is not None
    assert entry.instance is not None
    spec = entry.instance.spec
    address = "" if entry.service.inherits_address else spec.addresses[0]
    has_ports = all(port.port in definition.ports for port in spec.ports)
    return has_ports and (spec.service, address) == (definition.label, definition.address)


def registered_names(store: Store, agent: str) -> Iterator[list[Name]]:
    """Yield the entries from an agent's files, in pages. The store may change between two pages."""
    marker = b'"file_agent":' + catalog_records.encode(agent)  # faster than decoding every record
    for prefix in (catalog_names.SERVICES, catalog_names.CHECKS):
        last = None
        while page := store.keys(prefix, last, KEYS_PER_PAGE):
            last, _ = page[-1]
            yield list(_names(prefix, (stored for _, stored in page if marker in stored.value), agent))


def _names(prefix: str, values: Iterable[KeyRecord], agent: str) -> Iterator[Name]:
    for stored in values:
        if prefix == catalog_names.SERVICES:
            service = core_keys.decode(stored.value, ServiceRecord)
            if service is not None and service.file_agent == agent:
                yield Name("service", service.id)
        else:
            check = core_keys.decode(stored.value, CheckRecord)
            if check is not None and check.file_agent == agent:
                yield Name("check", check.id)
