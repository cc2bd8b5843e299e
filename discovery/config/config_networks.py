"""Rules for networks in CIDR text, and for the length of all lists together."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Callable
from typing import Final

import msgspec

from discovery import limits, model
from discovery.config.schema import OPTIONS, Config, Settings, value_of


def _networks(config: Config, settings: Settings) -> None:
    for key, texts in (
        ("dns.reverse_zones", config.dns.reverse_zones),
        ("dns.forward_clients", config.dns.forward_clients),
        ("dns.rate_exempt", config.dns.rate_exempt),
        ("checks.allow", config.checks.allow),
    ):
        for text in texts:
            try:
                ipaddress.ip_network(text)
            except ValueError as problem:
                settings.refuse(key, f"must be networks such as 10.0.0.0/8 ({problem})", text)


def _checked(config: Config, settings: Settings) -> None:
    if len(config.checks.allow) > limits.CHECK_NETWORKS_MAX:
        settings.refuse("checks.allow", f"must be at most {limits.CHECK_NETWORKS_MAX}", len(config.checks.allow))


def _clients(config: Config, settings: Settings) -> None:
    """Networks of clients: no address may be on two by the same range."""
    if len(config.networks) > limits.NETWORKS_MAX:
        settings.refuse("networks", f"must be at most {limits.NETWORKS_MAX}", len(config.networks))
    seen: dict[object, str] = {}
    for name, texts in config.networks.items():
        if not model.is_label(name):
            settings.refuse("networks", "must have names that are DNS labels: a-z, 0-9 and hyphens, at most 63", name)
        if not 1 <= len(texts) <= limits.NETWORK_RANGES_MAX:
            settings.refuse("networks", f"must have 1..{limits.NETWORK_RANGES_MAX} ranges each ({name})", len(texts))
        for text in texts:
            try:
                part = ipaddress.ip_network(text)
            except ValueError as problem:
                settings.refuse("networks", f"must be ranges such as 10.1.0.0/16 ({problem})", text)
            if seen.setdefault(part, name) != name:
                settings.refuse("networks", f"must not have a range twice, in {seen[part]} and {name}", text)


def _together(config: Config, settings: Settings) -> None:
    """What children are told fits in one argument: Linux takes 128 KiB, and a node is told of DNS twice."""
    if _bytes(config) <= limits.OPTIONS_BYTES_MAX:
        return
    longest = max(OPTIONS, key=lambda option: _bytes(value_of(config, option.key))).key
    rule = f"is the longest of all options, which together must have at most {limits.OPTIONS_BYTES_MAX} bytes as JSON"
    settings.refuse(longest, rule, _bytes(config))


def _bytes(value: object) -> int:
    return len(json.dumps(msgspec.to_builtins(value)))


RULES: Final[tuple[Callable[[Config, Settings], None], ...]] = (_networks, _checked, _clients, _together)
