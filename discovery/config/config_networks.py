"""Rules for networks in CIDR text, and for the length of all lists together."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Callable
from typing import Final

import msgspec

from discovery import limits, model
from discovery.config.schema import OPTIONS, Config, RawConfig, value_of


def _check_cidrs(config: Config, settings: RawConfig) -> None:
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
                settings.reject(key, f"must be networks such as 10.0.0.0/8 ({problem})", text)


def _check_allowlist_size(config: Config, settings: RawConfig) -> None:
    if len(config.checks.allow) > limits.CHECK_NETWORKS_MAX:
        settings.reject("checks.allow", f"must be at most {limits.CHECK_NETWORKS_MAX}", len(config.checks.allow))


def _check_client_networks(config: Config, settings: RawConfig) -> None:
    """Networks of clients: no address may be on two by the same range."""
    if len(config.networks) > limits.NETWORKS_MAX:
        settings.reject("networks", f"must be at most {limits.NETWORKS_MAX}", len(config.networks))
    seen: dict[object, str] = {}
    for name, texts in config.networks.items():
        if not model.is_label(name):
            settings.reject("networks", "must have names that are DNS labels: a-z, 0-9 and hyphens, at most 63", name)
        if not 1 <= len(texts) <= limits.NETWORK_RANGES_MAX:
            settings.reject("networks", f"must have 1..{limits.NETWORK_RANGES_MAX} ranges each ({name})", len(texts))
        for text in texts:
            try:
                part = ipaddress.ip_network(text)
            except ValueError as problem:
                settings.reject("networks", f"must be ranges such as 10.1.0.0/16 ({problem})", text)
            if seen.setdefault(part, name) != name:
                settings.reject("networks", f"must not have a range twice, in {seen[part]} and {name}", text)


def _check_total_size(config: Config, settings: RawConfig) -> None:
    """What children are told fits in one argument: Linux takes 128 KiB, and a node is told of DNS twice."""
    if _json_size(config) <= limits.OPTIONS_BYTES_MAX:
        return
    longest = max(OPTIONS, key=lambda option: _json_size(value_of(config, option.key))).key
    rule = f"is the longest of all options, which together must have at most {limits.OPTIONS_BYTES_MAX} bytes as JSON"
    settings.reject(longest, rule, _json_size(config))


def _json_size(value: object) -> int:
    return len(json.dumps(msgspec.to_builtins(value)))


RULES: Final[tuple[Callable[[Config, RawConfig], None], ...]] = (
    _check_cidrs,
    _check_allowlist_size,
    _check_client_networks,
    _check_total_size,
)
