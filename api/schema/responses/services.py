"""The response types for namespaces, services and their settings."""

from typing import Annotated, get_args

import msgspec
from msgspec import UNSET, UnsetType

from discovery.api.schema.responses.enums import known
from discovery.base.model import ServiceType


class Namespaces(msgspec.Struct, gc=False):
    """A page of namespaces. ``next`` is present only if there are more."""

    namespaces: list[str]
    next: str | UnsetType = UNSET


class ServiceCount(msgspec.Struct, gc=False):
    """A service in a list, with its instance counts. ``braked`` counts expired instances kept by ``min_healthy``."""

    name: str
    instances: int
    ready: int
    braked: int


class Services(msgspec.Struct, gc=False):
    """A page of services."""

    services: list[ServiceCount]
    revision: int
    next: str | UnsetType = UNSET


class PortView(msgspec.Struct, gc=False):
    """A port."""

    name: str | None
    port: int
    protocol: str


class SettingsView(msgspec.Struct, gc=False, kw_only=True):
    """The settings of a service. ``split`` has the share of each tag in percent."""

    type: Annotated[str, known(*get_args(ServiceType))]
    virtual_ips: tuple[str, ...]
    ports: tuple[PortView, ...]
    external_name: str | None
    dns_ttl: int | None
    default_ttl: float | int | None
    publish_not_ready: bool
    min_healthy: float | None
    brake_timeout: float | int | None
    prefer: tuple[str, ...]
    prefer_min: int
    use_priority: bool
    use_weight: bool
    max_addresses: int
    split: dict[str, float | int]
    failover: tuple[str, ...]
    aliases: tuple[str, ...]
    allow_from: tuple[str, ...]
    service_address: bool | None
    active_host: str | None


class _NamedSettings(SettingsView):
    # Not keyword-only, so they come before the inherited fields in the JSON.
    namespace: str
    name: str


class ServiceView(_NamedSettings, kw_only=True):
    """A service with its settings and instance counts. ``braked`` counts expired instances kept by ``min_healthy``.

    ``address`` is its service address. DNS answers with that unless ``address_obstacle`` gives a reason.
    """

    address: str | None
    address_obstacle: str | None
    instances: int
    ready: int
    braked: int
    created_revision: int
    revision: int
    dns: tuple[str, ...]
    notes: tuple[str, ...] | UnsetType = UNSET


class SiteCount(msgspec.Struct, gc=False):
    """The mirrored instances of a service at one site. ``stale`` is true while its sync cannot reach the site."""

    site: str
    instances: int
    ready: int
    stale: bool


class ServiceSites(msgspec.Struct, gc=False):
    """The other sites that have instances of a service, sorted by name."""

    sites: list[SiteCount]
    revision: int
