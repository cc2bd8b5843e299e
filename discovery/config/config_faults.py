"""All that a rule of the configuration refuses, not only the first: each is asked again without what it refused."""

from __future__ import annotations

from collections.abc import Callable

from discovery.config.schema import Config, RawConfig, value_of, with_value
from discovery.errors import ConfigError


def collect_errors(rule: Callable[[Config, RawConfig], None], config: Config, settings: RawConfig) -> list[ConfigError]:
    """What ``rule`` refuses, until it is content or repeats itself."""
    found: list[ConfigError] = []
    while True:
        try:
            rule(config, settings)
            return found
        except ConfigError as fault:
            before, config = config, without_invalid(config, fault)
            if config == before and fault.errors[0].field in {one.errors[0].field for one in found}:
                return found  # it follows from leaving out what was refused
            found.append(fault)
            if config == before:
                return found


def without_invalid(config: Config, fault: ConfigError) -> Config:
    """``config`` without the entry that was refused, or with that option at its default."""
    [error] = fault.errors
    left = _remaining_entries(value_of(config, error.field), error.value) or value_of(Config(), error.field)
    return with_value(config, error.field, left)


def _remaining_entries(given: object, value: object) -> object:
    """What is left of a list or table without the entry that is or has ``value``; nothing when that is not known."""
    if isinstance(given, tuple) and value in given:
        return tuple(entry for entry in given if entry != value)
    if isinstance(given, dict):
        kept = {key: held for key, held in given.items() if value not in (key, held, *_parts(held))}
        return kept if len(kept) < len(given) else None
    return None


def _parts(held: object) -> tuple[object, ...]:
    return held if isinstance(held, tuple) else ()
