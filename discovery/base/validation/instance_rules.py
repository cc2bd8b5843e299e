"""The rules for an instance, with its tags, metadata and origin."""

import re
from typing import Final

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.feature_levels import LEVEL, NAMES, SITES
from discovery.base.model import Instance, Mirror
from discovery.base.naming import sites
from discovery.base.validation.address_rules import host, hosts
from discovery.base.validation.field_errors import ERROR_VALUE_CHARS_MAX, check_count, check_range, field_error
from discovery.base.validation.health_rules import checks
from discovery.base.validation.name_rules import label, locality, name, names, ports, srv_names
from discovery.base.validation.number_rules import UINT16_MAX

SYNC_RULE: Final = "must be KIND/NAME, each 1..63 lower-case letters, digits, hyphens and underscores"

_SYNC = re.compile(f"{sites.NAME.pattern}/{sites.NAME.pattern}")


def instance(spec: Instance) -> list[FieldError]:
    """Validate a complete instance. Errors use the field names of the API."""
    errors = identity(spec) + hosts(spec.addresses) + ports(spec.ports)
    if spec.mirror:
        errors += stored_tags(spec.tags)
    else:
        errors += tags(spec.tags, limits.CONSUL_TAGS_MAX, limits.CONSUL_TAG_CHARS_MAX)
    errors += meta(spec.meta) + node(spec.node)
    if spec.host:
        errors += host(spec.host)
    if spec.locality:
        errors += locality(spec.locality)
    if spec.mirror:
        errors += mirror(spec.mirror)
    errors += networks(spec.networks)
    if spec.checks:
        errors += checks(spec.checks)
    return errors


def identity(spec: Instance, level: int = LEVEL) -> list[FieldError]:
    """Validate an instance's names and scalar fields. :func:`instance` also validates its lists."""
    errors = names(spec.namespace, spec.service, spec.id, level)
    if spec.hostname is not None:
        errors += name(spec.hostname, "hostname", level)
    if spec.ports and level >= NAMES:
        errors += srv_names(spec.namespace, spec.service, spec.ports, level)
    if level >= SITES and spec.is_mirrored:
        errors += _check_mirrored(spec)
    if spec.networks and len(spec.networks) != len(spec.addresses):
        errors.append(field_error("addresses", f"must be as many as their networks, {len(spec.networks)}"))
    if spec.checks and any(not 0 <= check.place < len(spec.addresses) for check in spec.checks.items):
        errors.append(field_error("checks", "must be of addresses that the instance has"))
    if spec.local and not spec.node:
        errors.append(field_error("node", "must name the agent of a local instance"))
    if not 0 <= spec.weight <= UINT16_MAX:
        errors += check_range("weight", spec.weight, 0, UINT16_MAX)
    if not 0 <= spec.priority <= UINT16_MAX:
        errors += check_range("priority", spec.priority, 0, UINT16_MAX)
    if spec.dns_ttl is not None:
        errors += check_range("dns_ttl", spec.dns_ttl, 0, limits.DNS_TTL_S_MAX)
    return errors


def _check_mirrored(spec: Instance) -> list[FieldError]:
    """Validate that nothing in this cluster decides the health of a mirrored instance."""
    errors = []
    if spec.checks is not None:
        errors.append(field_error("checks", "are not for a mirrored instance, whose status comes from its source"))
    if spec.node:
        errors.append(field_error("node", "is not for a mirrored instance; its node in the source is mirror.node"))
    return errors


def networks(networks: tuple[str | None, ...]) -> list[FieldError]:
    """Validate the networks of an instance's addresses. The list must be empty or contain at least one label."""
    errors = check_count("addresses", networks, limits.ADDRESSES_PER_INSTANCE_MAX)
    if networks and not any(networks):
        errors.append(field_error("addresses", "must name a network, or have no list of them"))
    for position, network in enumerate(networks):
        if network is not None:
            errors += label(network, f"addresses[{position}].network")
    return errors


def node(name: str) -> list[FieldError]:
    """Validate the name of the Consul node that an instance is on."""
    limit = limits.INSTANCE_NODE_CHARS_MAX
    return [field_error("node", f"must be at most {limit} characters", name)] if len(name) > limit else []


def tags(
    tags: tuple[str, ...], count_max: int = limits.TAGS_PER_INSTANCE_MAX, chars_max: int = limits.TAG_CHARS_MAX
) -> list[FieldError]:
    """Validate the number and length of an instance's tags. The default limits are those below feature level 8."""
    if not tags:
        return []
    errors = check_count("tags", tags, count_max)
    rule = f"must be 1..{chars_max} characters"
    if not errors:
        errors.extend(
            field_error(f"tags[{position}]", rule, tag)
            for position, tag in enumerate(tags)
            if not 1 <= len(tag) <= chars_max
        )
    return errors


def stored_tags(tags: tuple[str, ...]) -> list[FieldError]:
    """Validate tags like :func:`tags`, but allow those of a Consul service (from feature level 8)."""
    errors = check_count("tags", tags, limits.CONSUL_TAGS_MAX)
    limit = limits.CONSUL_TAG_CHARS_MAX
    return errors or [
        field_error(f"tags[{position}]", f"must be at most {limit} characters", tag)
        for position, tag in enumerate(tags)
        if len(tag) > limit
    ]


def meta(meta: tuple[tuple[str, str], ...]) -> list[FieldError]:
    """Validate an instance's metadata: number and length of pairs, sorted by key, unique keys."""
    errors = check_count("meta", meta, limits.META_PAIRS_MAX)
    if errors:
        return errors
    last = ""
    for key, value in meta:
        if not 1 <= len(key) <= limits.META_KEY_CHARS_MAX:
            errors.append(field_error("meta", f"keys must be 1..{limits.META_KEY_CHARS_MAX} characters", key))
        elif key <= last:
            errors.append(field_error("meta", "must be sorted by key, each key once", key))
        if len(value) > limits.META_VALUE_CHARS_MAX:
            errors.append(
                field_error(
                    f"meta.{key[:ERROR_VALUE_CHARS_MAX]}",
                    f"must be at most {limits.META_VALUE_CHARS_MAX} characters",
                    value,
                )
            )
        last = key
    return errors


def mirror(origin: Mirror) -> list[FieldError]:
    """Validate the origin of a mirrored instance. Apart from ``sync``, it holds any text that the source reported."""
    is_named = _SYNC.fullmatch(origin.sync)
    if is_named and origin == Mirror(origin.sync):
        return []
    errors = [] if is_named else [field_error("sync", SYNC_RULE, origin.sync)]
    errors += node(origin.node)
    errors += [field_error(f"node_{error.field}", error.rule, error.value) for error in meta(origin.node_meta)]
    errors += check_count("checks", origin.checks, limits.MIRROR_CHECKS_MAX)
    texts = {"node_address": origin.node_address, "id": origin.id, "name": origin.name}
    for position, result in enumerate(origin.checks[: limits.MIRROR_CHECKS_MAX]):
        texts |= {f"checks[{position}].id": result.id, f"checks[{position}].name": result.name}
    limit = limits.INSTANCE_NODE_CHARS_MAX
    errors += [
        field_error(field, f"must be at most {limit} characters", text)
        for field, text in texts.items()
        if len(text) > limit
    ]
    return [field_error(f"mirror.{error.field}", error.rule, error.value) for error in errors]
