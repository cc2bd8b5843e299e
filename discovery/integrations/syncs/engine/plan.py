"""Decide which writes bring one service to its desired state, and in which order. No I/O.

A name keeps resolving throughout: new instances come before removals, and before the settings that they replace. Only
an external service is different, because it cannot have instances. The claim announces each change of the settings,
including their removal, and is deleted last, so that settings are never left without an owner.

If several owners claim a service, all compute the same settings from the claims, so they never undo each other.
"""

from typing import Final

import msgspec

from discovery.base.reserved_keys import sync_keys
from discovery.base.reserved_keys.sync_keys import ManagedSettings
from discovery.integrations.syncs.engine.model import ActualState, Body, Claim, DesiredState, is_registered

NEWEST_CLAIM: Final = 2**63  # the create revision of a claim that is not written yet
FOREIGN_SETTINGS: Final = "has settings that the sync did not create; remove them or exclude the Service"
CLAIMED_SETTINGS: Final = "has different settings from another cluster, which stay; make them equal or exclude one"


class PutInstance(msgspec.Struct, frozen=True):
    """A write that registers or updates an instance."""

    id: str
    body: Body


class DeleteInstance(msgspec.Struct, frozen=True):
    """A write that deregisters an instance."""

    id: str


class SetClaim(msgspec.Struct, frozen=True):
    """A write that stores the owner's claim, or deletes it if ``settings`` is ``None``."""

    settings: ManagedSettings | None


class SetSettings(msgspec.Struct, frozen=True):
    """A write that replaces the managed settings. The default value removes them."""

    settings: ManagedSettings


Write = PutInstance | DeleteInstance | SetClaim | SetSettings


class MirrorPlan(msgspec.Struct, frozen=True):
    """The writes for one service, in order.

    Args:
        conflict: why the service cannot get the desired settings, or empty.
        borrowed: the service relies on equal but unclaimed settings, which may be removed without notice.
    """

    writes: tuple[Write, ...] = ()
    conflict: str = ""
    borrowed: bool = False


def plan(desired: DesiredState, actual: ActualState) -> MirrorPlan:
    """Return the writes that turn ``actual`` into ``desired``."""
    changed = [
        PutInstance(id, body)
        for id, body in desired.instances.items()
        if not is_registered(body, actual.instances.get(id)) and not _is_foreign(id, actual)
    ]
    puts = sorted(changed, key=lambda write: (write.body["status"] != "ready", write.id))
    deletes = [DeleteInstance(id) for id in sorted(actual.instances.keys() - desired.instances.keys())]
    wanted = None if desired.settings is None else msgspec.convert(desired.settings, ManagedSettings)
    current = actual.settings.managed
    if actual.claim is None and wanted is None:
        return MirrorPlan((*puts, *deletes))
    if actual.claim is None and not actual.other_claims and current != ManagedSettings():
        return MirrorPlan((*puts, *deletes), "" if wanted == current else FOREIGN_SETTINGS, borrowed=wanted == current)
    target = _target(wanted, actual)
    settings = [SetSettings(target)] if target != current else []
    writes: list[Write]
    if target.type == "external":
        writes = [*deletes, *settings, *puts]
    elif current.type == "external":
        writes = [*settings, *puts, *deletes]
    elif target == ManagedSettings():  # last, because the registry deletes settings only if there are no instances
        writes = [*puts, *deletes, *settings]
    else:
        writes = [*puts, *settings, *deletes]
    announced = wanted or ManagedSettings()
    if actual.claim is None or actual.claim.settings != announced:
        writes.insert(0, SetClaim(announced))
    if wanted is None:
        return MirrorPlan((*writes, SetClaim(None)))
    return MirrorPlan(tuple(writes), "" if target.includes(wanted) else CLAIMED_SETTINGS)


def collisions(desired: DesiredState, actual: ActualState) -> list[str]:
    """Return a message if instances are left out because another client has their IDs."""
    ids = sorted(id for id in desired.instances if _is_foreign(id, actual))
    return [f"another client has registered {id}; deregister it to let the sync register its own" for id in ids[:1]]


def _is_foreign(id: str, actual: ActualState) -> bool:
    return id in actual.revisions and id not in actual.instances


def additions(desired: DesiredState, actual: ActualState) -> tuple[Write, ...]:
    """Return the writes of :func:`plan` that add what is missing, without replacing or removing the owner's data."""
    wanted = None if desired.settings is None else msgspec.convert(desired.settings, ManagedSettings)
    adds_settings = wanted is not None and (actual.claim is None or actual.claim.settings == wanted)
    return tuple(
        write
        for write in plan(desired, actual).writes
        if (isinstance(write, PutInstance) and write.id not in actual.revisions)
        or (isinstance(write, SetClaim | SetSettings) and adds_settings)
    )


def unfinished(actual: ActualState) -> ManagedSettings | None:
    """Return the settings that the owner's claim has announced, if their write may still be under way."""
    announced = actual.claim.settings if actual.claim else None
    if announced is None:
        return None
    target = _target(announced, actual)
    return target if announced == ManagedSettings() or target != actual.settings.managed else None


def _target(wanted: ManagedSettings | None, actual: ActualState) -> ManagedSettings:
    """Return the settings that follow from all claims, once the owner's claim is ``wanted``."""
    if any(claim.settings is None for claim in actual.other_claims):
        return actual.settings.managed  # a claim that an old release has stored does not say what its owner wants
    claims = list(actual.other_claims)
    if wanted is not None:
        claims.append(Claim(wanted, actual.claim.create_revision if actual.claim else NEWEST_CLAIM, 0))
    claims.sort(key=lambda claim: claim.create_revision)
    return sync_keys.merge([claim.settings for claim in claims if claim.settings is not None])
