"""The rules for tokens."""

from typing import Final

from discovery.base import limits
from discovery.base.access import acl
from discovery.base.errors import FieldError
from discovery.base.feature_levels import BASE, CONTAINERS, LEVEL, NAMES, POLICIES, SITES
from discovery.base.model import Token
from discovery.base.validation.field_errors import check_count, check_range, field_error
from discovery.base.validation.name_rules import label

_FROZEN_RULE_SYNTAX: Final = (  # the frozen wording of acl.RULE_SYNTAX
    "must be read, register or operate, alone or with where it holds: read:NAMESPACE, register:NAMESPACE/SERVICE, "
    "read:key:KEY; a name may end in *"
)


def token(spec: Token, level: int = LEVEL) -> list[FieldError]:
    """Validate a token. ``apply`` does so too, so new rule syntax requires a feature level."""
    errors = label(spec.name, "name") + check_count("allow", spec.rules, limits.TOKEN_RULES_MAX)
    if not spec.rules:
        errors.append(field_error("allow", "must hold at least one rule"))
    if not errors:
        errors += [field_error("allow", _FROZEN_RULE_SYNTAX, rule) for rule in spec.rules if not _is_rule(rule, level)]
    if len(spec.digest) != 32:
        errors.append(field_error("digest", "must be a SHA-256"))
    return errors + check_range("ttl", spec.expires_ms, 0, 2**53)


def _is_rule(text: str, level: int) -> bool:
    needed = _rule_level(text) if len(text) <= limits.TOKEN_RULE_CHARS_MAX else None
    return needed is not None and needed <= level


def _rule_level(text: str) -> int | None:
    """Return the feature level from which a token's rule is valid, or ``None`` if it cannot be parsed."""
    rule = acl.parse_rule(text)
    if rule is None:
        return None
    if rule.containers:
        return CONTAINERS
    if rule.site:
        return SITES
    if rule.alias is not None:
        return POLICIES
    return NAMES if "_" in text and rule.namespace is not None else BASE


def has_container_rule(spec: Token) -> bool:
    """Return whether a token has a rule for containers, which is valid only from feature level 13."""
    return any(rule is not None and rule.containers for rule in map(acl.parse_rule, spec.rules))
