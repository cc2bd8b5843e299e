"""The response types for instances."""

from typing import Annotated, get_args

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.enums import known
from discovery.api.schema.responses.leases import LeaseView
from discovery.api.schema.responses.services import PortView, SettingsView
from discovery.base.model import Suspicion


class CheckView(msgspec.Struct, gc=False, kw_only=True):
    """A health check. Durations are in seconds. Options that are unset or belong to another type are omitted."""

    type: str
    address: str | UnsetType = UNSET
    port: int | UnsetType = UNSET
    interval: float | int | None
    timeout: float | int | None
    success_threshold: int
    failure_threshold: int
    on_failure: str
    path: str | UnsetType = UNSET
    service: str | UnsetType = UNSET
    target: str | UnsetType = UNSET
    method: str | UnsetType = UNSET
    headers: dict[str, str] | UnsetType = UNSET
    body: str | UnsetType = UNSET
    warning_statuses: tuple[int, ...] | UnsetType = UNSET
    tls: bool | UnsetType = UNSET
    tls_server_name: str | UnsetType = UNSET
    tls_skip_verify: bool | UnsetType = UNSET
    alias: dict[str, str] | UnsetType = UNSET


class MirroredCheckView(msgspec.Struct, gc=False, omit_defaults=True, kw_only=True):
    """The last result of a check that runs in the source. ``of_node`` marks a check of the node."""

    id: str
    name: str = ""
    status: str
    of_node: bool = False


class MirrorView(msgspec.Struct, gc=False, omit_defaults=True):
    """The origin of a mirrored instance. ``sync`` names its owner as KIND/NAME. Empty members are omitted."""

    sync: str
    node: str = ""
    node_address: str = ""
    node_meta: dict[str, str] = {}
    id: str = ""
    name: str = ""
    checks: list[MirroredCheckView] = []


class ConsulView(msgspec.Struct, gc=False):
    """The node, service ID and service name of an instance that was registered through the Consul API."""

    node: str
    node_address: str
    id: str
    name: str


class InstanceView(msgspec.Struct, gc=False):
    """An instance with its lease (null if it has none) and DNS names.

    ``addresses`` are IP addresses, or one host name. ``networks`` has the network of each address, and is omitted if no
    address has one. ``checks`` is omitted if there are none. ``warning`` is present if a check warns, and ``node`` if
    the instance is on a Consul node. ``notes`` is in the response to a write that has less effect than it asked for.
    ``host`` and ``locality`` say where the instance runs, and are omitted if unknown. ``mirror`` is present if a sync
    has copied the instance. ``dns`` has the names of its service and its own, and is empty in a mirror namespace.
    ``local`` is present if a client on the host of its Consul node has registered it.
    ``holds`` is present if an operator has set any, and ``inactive`` if its service has another active host.
    ``own_status`` is then the status without those.
    ``status_reported`` is present if its client has reported its own status, so that no operator can make it ready.
    ``suspect`` is present while its ``host`` does not respond, or its ``port`` has closed.
    ``has_failed`` is present in an overview if it has been suspect for long enough to count as failed.
    ``consul`` and ``service_address`` are present only if the query parameter of that name asks for them.
    """

    namespace: str
    service: str
    id: str
    addresses: tuple[str, ...]
    ports: tuple[PortView, ...]
    hostname: str | None
    weight: int
    priority: int
    dns_ttl: int | None
    tags: tuple[str, ...]
    meta: dict[str, str]
    status: str
    lease: LeaseView | None
    created_revision: int
    revision: int
    dns: tuple[str, ...]
    networks: tuple[str | None, ...] | UnsetType = UNSET
    checks: tuple[CheckView, ...] | UnsetType = UNSET
    warning: bool | UnsetType = UNSET
    node: str | UnsetType = UNSET
    host: str | UnsetType = UNSET
    locality: str | UnsetType = UNSET
    mirror: MirrorView | UnsetType = UNSET
    local: bool | UnsetType = UNSET
    holds: tuple[str, ...] | UnsetType = UNSET
    own_status: str | UnsetType = UNSET
    suspect: Annotated[str, known(*get_args(Suspicion))] | UnsetType = UNSET
    status_reported: bool | UnsetType = UNSET
    inactive: bool | UnsetType = UNSET
    notes: tuple[str, ...] | UnsetType = UNSET
    consul: ConsulView | UnsetType = UNSET
    service_address: str | UnsetType = UNSET
    has_failed: bool | UnsetType = UNSET


class Instances(msgspec.Struct, gc=False, kw_only=True):
    """A page of instances. The list of one service has its ``settings`` if it has a selection policy.

    ``address_owner`` is the service whose service address is ``?address=``, even if it has no instance.
    """

    settings: SettingsView | UnsetType = UNSET
    instances: list[InstanceView]
    revision: int
    next: str | UnsetType = UNSET
    address_owner: str | UnsetType = UNSET
