"""The keys in which syncs record what they own. No I/O.

An *owner* is the name that the replicas of one sync share. Its keys are below ``sync/KIND/OWNER/``:

==========================  ==========================================================================
``lease/SHARD``             the ID of a lease that holds instances; attached to that lease
``replica/LEASE``           the namespaces that one replica mirrors; attached to that replica's lease.
                            That of an export also has an :class:`ExportReport`
``connected/LEASE``         empty while a replica follows the source, or the parts that it follows; short lease.
                            A JSON string says what a replica that follows all of it cannot write
``stale``                   a :class:`Stale`, while no replica does; attached to a lease of the instances
``source``                  the identity of the source, if it has one; attached to a lease of the instances
``takeover/NS/SERVICE/ID``  what became of the registration that replaced a mirrored instance; no lease
``service/NAMESPACE/NAME``  a *claim*: the settings that a Kubernetes sync wants for a service; no lease
==========================  ==========================================================================

Settings cannot have a lease. Instead, the leader removes the claims and settings of an owner that has no leased key.
"""

from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec

from discovery.base import limits, model
from discovery.base.naming import sites
from discovery.base.reserved_keys.core_keys import decode

ALL: Final = "sync/"
KUBERNETES: Final = "kubernetes"
CLUSTER: Final = "cluster"
EXPORT: Final = "kubernetes-export"
EXPORT_ID: Final = f"{ALL}{EXPORT}/id"
"""The key with the random ID by which Kubernetes objects are recognized as this registry's. It has no lease."""
ROOT: Final = f"{ALL}{KUBERNETES}/"
SITE_ROOT: Final = f"{ALL}{CLUSTER}/"
"""The prefix of the keys of the syncs that mirror sites."""
KV_BASES: Final = "sync-kv/"
"""The prefix below which each Consul sync records, by its name, the last common value of the keys that it copies."""
LEASE: Final = "lease"
REPLICA: Final = "replica"
CONNECTED: Final = "connected"
STALE: Final = "stale"
SOURCE: Final = "source"
TAKEOVER: Final = "takeover"
CLAIM: Final = "service"
NO_REPLICA: Final = "no replica of the sync is connected"
"""The reason in a stale key that the leader has written for a site."""
_YEAR_10000_S: Final = 253_402_300_800


class Stale(msgspec.Struct, frozen=True):
    """The value of a stale key: the Unix time from which no replica reaches the source, and the first error."""

    since: Annotated[float, msgspec.Meta(ge=0, lt=_YEAR_10000_S - 1)]
    reason: str = ""


class ExportReport(msgspec.Struct, frozen=True):
    """The number of instances that a replica exports from each namespace, and what Kubernetes cannot express."""

    instances: tuple[tuple[str, Annotated[int, msgspec.Meta(ge=0)]], ...] = ()
    warnings: tuple[str, ...] = ()


class _Replica(msgspec.Struct):
    report: ExportReport | None = None


class Port(msgspec.Struct, frozen=True, omit_defaults=True):
    """A port of a virtual service."""

    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    protocol: Literal["tcp", "udp", "sctp"]
    name: str | None = None


class ManagedSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The service settings that a sync manages, with the field names and defaults of the HTTP API."""

    type: model.ServiceType = "headless"
    virtual_ips: tuple[str, ...] = ()
    ports: tuple[Port, ...] = ()
    external_name: str | None = None
    publish_not_ready: bool = False

    def includes(self, other: ManagedSettings) -> bool:
        """Return whether these settings equal ``other``, apart from additional addresses."""
        return _without_addresses(self) == _without_addresses(other) and set(other.virtual_ips) <= set(self.virtual_ips)


def merge(claimed: Sequence[ManagedSettings]) -> ManagedSettings:
    """Return the settings of a service, given its claims from oldest to newest.

    The oldest claim wins. Virtual services that differ from it only in their addresses add those. A claim of the
    default settings is being withdrawn, and does not count.
    """
    claimed = [settings for settings in claimed if settings != ManagedSettings()]
    if not claimed:
        return ManagedSettings()
    pooled = [other for other in claimed if _without_addresses(other) == _without_addresses(claimed[0])]
    addresses = tuple(dict.fromkeys(address for settings in pooled for address in settings.virtual_ips))
    return msgspec.structs.replace(claimed[0], virtual_ips=addresses[: limits.VIRTUAL_IPS_MAX])


def _without_addresses(settings: ManagedSettings) -> ManagedSettings:
    return msgspec.structs.replace(settings, virtual_ips=())


def stale_key(sync: str) -> str:
    """Return the key that exists while no replica of the sync ``KIND/NAME`` can reach its source."""
    return f"{ALL}{sync}/{STALE}"


def decode_stale(value: bytes) -> Stale | None:
    """Return the value of a stale key, or ``None`` if no sync wrote it."""
    return decode(value, Stale)


def current_report(replicas: Sequence[bytes]) -> ExportReport:
    """Merge the reports in some replica keys, given from oldest to newest. The key of a stopped replica lingers."""
    instances: dict[str, int] = {}
    warnings: set[str] = set()
    for value in reversed(replicas):
        replica = decode(value, _Replica)
        report = None if replica is None else replica.report
        if report is not None and any(namespace not in instances for namespace, _ in report.instances):
            instances = dict(report.instances) | instances
            warnings.update(report.warnings)
    return ExportReport(tuple(instances.items()), tuple(sorted(warnings)))


def connected_problem(value: bytes) -> str | None:
    """Return the problem in a ``connected`` key, which may be empty, or ``None`` if the replica follows only parts."""
    return decode(value, str) if value else ""


def site_sync(site: str) -> str:
    """Return the name of the sync that mirrors a site."""
    return f"{CLUSTER}/{site}"


def stale_site(key: str) -> str:
    """Return the site that a key marks as stale, or an empty string if it is another key."""
    if not key.startswith(SITE_ROOT):
        return ""
    site = key.removeprefix(SITE_ROOT).partition("/")[0]
    return site if key == stale_key(site_sync(site)) and sites.NAME.fullmatch(site) else ""


def prefix(owner: str, kind: str = KUBERNETES) -> str:
    """Return the prefix of an owner's keys."""
    return f"{ALL}{kind}/{owner}/"


def claim_key(owner: str, namespace: str, service: str) -> str:
    """Return the key of an owner's claim on a service."""
    return f"{prefix(owner)}{CLAIM}/{namespace}/{service}"


def split(key: str) -> tuple[str, str, str]:
    """Split a key of a sync into its owner's name, the kind of the key and the rest. Missing parts are empty."""
    owner, _, rest = key.removeprefix(ALL).partition("/")[2].partition("/")
    kind, _, name = rest.partition("/")
    return owner, kind, name


def claimed_service(key: str) -> tuple[str, str] | None:
    """Return the namespace and name of the service that a key claims, or ``None`` if it is not a claim."""
    if not key.startswith(ROOT):
        return None
    owner, kind, name = split(key)
    namespace, _, service = name.partition("/")
    return (namespace, service) if kind == CLAIM and all(map(model.is_label, (owner, namespace, service))) else None


def encode_claim(settings: ManagedSettings) -> bytes:
    """Return the value of a claim."""
    return msgspec.json.encode(settings)


def decode_claim(value: bytes) -> ManagedSettings | None:
    """Return the settings in a claim, or ``None`` if it holds none, like the empty claims of earlier versions."""
    return decode(value, ManagedSettings)
