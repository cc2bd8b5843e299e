"""Plan to put back the active hosts that a rebuild or a recovery has lost, from what the hosts remember. No I/O.

The host that has seen most wins. Only an operator's choice since the loss counts more: not another change of the
service's settings, and not a host that has got the service because it asked first.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import Put, SetService
from discovery.base.model import Service
from discovery.base.reserved_keys import core_keys, project_keys
from discovery.cluster.store import Store


def activate(store: Store, namespace: str, service: str, host: str | None) -> list[SetService]:
    """Plan to give a service an ``active_host`` in one step."""
    record = store.service(namespace, service)
    settings = Service(namespace, service) if record is None else record.spec
    if settings.active_host == host:
        return []
    revision = 0 if record is None else record.mod_revision
    return [SetService(replace(settings, active_host=host), revision, clears_active_host=host is None)]


def is_lost(store: Store, revision: int) -> bool:
    """Return whether a revision of an earlier history is missing in this one."""
    return store.has_lost(revision) and revision < store.base


def put_back(
    store: Store, level: int, namespace: str, active_hosts: Mapping[str, str], revision: int
) -> list[Put | SetService]:
    """Plan to restore the active hosts of some services, as a host has seen them at a lost revision."""
    chosen = _chosen(store, namespace)
    newer = [service for service in sorted(active_hosts) if chosen.get(service, 0) < revision]
    if level < feature_levels.HANDOVERS:  # nothing has dated the choices, so any change since the loss may be one
        newer = [service for service in newer if not _has_changed(store, namespace, service)]
    plan = [command for service in newer for command in activate(store, namespace, service, active_hosts[service])]
    return [*plan, *_date(store, level, namespace, newer, revision)]


def note_choice(store: Store, level: int, namespace: str, services: Iterable[str]) -> list[Put]:
    """Plan to keep an operator's choice for some services from being replaced by what a host remembers."""
    return _date(store, level, namespace, services, store.revision) if store.restored else []


def _has_changed(store: Store, namespace: str, service: str) -> bool:
    record = store.service(namespace, service)
    return record is not None and record.mod_revision > store.base


def _chosen(store: Store, namespace: str) -> dict[str, int]:
    stored = store.key(project_keys.CHOICES + namespace)
    choices = None if stored is None else core_keys.decode(stored.value, project_keys.Choices)
    return {} if choices is None else choices.revisions


def _date(store: Store, level: int, namespace: str, services: Iterable[str], revision: int) -> list[Put]:
    dates = dict.fromkeys(services, revision)
    if not dates or level < feature_levels.HANDOVERS:
        return []
    key = project_keys.CHOICES + namespace
    stored = store.key(key)
    value = msgspec.json.encode(project_keys.Choices(_chosen(store, namespace) | dates))
    return [Put(key, value, if_revision=0 if stored is None else stored.mod_revision)]
