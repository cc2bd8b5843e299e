"""Plan to put back the active hosts that a rebuild or a recovery has lost, from what the hosts remember. No I/O.

The host that has seen most wins. Only an operator's choice since the loss counts more: not another change of the
service's settings, and not a host that has got the service because it asked first. A host that has served its
copy without the cluster disputes the memory of any other host.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import Put, SetService
from discovery.base.errors import NotApplied
from discovery.base.model import REPLICATED, Handover, Service, ServiceRecord, contenders, dispute, named_hosts
from discovery.base.reserved_keys import core_keys, project_keys
from discovery.cluster.store import Store


def activate(store: Store, namespace: str, service: str, host: str | None) -> list[SetService]:
    """Plan to give a service an ``active_host`` in one step."""
    record = store.service(namespace, service)
    settings = Service(namespace, service) if record is None else record.spec
    if settings.active_host == host:
        return []
    return [with_active_host(settings, host, 0 if record is None else record.mod_revision)]


def with_active_host(settings: Service, host: str | None, if_revision: int) -> SetService:
    """Return the command that changes only the ``active_host`` of some stored settings."""
    return SetService(replace(settings, active_host=host), if_revision, clears_active_host=host is None)


def begun_promotion(store: Store, record: ServiceRecord | None) -> Handover | None:
    """Return a service's handover, unless that came with the backup."""
    return Handover.of(record.spec.active_host) if record and record.mod_revision > store.base else None


def is_lost(store: Store, revision: int) -> bool:
    """Return whether a revision of an earlier history is missing in this one."""
    return store.has_lost(revision) and revision < store.base


def put_back(
    store: Store, level: int, namespace: str, active_hosts: Mapping[str, str], revision: int
) -> list[Put | SetService]:
    """Plan to restore the active hosts of some services, as a host has seen them at a lost revision.

    Raises:
        NotApplied: that depends on the outcome of a promotion.
    """
    choices = _choices(store, namespace)
    newer = [service for service in sorted(active_hosts) if choices.revisions.get(service, 0) < revision]
    if level < feature_levels.HANDOVERS:  # nothing has dated the choices, so any change since the loss may be one
        newer = [service for service in newer if not _has_changed(store, namespace, service)]
    plan: list[Put | SetService] = []
    for service in newer:
        host = _restored_host(store, namespace, service, active_hosts[service], choices.takeovers.get(service))
        promotion = begun_promotion(store, store.service(namespace, service))
        if promotion is None:
            plan += activate(store, namespace, service, host)
        elif promotion.former != host:
            raise NotApplied(f"cannot put back the active host of {service}.{namespace} during a promotion; try again")
    return [*plan, *_date(store, level, namespace, newer, revision)]


def _restored_host(
    store: Store, namespace: str, service: str, remembered: str, takeover: project_keys.Takeover | None
) -> str:
    """Return the ``active_host`` for what a host remembers. It is a dispute if several may have the latest writes."""
    if remembered == REPLICATED:
        return remembered
    hosts = named_hosts(remembered)  # a handover may have ended either way
    if takeover is not None and takeover.revision >= store.base:  # an earlier one came with the backup
        hosts += [takeover.host, *contenders(store.active_hosts.get((namespace, service)))]
    return dispute(hosts)


def note_choice(store: Store, level: int, namespace: str, services: Iterable[str]) -> list[Put]:
    """Plan to keep an operator's choice for some services from being replaced by what a host remembers."""
    return _date(store, level, namespace, services, store.revision) if store.restored else []


def note_takeover(store: Store, level: int, namespace: str, service: str, host: str) -> list[Put]:
    """Plan to note an undisputed takeover, because another host may yet bring back a promotion."""
    if not store.restored:
        return []
    choices = _choices(store, namespace)
    takeovers = choices.takeovers | {service: project_keys.Takeover(host, store.revision)}
    return _put(store, level, namespace, replace(choices, takeovers=takeovers))


def _has_changed(store: Store, namespace: str, service: str) -> bool:
    record = store.service(namespace, service)
    return record is not None and record.mod_revision > store.base


def _choices(store: Store, namespace: str) -> project_keys.Choices:
    stored = store.key(project_keys.CHOICES + namespace)
    choices = None if stored is None else core_keys.decode(stored.value, project_keys.Choices)
    return choices or project_keys.Choices()


def _date(store: Store, level: int, namespace: str, services: Iterable[str], revision: int) -> list[Put]:
    dates = dict.fromkeys(services, revision)
    if not dates:
        return []
    choices = _choices(store, namespace)
    return _put(store, level, namespace, replace(choices, revisions=choices.revisions | dates))


def _put(store: Store, level: int, namespace: str, choices: project_keys.Choices) -> list[Put]:
    if level < feature_levels.HANDOVERS:
        return []
    key = project_keys.CHOICES + namespace
    stored = store.key(key)
    return [Put(key, msgspec.json.encode(choices), if_revision=0 if stored is None else stored.mod_revision)]
