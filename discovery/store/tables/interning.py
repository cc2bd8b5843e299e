"""Equal values kept once: most instances of a service have the same ports, tags and meta data.

A record with shared tuples takes a quarter of the memory of one with its own. Sharing is invisible: values are
immutable and compare equal, so what the table remembers or forgets never shows in the state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from discovery import limits
from discovery.core import validation
from discovery.errors import FieldError
from discovery.model import Checks, Instance, Port

T = TypeVar("T")


class InternPool(Generic[T]):
    """Values that keep their rules, each once; bounded by two generations, so that the unused are forgotten.

    Args:
        rules: names the rules that a value breaks; what is known already need not be judged again.
        most: values of one generation.
        large: characters above which a value is its instance's alone, or thousands of such would stay here after
            their instances are gone; 0: none is that large.
    """

    __slots__ = ("_chars_max", "_generation_size", "_old", "_validate", "_young")

    def __init__(self, validate: Callable[[T], list[FieldError]], generation_size: int, chars_max: int = 0) -> None:
        self._validate = validate
        self._generation_size = generation_size
        self._chars_max = chars_max
        self._young: dict[T, T] = {}
        self._old: dict[T, T] = {}

    def intern(self, value: T, errors: list[FieldError]) -> T:
        """The equal value kept, or ``value`` itself with the rules it breaks added to ``errors``."""
        found = self._young.get(value)
        return self._intern_slow(value, errors) if found is None else found

    def _intern_slow(self, value: T, errors: list[FieldError]) -> T:
        found = self._old.get(value)
        if found is None:
            found = value
            if broken := self._validate(value):
                errors.extend(broken)
                return value
        if self._chars_max and len(repr(value)) > self._chars_max:
            return value
        if len(self._young) >= self._generation_size:
            self._old, self._young = self._young, {}
        self._young[found] = found
        return found


class Interner:
    """The lists (and TTLs) that instances share, and the instances made of them."""

    __slots__ = ("addresses", "checks", "meta", "networks", "ports", "tags", "ttls")

    def __init__(self) -> None:
        self.addresses: InternPool[tuple[str, ...]] = InternPool(validation.addresses, limits.SHARED_ADDRESSES_MAX)
        self.ports: InternPool[tuple[Port, ...]] = InternPool(validation.ports, limits.SHARED_VALUES_MAX)
        self.tags: InternPool[tuple[str, ...]] = InternPool(validation.tags, limits.SHARED_VALUES_MAX)
        self.meta: InternPool[tuple[tuple[str, str], ...]] = InternPool(
            validation.meta, limits.SHARED_VALUES_MAX, limits.SHARED_VALUE_CHARS_MAX
        )
        self.networks: InternPool[tuple[str | None, ...]] = InternPool(validation.networks, limits.SHARED_VALUES_MAX)
        self.checks: InternPool[Checks] = InternPool(
            validation.checks, limits.SHARED_VALUES_MAX, limits.SHARED_VALUE_CHARS_MAX
        )
        self.ttls: InternPool[int] = InternPool(validation.ttl, limits.SHARED_ADDRESSES_MAX)

    def instance(self, spec: Instance, namespace: str, service: str, errors: list[FieldError]) -> Instance:
        """``spec`` made of shared parts; rules that its lists break are added to ``errors``.

        ``namespace`` and ``service`` equal those of ``spec``, but are the strings that the catalogue keeps.
        """
        return Instance(
            namespace,
            service,
            spec.id,
            self.addresses.intern(spec.addresses, errors),
            self.ports.intern(spec.ports, errors) if spec.ports else (),
            spec.hostname,
            spec.weight,
            spec.priority,
            spec.dns_ttl,
            self.tags.intern(spec.tags, errors) if spec.tags else (),
            self.meta.intern(spec.meta, errors) if spec.meta else (),
            spec.status,
            self.networks.intern(spec.networks, errors) if spec.networks else (),
            self.checks.intern(spec.checks, errors) if spec.checks else None,
        )
