"""The response types for instance events."""

from typing import Annotated, get_args

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.enums import known
from discovery.base.model import EventKind, MarkEventKind, Suspicion


class EventContainer(msgspec.Struct, gc=False):
    """The container that an event is about. ``address`` is its cluster address, or else its first one."""

    name: str
    address: str


class EventView(msgspec.Struct, gc=False):
    """An instance event. Times are in RFC 3339 format.

    Only the kinds ``suspect`` and ``cleared`` have the member ``suspect``, with the reason that starts or ends.
    """

    kind: Annotated[str, known(*get_args(EventKind), *get_args(MarkEventKind))]
    namespace: str
    service: str
    id: str
    revision: int
    time: str | None
    actor: str
    last_heartbeat: str | None
    detail: str
    planned: bool | None
    suspect: Annotated[str, known(*get_args(Suspicion))] | UnsetType = UNSET
    container: EventContainer | UnsetType = UNSET


class Events(msgspec.Struct, gc=False):
    """Instance events, oldest first."""

    events: list[EventView]
