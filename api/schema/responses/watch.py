"""The response types for a watch."""

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.services import SettingsView


class WatchLine(msgspec.Struct, gc=False):
    """A change (``put`` or ``delete``), a marker (``synced`` or ``progress``), or the ``end`` of the watch.

    Only a change has a ``resource``, which decides its other fields. ``more`` is present unless it is the last change
    of its revision.
    """

    kind: str
    revision: int
    resource: str | UnsetType = UNSET
    site: str | UnsetType = UNSET
    stale: bool | UnsetType = UNSET
    key: str | UnsetType = UNSET
    namespace: str | UnsetType = UNSET
    service: str | UnsetType = UNSET
    id: str | UnsetType = UNSET
    instance: InstanceView | UnsetType = UNSET
    value_base64: str | UnsetType = UNSET
    lease: str | UnsetType | None = UNSET
    create_revision: int | UnsetType = UNSET
    version: int | UnsetType = UNSET
    settings: SettingsView | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    detail: str | UnsetType = UNSET
    more: bool | UnsetType = UNSET
