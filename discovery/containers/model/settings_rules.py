"""Validate the container tracker's settings. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from discovery import limits
from discovery.config.addresses import is_engine_url
from discovery.containers.model.settings import TrackerSettings
from discovery.syntax import inputs
from discovery.validation import address_rules, field_errors, name_rules, number_rules


def validate_settings(settings: TrackerSettings) -> Sequence[str]:
    """Return an error message for each invalid setting."""
    messages = [
        f"invalid engine URL {url!r}: use unix:///path/to/socket or tcp://HOST:PORT"
        for url in settings.engines
        if not is_engine_url(url)
    ]
    if not settings.engines:
        messages.append("no engine configured: pass --engine unix:///var/run/docker.sock")
    host_address = settings.host_address and address_rules.canonical_address(settings.host_address)
    if host_address and (rule := address_rules.address_rule(host_address)):
        messages.append(f"the host address {rule} (got {settings.host_address!r})")
    if settings.listen and not _is_listen_address(settings.listen):
        messages.append(f"the listen address must be an IP address and a port (got {settings.listen!r})")
    if settings.ttl_s is not None and (errors := number_rules.ttl(round(settings.ttl_s * 1000))):
        messages.append(field_errors.summary(errors))
    if errors := name_rules.name(settings.namespace, "namespace"):
        messages.append(field_errors.summary(errors))
    if not settings.host or len(settings.host) > limits.META_VALUE_CHARS_MAX:
        messages.append(f"the host name must have 1..{limits.META_VALUE_CHARS_MAX} characters")
    return messages


def _is_listen_address(text: str) -> bool:
    try:
        return inputs.listen_address(text) == text
    except inputs.InvalidValue:
        return False
