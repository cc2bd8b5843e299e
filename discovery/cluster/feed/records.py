"""What the feed tells a DNS worker besides services and instances. No I/O.

Each record travels as an instance of the namespace ``""`` (:mod:`.catalog_keys`), which workers of every release read.
"""

from typing import Final, NamedTuple

import msgspec

from discovery.base.model import Instance
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.core_keys import NODES, SETTINGS
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.base.reserved_keys.sync_keys import SITE_ROOT
from discovery.base.traffic.hosts import NetworkedHost
from discovery.cluster.feed.catalog_keys import DNS_LOCATIONS, OWN_HOST

_host_decoder: Final = msgspec.json.Decoder(NetworkedHost)


class OwnHost(NamedTuple):
    """The host of the worker's daemon, with what only that daemon knows."""

    host: NetworkedHost | None


class AgentHost(NamedTuple):
    """The host of a node in the catalog, or ``None`` if it is gone or is no agent."""

    name: str
    host: NetworkedHost | None


class ServiceAddress(NamedTuple):
    """The address of a service, or ``None`` if it has none."""

    service: tuple[str, str]
    address: AddressRecord | None


class ConsulZone(NamedTuple):
    """Whether the cluster settings enable the Consul zone."""

    is_enabled: bool


class SiteMark(NamedTuple):
    """The key of a replica of a site's sync, or that which marks a site as stale."""

    key: str
    exists: bool


Record = OwnHost | AgentHost | ServiceAddress | ConsulZone | SiteMark


def decode(key: tuple[str, str, str], spec: Instance | None) -> Record | None:
    """Return the record that an instance carries, if any. ``spec`` is ``None`` for a removal."""
    location, store_key = key[:2], key[2]
    payload = "" if spec is None else spec.host
    if key == OWN_HOST or location == DNS_LOCATIONS[NODES]:
        host = _host_decoder.decode(payload) if payload else None
        return OwnHost(host) if key == OWN_HOST else AgentHost(store_key.removeprefix(NODES), host)
    if location == DNS_LOCATIONS[SETTINGS] and store_key == SETTINGS:
        return ConsulZone(spec is not None)
    if location == DNS_LOCATIONS[SITE_ROOT]:
        return SiteMark(store_key, spec is not None)
    if service := service_addresses.service_of(store_key):
        return ServiceAddress(service, service_addresses.read(payload.encode()))
    return None
