"""Instances as the client library returns them, their filters and their default ids. Free of I/O."""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NoReturn, Self

from discovery.base import limits
from discovery.base.naming import sites
from discovery.base.syntax import inputs
from discovery.base.traffic import reach
from discovery.client.errors import InvalidArgument

Status = Literal["ready", "not_ready", "draining", "maintenance"]


class ReadOnlyDict(dict[str, Any]):
    """A dict that refuses changes. Unlike a ``MappingProxyType``, it can be copied, pickled and dumped as JSON."""

    __slots__ = ()

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("this mapping is read-only, because callers share it; change a copy that dict() makes")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[type[Self], tuple[dict[str, Any]]]:
        return type(self), (dict(self),)


@dataclass(frozen=True)
class Mirror:
    """The origin of an instance that a sync has copied from another site or registry.

    Attributes:
        sync: the sync that owns the instance, as ``KIND/NAME``.
        node, node_address, id, name: its Consul node, service ID and service name in the source, or empty strings.
    """

    sync: str
    node: str = ""
    node_address: str = ""
    id: str = ""
    name: str = ""

    @classmethod
    def from_json(cls, view: Mapping[str, Any]) -> Self:
        """Convert the ``mirror`` field of an instance."""
        return cls(
            sync=view["sync"],
            node=view.get("node", ""),
            node_address=view.get("node_address", ""),
            id=view.get("id", ""),
            name=view.get("name", ""),
        )


@dataclass(frozen=True)
class Instance:
    """A registered instance of a service.

    Attributes:
        port: the unnamed port, or else the first one, or ``None`` if the instance has no port.
        ports: the named ports.
        host: the name of the agent on its host, or an empty string.
        locality: ``REGION/ZONE``, ``REGION`` or an empty string.
        mirror: its origin, or ``None`` if it was registered at this site.
        suspect: why it is suspect, such as ``host`` (silent) or ``port`` (closed), or an empty string.
    """

    namespace: str
    service: str
    id: str
    addresses: tuple[str, ...]
    port: int | None = None
    ports: Mapping[str, int] = field(default_factory=dict, hash=False)
    status: Status = "ready"
    tags: tuple[str, ...] = ()
    meta: Mapping[str, str] = field(default_factory=dict, hash=False)
    weight: int = 1
    priority: int = 0
    host: str = ""
    locality: str = ""
    mirror: Mirror | None = None
    suspect: str = ""
    _runs_on_host: bool = field(default=True, repr=False, compare=False)

    @classmethod
    def from_json(cls, view: Mapping[str, Any]) -> Self:
        """Convert an instance from the API. Its mappings are read-only, because a cache shares it between callers."""
        ports = sorted(view["ports"], key=lambda port: bool(port.get("name")))  # the unnamed port first
        return cls(
            namespace=view["namespace"],
            service=view["service"],
            id=view["id"],
            addresses=tuple(view["addresses"]),
            port=ports[0]["port"] if ports else None,
            ports=ReadOnlyDict({port["name"]: port["port"] for port in reversed(ports) if port.get("name")}),
            status=view["status"],
            tags=tuple(view["tags"]),
            meta=ReadOnlyDict(view["meta"]),
            weight=view["weight"],
            priority=view["priority"],
            host=view.get("host", ""),
            locality=view.get("locality", ""),
            mirror=Mirror.from_json(view["mirror"]) if view.get("mirror") else None,
            suspect=view.get("suspect", ""),
            # The Consul node of a remote client's service is only the agent that it called.
            _runs_on_host=view.get("local", False) or view.get("host") != view.get("node"),
        )

    @property
    def site(self) -> str:
        """The site that it was mirrored from, or an empty string if it belongs to this site."""
        _, site = sites.split(self.namespace)
        return site

    @property
    def agent(self) -> str:
        """The name by which the selection policy reads :attr:`host`."""
        return self.host

    @property
    def is_suspect(self) -> bool:
        """Whether it gets no traffic while other instances can take it."""
        return bool(self.suspect)

    @property
    def address(self) -> str:
        """The first address: an IP address or a host name."""
        return self.addresses[0] if self.addresses else ""

    def endpoint(self, port_name: str | None = None) -> str:
        """Return ``HOST:PORT`` for a URL, with an IPv6 address in brackets. Raises :class:`InvalidArgument`."""
        port = self.port if port_name is None else self.ports.get(port_name.lower())
        if port is None:
            named = f" named {port_name!r}" if port_name else ""
            raise InvalidArgument(f"instance {self.id} of {self.service} has no port{named}")
        return inputs.join_host_port(self.address, port)


def reach_of(viewpoint: reach.Viewpoint, instance: Instance) -> reach.Reach:
    """Return the addresses of an instance that a caller gets, and why."""
    host = instance.host if instance._runs_on_host else ""
    viewpoint = viewpoint.for_service(instance.namespace, instance.service)
    return reach.decide(viewpoint, instance.addresses, instance.meta, host, is_other_site=bool(instance.site))


def seen_from(viewpoint: reach.Viewpoint | None, instances: list[Instance]) -> list[Instance]:
    """Return the instances with the addresses and marks that they have for a caller, except those withheld."""
    if viewpoint is None:
        return instances
    seen = []
    for instance in instances:
        addresses, reason = reach_of(viewpoint, instance)
        is_on_silent_peer = instance.host in viewpoint.silent_peers and instance._runs_on_host and not instance.mirror
        if reason == "overlay" and is_on_silent_peer:
            seen.append(replace(instance, addresses=addresses, suspect="host"))
        elif addresses == instance.addresses:
            seen.append(instance)
        elif addresses:
            seen.append(replace(instance, addresses=addresses))
    return seen


def tag_set(tags: str | Iterable[str]) -> frozenset[str]:
    """Return the tags of a filter, which may be one string or an iterator."""
    return frozenset([tags] if isinstance(tags, str) else tags)


def select(
    instances: Iterable[Instance], status: Status | None, tags: str | Iterable[str], meta: Mapping[str, str] | None
) -> list[Instance]:
    """Return the instances that have the status (any if ``None``), all the tags and all the metadata pairs."""
    required = tag_set(tags)
    pairs = (meta or {}).items()
    return [
        instance
        for instance in instances
        if status in (None, instance.status) and required.issubset(instance.tags) and pairs <= instance.meta.items()
    ]


def unique_id(host: str, port: int | None) -> str:
    """Return an instance id for a host name or address and a port. It is a DNS label, and stable across restarts.

    A digest replaces whatever part of the host does not fit, so that similar hosts get different ids.
    """
    name = re.sub(r"[^a-z0-9-]", "-", host.lower()).strip("-")
    suffix = "" if port is None else f"-{port}"
    if not name or not host.isascii() or len(name + suffix) > limits.LABEL_CHARS_MAX:
        digest = hashlib.sha256(host.encode(errors="replace")).hexdigest()[:8]
        suffix = f"-{digest}{suffix}"
    prefix = name[: limits.LABEL_CHARS_MAX - len(suffix)] or "host"
    return prefix + suffix
