"""The desired and the actual state of a service, the state of a source, and the settings of a sync. No I/O."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.base.reserved_keys.sync_keys import ManagedSettings
from discovery.base.text import printable

Key = tuple[str, str]
"""The namespace and name of a service."""
Body = dict[str, Any]
CLUSTER_META_KEY: Final = "kubernetes-cluster"
"""The ``meta`` key with which the Kubernetes sync marks its instances."""
REGION_META_KEY: Final = "kubernetes-region"
"""The ``meta`` key of the instances whose locality the sync has set. All others inherit theirs."""
MESSAGE_CHARS_MAX: Final = 500
REASONS_MAX: Final = 16  # remembered per outage
_DEFAULTS: Final[Body] = {
    "addresses": [],
    "networks": [],
    "ports": [],
    "hostname": None,
    "weight": 1,
    "priority": 0,
    "dns_ttl": None,
    "tags": [],
    "meta": {},
    "locality": "",
    "warning": False,
    "mirror": None,
}


class Version(msgspec.Struct, frozen=True):
    """The revisions of an owner's instances of one service, and that of its claim.

    Args:
        ids: the only IDs that it describes, or ``None`` for all.
    """

    instances: dict[str, int] = {}
    claim: int = 0
    ids: frozenset[str] | None = None


class InstanceEvent(msgspec.Struct, frozen=True, gc=False):
    """A change of an instance in the registry."""

    namespace: str
    service: str
    id: str
    kind: str
    revision: int
    detail: str = ""
    planned: bool | None = None

    @property
    def key(self) -> Key:
        """The service of the instance."""
        return self.namespace, self.service

    @property
    def is_removal(self) -> bool:
        """Whether the instance is certain to be gone. ``check_failed`` can also be a change of its status."""
        return self.kind in ("deregistered", "expired", "revoked")


class SourceIdentity(msgspec.Struct, frozen=True):
    """The properties that distinguish one source from another.

    Args:
        name: its datacenter, if it has one. Several sources may have the same.
        ids: values that no other source has. A restore may change them.
        addresses: ``HOST:PORT`` of its servers, as the replicas reach them.
        scope: the settings that say which part of it is mirrored, and to where. A replica may only add to them.
        filters: the options by which its replicas have selected services. One replica has one.
        matches_nothing: this replica has loaded the source, and its filter selects nothing.
    """

    name: str = ""
    ids: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    scope: tuple[str, ...] = ()
    filters: tuple[str, ...] = ()
    matches_nothing: bool = False

    @classmethod
    def of(cls, name: str, ids: Iterable[str], urls: Iterable[str], scope: Iterable[str] = ()) -> SourceIdentity:
        """Return the identity of the source at these URLs."""
        addresses = {urlsplit(url).netloc.rpartition("@")[2].lower() for url in urls}
        return cls(name, tuple(sorted(set(filter(None, ids)))), tuple(sorted(addresses)), tuple(scope))

    def filtered(self, **options: Iterable[str]) -> SourceIdentity:
        """Return the identity of a replica that has these values of its filtering options."""
        words = [f"--{option} {value}" for option, values in options.items() for value in sorted(values) if value]
        return msgspec.structs.replace(self, filters=(excerpt(" ".join(words)) or "no filter",))


class SourceHealth(msgspec.Struct, frozen=True):
    """The state of a replica's connection to its source. While it starts, it is neither connected nor cut off.

    Args:
        connected: all of the source is loaded and followed.
        outage: why a part of the source cannot be followed, or empty.
        loaded: the number of an adapter's scopes that have been listed.
        followed, failing: the names of the parts in each state. A part that is still loading is in neither.
        problem: what a connected replica cannot write, or empty.
    """

    connected: bool = False
    outage: str = ""
    loaded: int = 0
    followed: frozenset[str] = frozenset()
    failing: frozenset[str] = frozenset()
    problem: str = ""


class WatchStatus(msgspec.Struct):
    """The state of one part of a source, such as one resource in one namespace.

    Attributes:
        namespace: ``""`` for all.
        connected: the part was listed, a watch was accepted, and no request has failed since.
        last_success: Unix time of the last list, event or completed watch, or ``None`` before the first list.
        errors, lists, skipped: the numbers of failed requests, complete lists, and entries that could not be decoded.
    """

    resource: str
    namespace: str = ""
    connected: bool = False
    last_success: float | None = None
    errors: int = 0
    lists: int = 0
    skipped: int = 0


class DesiredState(msgspec.Struct, frozen=True):
    """The desired state of one service in the registry.

    Args:
        settings: the request body for the service settings, or ``None`` if it needs none.
        instances: the request bodies by instance ID, without a lease.
        warnings: messages about data that could not be converted.
        withdrawn: it is empty because the source has been unreachable for too long, so it needs no confirmation.
    """

    settings: Body | None = None
    instances: dict[str, Body] = {}
    warnings: tuple[str, ...] = ()
    withdrawn: bool = False


class Claim(msgspec.Struct, frozen=True):
    """The settings that one owner wants for a service. They are ``None`` in a claim written by an earlier version."""

    settings: ManagedSettings | None
    create_revision: int
    revision: int


class StoredSettings(msgspec.Struct, frozen=True):
    """The settings of a service in the registry.

    Args:
        managed: the fields that a sync sets.
        others: the fields that only an operator sets, if they have a value.
        revision: 0 if the service has no settings.
    """

    managed: ManagedSettings = ManagedSettings()
    others: Body = {}
    revision: int = 0


class ActualState(msgspec.Struct, frozen=True):
    """One service in the registry, as one owner sees it.

    Args:
        instances: the owner's instances, in the form of :attr:`DesiredState.instances`.
        revisions: the revisions of all instances, including those of other clients.
        claim: the owner's claim.
        other_claims: the claims of other owners.
        ids: the only IDs that this state describes, or ``None`` for all.
        has_more: the owner has instances outside ``ids``.
        withdrawn: the instances that must be removed whatever the source has, so that needs no confirmation.
        others: the instances of other clients, as the API shows them. Only a read of the whole service has them.
    """

    instances: dict[str, Body] = {}
    revisions: dict[str, int] = {}
    settings: StoredSettings = StoredSettings()
    claim: Claim | None = None
    other_claims: tuple[Claim, ...] = ()
    ids: frozenset[str] | None = None
    has_more: bool = False
    withdrawn: frozenset[str] = frozenset()
    others: tuple[Body, ...] = ()

    @property
    def version(self) -> Version:
        """A value that changes whenever any process writes the owner's part of the service."""
        revisions = {id: self.revisions[id] for id in self.instances}
        return Version(revisions, self.claim.revision if self.claim else 0, self.ids)


class Owner(msgspec.Struct, frozen=True):
    """The name under which the replicas of one sync write. It is in the field ``mirror.sync`` of each instance.

    Args:
        name: an RFC 1123 label.
        meta_key: if set, instances have the name in this ``meta`` key instead, and their IDs start with ``NAME:``.
        kind: the kind of the source.
    """

    name: str
    meta_key: str = ""
    kind: str = sync_keys.KUBERNETES

    @property
    def sync(self) -> str:
        """The name of the sync, as ``KIND/NAME``."""
        return f"{self.kind}/{self.name}"

    @property
    def prefix(self) -> str:
        """The prefix of the owner's keys."""
        return sync_keys.prefix(self.name, self.kind)

    @property
    def site(self) -> str:
        """The site whose mirror namespaces the owner writes, or an empty string if it writes local namespaces."""
        return self.name if self.kind == sync_keys.CLUSTER else ""

    @property
    def has_claims(self) -> bool:
        """Whether the owner can claim the settings of services. The leader knows the claims of one kind only."""
        return self.kind == sync_keys.KUBERNETES

    def takeover_key(self, key: Key, id: str) -> str:
        """Return the key that holds the history of a record."""
        return f"{self.prefix}{sync_keys.TAKEOVER}/{key[0]}/{key[1]}/{id}"

    def may_write(self, namespace: str) -> bool:
        """Return whether the owner can have instances in a namespace, with any options."""
        return sites.split(namespace)[1] == self.site

    def owns_id(self, id: str) -> bool:
        """Return whether an instance ID may be this owner's."""
        return not self.meta_key or id.startswith(f"{self.name}:")

    def owns(self, view: Mapping[str, Any]) -> bool:
        """Return whether an instance from the API was registered by this owner."""
        if not self.meta_key:
            return bool(view.get("mirror", {}).get("sync") == self.sync)
        return "mirror" not in view and self.owns_id(view["id"]) and view["meta"].get(self.meta_key) == self.name


class Coverage(msgspec.Struct, frozen=True):
    """The namespaces that a replica mirrors: ``namespaces``, or all if that is ``None``, except ``excluded``.

    Only the Kubernetes export has a ``layout``, which is the version of its objects, and a ``report``.
    """

    namespaces: tuple[str, ...] | None = None
    excluded: tuple[str, ...] = ()
    layout: int = 0
    report: sync_keys.ExportReport | None = None

    def includes(self, namespace: str) -> bool:
        """Return whether the namespace is mirrored."""
        return namespace not in self.excluded and (self.namespaces is None or namespace in self.namespaces)


class RunSettings(msgspec.Struct, frozen=True):
    """How a sync runs.

    Args:
        ttl_s: the TTL of the leases.
        keep_stale_s: how long the last state of an unreachable source is kept; infinite for no limit.
        once: stop as soon as the registry matches the source.
        dry_run: print the writes instead of sending them. It requires ``once``.
    """

    ttl_s: float
    keep_stale_s: float = math.inf
    once: bool = False
    dry_run: bool = False


class SourceUnavailable(Exception):
    """The source cannot be read now.

    Args:
        namespace: the only namespace that is affected, or ``""`` if any may be.
    """

    def __init__(self, reason: str, namespace: str = "") -> None:
        super().__init__(reason)
        self.namespace: Final = namespace


class Outage:
    """A series of failures. The errors of one fault often alternate, so it remembers which have been reported.

    Attributes:
        reason: that of the last failure, or empty if there is no outage. Any thread may read it.
    """

    def __init__(self) -> None:
        self.reason = ""
        self._reported: tuple[str, ...] = ()

    def failed(self, reason: str) -> bool:
        """Record a failure, and return whether its reason is new in this outage."""
        self.reason = reason
        if reason in self._reported:
            return False
        self._reported = (*self._reported, reason)[-REASONS_MAX:]
        return True

    def end(self) -> bool:
        """Record a success, and return whether there was an outage."""
        had_failed, self.reason, self._reported = bool(self._reported), "", ()
        return had_failed


def excerpt(text: str) -> str:
    """Shorten text from a source and escape its control characters, for a log line or a terminal."""
    return printable(text if len(text) <= MESSAGE_CHARS_MAX else f"{text[:MESSAGE_CHARS_MAX]}...")


def mirrored_body(view: Mapping[str, Any]) -> Body:
    """Convert an instance from the API to the shortest body that registers it with its ``mirror``."""
    body = {name: view[name] for name, default in _DEFAULTS.items() if view.get(name, default) != default}
    return body | {"status": view["status"], "host": view.get("host", "")}


def pack(body: Body) -> bytes:
    """Return a body as canonical JSON, which takes a fraction of the memory."""
    return msgspec.json.encode(body, order="sorted")


def unpack(data: bytes) -> Body:
    """Reverse :func:`pack`."""
    body: Body = msgspec.json.decode(data)
    return body


def registered_body(view: Mapping[str, Any]) -> Body:
    """Convert an instance from the API to the form of :attr:`DesiredState.instances`, so that they can be compared."""
    ports = [{key: value for key, value in port.items() if value is not None} for port in view["ports"]]
    return {
        "addresses": list(view["addresses"]),
        "ports": ports,
        "status": view["status"],
        "meta": dict(view["meta"]),
        "hostname": view["hostname"],
        "host": view.get("host", ""),
        **({"locality": view.get("locality", "")} if REGION_META_KEY in view["meta"] else {}),
    }


def is_registered(desired: Body, actual: Body | None) -> bool:
    """Return whether an instance is as desired. Its host counts only if one is desired."""
    if actual is None:
        return False
    return actual == (desired if "host" in desired or "host" not in actual else {**desired, "host": actual["host"]})
