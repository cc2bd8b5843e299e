"""Interning of equal values, since most instances of a service have the same ports, tags and metadata.

A record with interned tuples takes a quarter of the memory. Interning does not affect the replicated state, because the
values are immutable and compare equal.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.errors import FieldError
from discovery.base.model import Checks, Event, Instance, Mirror, Port, Registrant
from discovery.base.validation import address_rules, health_rules, instance_rules, name_rules, number_rules


class InternPool[T]:
    """A pool of validated values. It keeps two generations, so that unused values are eventually dropped.

    Args:
        instances: returns the number of instances. They bound a generation, whose other values would be unused.
        validate: returns a value's errors. Values already in the pool are not validated again.
        generation_size: the maximum number of values per generation.
        chars_max: values with a longer ``repr`` are not pooled, because they would use much memory after their
            instances are gone. 0 disables this check.
    """

    __slots__ = ("_chars_max", "_generation_size", "_instances", "_old", "_validate", "_young")

    def __init__(
        self,
        instances: Callable[[], int],
        validate: Callable[[T], list[FieldError]],
        generation_size: int,
        chars_max: int = 0,
    ) -> None:
        self._instances = instances
        self._validate = validate
        self._generation_size = generation_size
        self._chars_max = chars_max
        self._young: dict[T, T] = {}
        self._old: dict[T, T] = {}

    def intern(self, value: T, errors: list[FieldError]) -> T:
        """Return the pooled copy of ``value``. If it is invalid, append to ``errors`` and return it unchanged."""
        pooled = self._young.get(value)
        return self._intern_slow(value, errors) if pooled is None else pooled

    def find(self, value: T) -> T | None:
        """Return the pooled copy of ``value`` if it was used recently."""
        return self._young.get(value)

    def _intern_slow(self, value: T, errors: list[FieldError]) -> T:
        pooled = self._old.get(value)
        if pooled is None:
            pooled = value
            if violations := self._validate(value):
                errors.extend(violations)
                return value
        if self._chars_max and len(repr(value)) > self._chars_max:
            return value
        size = len(self._young)
        if size >= self._generation_size or (size >= limits.SHARED_VALUES_MIN and size > self._instances()):
            self._old, self._young = self._young, {}
        self._young[pooled] = pooled
        return pooled


def _with_shared_parts(origin: Mirror, share: Callable[[Any], Any]) -> Mirror:
    """Return an origin whose parts are shared. Origins differ in their IDs, but those of one node repeat the rest."""
    return Mirror(
        share(origin.sync),
        origin.node and share(origin.node),
        origin.node_address and share(origin.node_address),
        origin.node_meta and share(origin.node_meta),
        origin.id,
        origin.name and share(origin.name),
        origin.checks and share(tuple(map(share, origin.checks))),
    )


class Interner:
    """The pools for all instance fields and lease TTLs. ``instances`` returns the number of instances."""

    __slots__ = (
        "addresses",
        "agents",
        "checks",
        "hosts",
        "legacy_checks",
        "legacy_ports",
        "localities",
        "meta",
        "mirror_parts",
        "mirrors",
        "networks",
        "nodes",
        "ports",
        "registrants",
        "stored_tags",
        "tags",
        "ttls",
    )

    def __init__(self, instances: Callable[[], int]) -> None:
        def per_host[T](validate: Callable[[T], list[FieldError]]) -> InternPool[T]:
            return InternPool(instances, validate, limits.SHARED_ADDRESSES_MAX)

        def per_service[T](validate: Callable[[T], list[FieldError]], chars_max: int = 0) -> InternPool[T]:
            return InternPool(instances, validate, limits.SHARED_VALUES_MAX, chars_max)

        chars_max = limits.SHARED_VALUE_CHARS_MAX
        self.addresses: InternPool[tuple[str, ...]] = per_host(address_rules.addresses)
        self.hosts: InternPool[tuple[str, ...]] = per_host(address_rules.hosts)
        self.nodes: InternPool[str] = per_host(instance_rules.node)
        self.agents: InternPool[str] = per_host(address_rules.host)
        self.registrants: InternPool[Registrant] = per_host(lambda registrant: [])
        self.ttls: InternPool[int] = per_host(number_rules.ttl)
        self.localities: InternPool[str] = per_service(name_rules.locality)
        self.ports: InternPool[tuple[Port, ...]] = per_service(name_rules.ports)
        self.tags: InternPool[tuple[str, ...]] = per_service(instance_rules.tags)
        self.stored_tags: InternPool[tuple[str, ...]] = per_service(instance_rules.stored_tags, chars_max)
        self.meta: InternPool[tuple[tuple[str, str], ...]] = per_service(instance_rules.meta, chars_max)
        self.networks: InternPool[tuple[str | None, ...]] = per_service(instance_rules.networks)
        self.checks: InternPool[Checks] = per_service(health_rules.checks, chars_max)
        self.mirrors: InternPool[Mirror] = per_service(instance_rules.mirror, chars_max)
        self.mirror_parts: InternPool[Any] = per_service(lambda part: [], chars_max)  # validated as part of an origin
        # A pooled value is not validated again, so the rules below feature level 9 need pools of their own.
        level = feature_levels.AGENTS
        self.legacy_ports: InternPool[tuple[Port, ...]] = per_service(partial(name_rules.ports, level=level))
        self.legacy_checks: InternPool[Checks] = per_service(partial(health_rules.checks, level=level), chars_max)

    def instance(
        self, spec: Instance, namespace: str, service: str, errors: list[FieldError], level: int = feature_levels.LEVEL
    ) -> Instance:
        """Return ``spec`` with interned fields and without marks, and append the errors of its lists to ``errors``.

        ``namespace`` and ``service`` equal those in ``spec``, but are the string objects that the catalog holds.
        """
        extended = level >= feature_levels.AGENTS  # allows a host name, and more tags
        has_holds = level >= feature_levels.HOLDS  # lower levels ignore those fields
        relaxed = level >= feature_levels.NAMES
        return Instance(
            namespace,
            service,
            spec.id,
            (self.hosts if extended else self.addresses).intern(spec.addresses, errors),
            (self.ports if relaxed else self.legacy_ports).intern(spec.ports, errors) if spec.ports else (),
            spec.hostname,
            spec.weight,
            spec.priority,
            spec.dns_ttl,
            (self.stored_tags if extended else self.tags).intern(spec.tags, errors) if spec.tags else (),
            self.meta.intern(spec.meta, errors) if spec.meta else (),
            spec.status,
            self.networks.intern(spec.networks, errors) if spec.networks else (),
            (self.checks if relaxed else self.legacy_checks).intern(spec.checks, errors) if spec.checks else None,
            self.nodes.intern(spec.node, errors) if spec.node else "",
            spec.inherits_address,
            spec.warning,
            spec.local,
            self.agents.intern(spec.host, errors) if spec.host else "",
            self.localities.intern(spec.locality, errors) if spec.locality else "",
            spec.inherits_locality,
            spec.inherits_host,
            spec.mirror and self._mirror(spec.mirror, errors),
            spec.follows_host,
            spec.declared if has_holds else None,
            spec.status_is_reported and has_holds,
        )

    def registrant(self, registrant: Registrant | None) -> Registrant | None:
        """Return the shared copy of a registrant. A timestamp makes it unique."""
        if registrant is None or registrant.stamp:
            return registrant
        return self.registrants.intern(registrant, [])

    def _mirror(self, origin: Mirror, errors: list[FieldError]) -> Mirror:
        if (pooled := self.mirrors.find(origin)) is not None:
            return pooled
        return self.mirrors.intern(_with_shared_parts(origin, lambda part: self.mirror_parts.intern(part, [])), errors)


class LoadInterner:
    """Shares equal values while one snapshot is loaded.

    It does not validate them, so they must stay out of an :class:`Interner`, whose pools hold only valid values.
    """

    __slots__ = ("_values",)

    def __init__(self) -> None:
        self._values: dict[Any, Any] = {}

    def name(self, name: str) -> str:
        """Return the shared copy of a name."""
        shared: str = self._values.setdefault(name, name)
        return shared

    def instance(self, spec: Instance, namespace: str, service: str) -> Instance:
        """Return ``spec`` with shared fields. For the other arguments, see :meth:`Interner.instance`."""
        share = self._values.setdefault
        return Instance(
            namespace,
            service,
            spec.id,
            share(spec.addresses, spec.addresses),
            spec.ports and share(spec.ports, spec.ports),
            spec.hostname,
            spec.weight,
            spec.priority,
            spec.dns_ttl,
            spec.tags and share(spec.tags, spec.tags),
            spec.meta and share(spec.meta, spec.meta),
            spec.status,
            spec.networks and share(spec.networks, spec.networks),
            spec.checks and share(spec.checks, spec.checks),
            spec.node and share(spec.node, spec.node),
            spec.inherits_address,
            spec.warning,
            spec.local,
            spec.host and share(spec.host, spec.host),
            spec.locality and share(spec.locality, spec.locality),
            spec.inherits_locality,
            spec.inherits_host,
            spec.mirror and self._mirror(spec.mirror),
            spec.follows_host,
            spec.declared,
            spec.status_is_reported,
            spec.marks,
            spec.doubt,
        )

    def _mirror(self, origin: Mirror) -> Mirror:
        values = self._values
        shared: Mirror | None = values.get(origin)
        if shared is None:
            shared = _with_shared_parts(origin, lambda part: values.setdefault(part, part))
            values[shared] = shared
        return shared

    def event(self, event: Event) -> Event:
        """Return ``event`` with shared names."""
        return msgspec.structs.replace(
            event, namespace=self.name(event.namespace), service=self.name(event.service), actor=self.name(event.actor)
        )
