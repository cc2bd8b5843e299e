"""The rules for the settings of a service."""

import re
from collections.abc import Iterable
from typing import Final

from discovery.base import limits, service_settings
from discovery.base.access import mesh
from discovery.base.errors import FieldError
from discovery.base.feature_levels import HANDOVERS, LEVEL, NAMES
from discovery.base.model import REPLICATED, Policy, Service, is_label, is_name, named_hosts
from discovery.base.naming import sites
from discovery.base.traffic.selection import TIERS
from discovery.base.validation.address_rules import HOST_NAME_CHARS_MAX, address_list
from discovery.base.validation.field_errors import check_count, check_distinct, check_range, field_error
from discovery.base.validation.name_rules import SITE_RULE, names, ports, srv_names
from discovery.base.validation.number_rules import ttl

BRAKE_TIMEOUT_RULE: Final = (
    f"must be {limits.BRAKE_TIMEOUT_MS_MIN // 1000} s to {limits.BRAKE_TIMEOUT_MS_MAX // 3_600_000} h"
)
ALIAS_RULE: Final = (
    f"must be a DNS name of at most {HOST_NAME_CHARS_MAX} characters, with labels of 1..63 letters, digits, hyphens "
    "and underscores that start with a letter or digit"
)

_IPV4_LIKE = re.compile(r"[0-9.]+")


def service(spec: Service, level: int = LEVEL) -> list[FieldError]:
    """Validate service settings. CNAME loops between external names are handled by DNS, not here."""
    errors = names(spec.namespace, spec.name, level=level)
    if not errors and sites.is_mirror(spec.namespace):
        local_name = sites.split(spec.namespace)[0]
        rule = f"must not be a mirror namespace, which holds only instances: change the service in {local_name}"
        errors.append(field_error("namespace", rule, spec.namespace))
    for field, kind in (("virtual_ips", "virtual"), ("ports", "virtual"), ("external_name", "external")):
        if getattr(spec, field) and spec.type != kind:
            errors.append(field_error(field, f"is only for type {kind}"))
    if spec.type == "virtual" and not spec.virtual_ips:
        errors.append(field_error("virtual_ips", "must name at least one address for type virtual"))
    if spec.type == "external" and not spec.external_name:
        errors.append(field_error("external_name", "must be given for type external"))
    if spec.external_name is not None:
        errors += host_name(spec.external_name, "external_name", level)
    errors += address_list("virtual_ips", spec.virtual_ips, limits.VIRTUAL_IPS_MAX)
    errors += ports(spec.ports, level=level)
    if level >= NAMES:
        errors += srv_names(spec.namespace, spec.name, spec.ports, level)
    errors += _check_bounds(spec, [setting for setting in service_settings.SETTINGS if not setting.is_rule])
    if spec.brake_timeout_ms is not None:
        errors += brake_timeout(spec.brake_timeout_ms)
    if spec.default_ttl_ms is not None:
        errors += ttl(spec.default_ttl_ms, "default_ttl")
    if spec.policy is not None:
        errors += _check_no_policy(spec.policy) if spec.type == "external" else policy(spec.policy)
    errors += aliases(spec.aliases)
    return errors + _check_callers(spec) + _check_service_address(spec) + _check_active_host(spec, level)


def host_name(text: str, field: str, level: int = LEVEL) -> list[FieldError]:
    """Validate an external host name: lower-case labels, at most 253 characters, not an IP address.

    Below feature level 9, an underscore is allowed only at the start of a label.
    """
    is_valid = is_name if level >= NAMES else is_label
    if len(text) > HOST_NAME_CHARS_MAX or not all(is_valid(part.removeprefix("_")) for part in text.split(".")):
        return [
            field_error(field, f"must be a host name of lower-case labels, at most {HOST_NAME_CHARS_MAX} long", text)
        ]
    if _IPV4_LIKE.fullmatch(text):
        return [field_error(field, "must be a host name, not an address", text)]
    return []


def brake_timeout(timeout_ms: int) -> list[FieldError]:
    """Validate, in milliseconds, how long the eviction brake (``min_healthy``) may delay expiry."""
    if limits.BRAKE_TIMEOUT_MS_MIN <= timeout_ms <= limits.BRAKE_TIMEOUT_MS_MAX:
        return []
    return [field_error("brake_timeout", BRAKE_TIMEOUT_RULE, timeout_ms / 1000)]


def _check_bounds(stored: Service | Policy, settings: Iterable[service_settings.Setting]) -> list[FieldError]:
    errors = []
    for setting in settings:
        if setting.bounds is not None:
            errors += check_range(setting.name, getattr(stored, setting.field), *setting.bounds)
    return errors


def _check_service_address(spec: Service) -> list[FieldError]:
    if spec.service_address and spec.namespace == "system":
        return [
            field_error("service_address", "must not be true in the namespace system, which gets no service addresses")
        ]
    if spec.service_address and spec.type != "headless":
        rule = f"must not be true for type {spec.type}, which has its own DNS answer: unset it, or use type headless"
        return [field_error("service_address", rule)]
    return []


def _check_active_host(spec: Service, level: int) -> list[FieldError]:
    if spec.active_host is not None and spec.namespace == "system":
        return [field_error("active_host", "must not be set in the namespace system")]
    hosts = named_hosts(spec.active_host) if level >= HANDOVERS else [str(spec.active_host)]
    if spec.active_host not in (None, REPLICATED) and not all(map(is_name, hosts)):
        return [field_error("active_host", f"must be the name of a host, or {REPLICATED}", spec.active_host)]
    return []


def _check_callers(spec: Service) -> list[FieldError]:
    if spec.allow_from and spec.namespace == "system":
        return [field_error("allow_from", mesh.SYSTEM_RULE)]
    return check_distinct("allow_from", spec.allow_from, limits.CALLERS_MAX, mesh.caller_rule, "a caller")


def _check_no_policy(rules: Policy) -> list[FieldError]:
    fields = [field for field in Policy.__struct_fields__ if getattr(rules, field) != getattr(Policy(), field)]
    return [field_error(field, "is not for type external, which has no instances") for field in fields] or policy(rules)


def policy(rules: Policy) -> list[FieldError]:
    """Validate a selection policy."""
    if rules == Policy():
        return [field_error("policy", "must have a rule, or be absent")]
    prefer_min = service_settings.BY_NAME["prefer_min"]  # checked first, because the order of errors is replicated
    errors = _check_tiers(rules.prefer) + _check_bounds(rules, [prefer_min])
    if rules.prefer_min > 1 and not rules.prefer:
        errors.append(
            field_error("prefer_min", "has no effect without prefer; set prefer or omit it", rules.prefer_min)
        )
    errors += _check_split(rules.split)
    errors += _check_bounds(rules, [rule for rule in service_settings.RULES if rule is not prefer_min])
    return errors + check_distinct("failover", rules.failover, limits.FAILOVER_SITES_MAX, _failover_rule, "a site")


def _failover_rule(text: str) -> str | None:
    return None if text == sites.ANY or sites.NAME.fullmatch(text) else f"{SITE_RULE}; or * for all other sites"


def _check_tiers(tiers: tuple[str, ...]) -> list[FieldError]:
    for position, tier in enumerate(tiers):
        field = f"prefer[{position}]"
        if tier not in TIERS:
            return [field_error(field, "must be host, zone or region", tier)]
        if tier in tiers[:position]:
            return [field_error(field, "must not repeat a tier", tier)]
        if position and TIERS.index(tier) < TIERS.index(tiers[position - 1]):
            return [
                field_error(field, f"must come before {tiers[position - 1]}: the order is host, zone, region", tier)
            ]
    return []


def _check_split(split: tuple[tuple[str, int], ...]) -> list[FieldError]:
    """Validate a traffic split. Errors report shares in percent, the unit of the API."""
    errors = check_count("split", split, limits.SPLIT_TAGS_MAX)
    if errors or not split:
        return errors
    for position, (tag, share) in enumerate(split):
        if not 1 <= len(tag) <= limits.TAG_CHARS_MAX:
            errors.append(field_error("split", f"must have tags of 1..{limits.TAG_CHARS_MAX} characters", tag))
        elif position and tag <= split[position - 1][0]:
            errors.append(field_error("split", "must be sorted by tag, each tag once", tag))
        elif not 0 <= share <= limits.SPLIT_TOTAL:
            errors.append(field_error(f"split.{tag}", "must be 0..100 percent", share / 100))
    total = sum(share for _, share in split)
    if not errors and total != limits.SPLIT_TOTAL:
        errors.append(field_error("split", f"must add up to 100 percent, not {total / 100:g}", total / 100))
    return errors


def aliases(names: tuple[str, ...]) -> list[FieldError]:
    """Validate the syntax of a service's aliases. :mod:`discovery.base.naming.zones` decides where they may lie."""
    return check_distinct("aliases", names, limits.ALIASES_PER_SERVICE_MAX, alias_rule, "an alias")


def alias_rule(text: str) -> str | None:
    """Return the rule that an alias violates, if any. It is in lower case and has no final dot."""
    name = text.removeprefix("*.")
    if "*" in name:
        return "may have * only as its whole first label, as in *.example.internal"
    if len(text) > HOST_NAME_CHARS_MAX or not all(map(is_name, name.split("."))):
        return ALIAS_RULE
    if text.count(".") >= limits.ALIAS_LABELS_MAX:
        return f"must have at most {limits.ALIAS_LABELS_MAX} labels"
    return "must be a DNS name, not an address" if _IPV4_LIKE.fullmatch(name) else None
