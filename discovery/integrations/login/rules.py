"""Turn the claims of a JWT into permissions. ``reserved_keys.issuer_rules`` has the syntax. No I/O."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import combinations
from typing import Any, Final, NamedTuple

from discovery.base import limits
from discovery.base.access import acl
from discovery.base.model import NAME, is_name
from discovery.base.reserved_keys import catalog_names, own_keys
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.base.reserved_keys.catalog_names import AS_CONSUL
from discovery.base.reserved_keys.issuer_rules import (
    EVERYONE,
    PLACEHOLDER,
    Condition,
    claims_of,
    parse,
    protects_nothing,
)

Claims = Mapping[str, Any]

_BEFORE_SERVICE: Final = re.compile(r"(?:\{[^{}]*\}|[^{/])*/?")  # a slash in a claim does not end the namespace
_SINGLE_CLAIMS: Final = ("iss", "sub")  # any other claim may be a list, and so meet two conditions
_QUOTES: Final = "\"'\u201c\u201d\u2018\u2019"
_SYNTAX: Final = (
    "must be PERMISSION or PERMISSION if CLAIM=VALUE and CLAIM=VALUE, with claims in the form {CLAIM}; "
    'write a value with spaces as CLAIM is "VALUE"'
)
_PROTECTS_NOTHING: Final = (
    "must test or use a claim besides iss and aud, or anybody with a JWT of this issuer gets the permission; "
    f"add a condition, as in 'if repository=acme/shop', or 'if {EVERYONE}' to admit everyone at a private issuer"
)


class Grant(NamedTuple):
    """What the rules of an issuer give a JWT. The reasons name claims, but never their values.

    Attributes:
        unfit: why rules were skipped although the JWT has their claims and meets their conditions.
        unmet: why the other rules do not apply.
    """

    permissions: tuple[str, ...]
    unfit: list[str]
    unmet: list[str]


class _UnfitClaim(Exception):
    """A claim's value cannot be part of a permission."""


def _split_mapped(template: str) -> tuple[str, str]:
    """Split a template before the service name that it maps. The second part is empty if it maps none."""
    scope = _BEFORE_SERVICE.match(template)
    if scope is None or not template.endswith(AS_CONSUL):
        return template, ""
    return scope[0], template[scope.end() :].removesuffix(AS_CONSUL)


# Checking new rules


def fault(rule: str, iss: str) -> str:
    """Return what is wrong with a new rule of the issuer ``iss``, or an empty string. Stored rules need not pass."""
    parsed = parse(rule)
    if parsed is None:
        return _SYNTAX
    if len(rule) > limits.TOKEN_RULE_CHARS_MAX:
        return f"must have at most {limits.TOKEN_RULE_CHARS_MAX} characters"
    template, conditions = parsed
    faults = (
        _template_fault(template),
        *map(_condition_fault, conditions),
        *map(_claim_fault, claims_of(template, conditions)),
        *_contradictions([Condition("iss", iss), *conditions]),
        _PROTECTS_NOTHING if protects_nothing(rule) else "",
    )
    return next(filter(None, faults), "")


def _template_fault(template: str) -> str:
    sample = PLACEHOLDER.sub("x", template)
    if re.search(r"[{}\s]", sample.removesuffix(AS_CONSUL)):
        return _SYNTAX
    permission = catalog_names.mapped_rule(sample)
    if permission.endswith(AS_CONSUL):
        return "can map only the name of one service, without *, as in register:default/{CLAIM} as consul"
    parsed = acl.parse_rule(permission)
    if parsed is None or parsed.containers:
        return acl.RULE_SYNTAX
    if sample != template and _is_reserved(parsed, template):
        return "must not substitute a claim into a scope that includes the namespace system or the reserved keys"
    return ""


def _condition_fault(condition: Condition) -> str:
    """Recognize the syntax of other systems, which would be compared literally."""
    claim = condition.claim
    value = condition.value
    if condition.is_quoted:
        return ""
    if claim.endswith(tuple("!<>~^$*")) or value.startswith(tuple("=~!")):
        return 'has an unsupported operator; write a rule with CLAIM=VALUE or CLAIM is "VALUE" for each value to allow'
    unquoted = value.strip(_QUOTES)
    if unquoted != value:
        star = "*" if condition.is_prefix or unquoted.endswith("*") else ""
        return f'has quotes that would be part of the value; write {claim} is "{unquoted.removesuffix("*")}"{star}'
    if "*" in value:
        return (
            "can have * only at the end of a value; test several claims, as in repository=acme/* and "
            'ref=refs/heads/main, or write CLAIM is "VALUE" for a literal *'
        )
    return ""


def _claim_fault(claim: str) -> str:
    if "|" in claim:
        return "has a filter, which is not supported; to map a name, write register:default/{CLAIM} as consul"
    if "://" in claim:
        return f"has a claim whose slashes would select nested claims; write {claim.replace('/', '~1')}"
    names = [name.strip(_QUOTES) for name in claim.split("/")]
    corrected = "/".join(filter(None, names))
    if corrected != claim:
        return f"has a claim with an extra slash or quotes; write {corrected or 'its name'}"
    if braced := PLACEHOLDER.fullmatch(claim):
        return f"has braces around the claim of a condition; write {braced[1]}"
    return ""


def _contradictions(conditions: list[Condition]) -> Iterator[str]:
    for first, second in combinations(conditions, 2):
        overlaps = first.matches(second.value) or second.matches(first.value)
        if first.claim == second.claim and first.claim in _SINGLE_CLAIMS and not overlaps:
            remedy = "remove the condition" if first.claim == "iss" else "write a rule for each"
            yield f"can never apply, because the claim {first.claim} would need two values; {remedy}"


# Applying rules


def _is_reserved(rule: acl.Rule, template: str) -> bool:
    """Return whether a rule covers something that belongs to the cluster itself."""
    if rule.key is None:
        return rule.covers_any_in(PERMISSION_TARGET.namespace or "", rule.level)
    if template.partition(":key:")[2].startswith(catalog_names.KV):
        return False
    return rule.key.startswith(own_keys.FOLDERS) or any(
        rule.covers(acl.AccessTarget(key=prefix), rule.level) for prefix in own_keys.FOLDERS
    )


def _claim(claims: Claims, path: str) -> Any:
    value: Any = claims
    for name in path.split("/"):
        value = value.get(name.replace("~1", "/").replace("~0", "~")) if isinstance(value, dict) else None
    return value


def _holds(condition: Condition, claims: Claims) -> bool:
    """Return whether a claim, or an item of it, meets a condition."""
    value = _claim(claims, condition.claim)
    items = value if isinstance(value, list) else [value]
    texts = (item if isinstance(item, str) else json.dumps(item) for item in items if isinstance(item, str | int))
    return any(map(condition.matches, texts))


def _why_unmet(template: str, conditions: list[Condition], claims: Claims) -> str:
    """Return why a rule is not meant for a JWT, or an empty string if it is."""
    for path in claims_of(template, conditions):
        if _claim(claims, path) is None:
            return f"the claim {path} is missing"
    for condition in conditions:
        if not _holds(condition, claims):
            return f"the claim {condition.claim} does not meet a condition"
    return ""


def _substitute(template: str, claims: Claims) -> str:
    """Return the permission of a template whose claims all exist. Raises _UnfitClaim."""
    values = {path: _claim(claims, path) for path in PLACEHOLDER.findall(template)}
    unmapped_part, _ = _split_mapped(template)
    unmapped = PLACEHOLDER.findall(unmapped_part)
    for path, value in values.items():
        text = str(value) if type(value) in (str, int) else ""  # isinstance would accept a bool
        if path in unmapped and not is_name(text):
            raise _UnfitClaim(f"the claim {path} is not a valid name of lower-case letters, digits, - and _")
        if not text or "*" in text or not text.isprintable():
            raise _UnfitClaim(f"the claim {path} is not a valid name of one Consul service")

    permission = catalog_names.mapped_rule(PLACEHOLDER.sub(lambda match: str(values[match[1]]), template))
    rule = acl.parse_rule(permission)
    if rule is None or len(permission) > limits.TOKEN_RULE_CHARS_MAX or (values and _is_reserved(rule, template)):
        raise _UnfitClaim(f"the claim {' or '.join(values)} selects a name that is reserved or too long")
    return permission


def grant(rules: Iterable[str], claims: Claims) -> Grant:
    """Return the permissions of all rules that apply, and why the others do not."""
    permissions = []
    unfit = []
    unmet = []
    for rule in rules:
        parsed = parse(rule)
        if parsed is None:
            continue
        if protects_nothing(rule):
            unfit.append("a rule tests no claim, and so admits nobody")
            continue
        template, conditions = parsed
        if reason := _why_unmet(template, conditions, claims):
            unmet.append(reason)
            continue
        try:
            permissions.append(_substitute(template, claims))
        except _UnfitClaim as error:
            unfit.append(str(error))
    return Grant(tuple(dict.fromkeys(permissions)), unfit, unmet)


def may_have_granted(rule: str, permission: str) -> bool:
    """Return whether a rule may yield a permission for some claims."""
    template, _, _ = rule.partition(" if ")
    unmapped, service = _split_mapped(template)
    pattern = _pattern(unmapped, f"(?:{NAME.pattern})")
    if PLACEHOLDER.search(service):
        # A label with a digest may have lost any part of the name.
        pattern += f"(?:{_pattern(service.lower(), '.+')}|.+-[0-9a-f]{{8}})"
    elif service:
        pattern += catalog_names.label(service)
    return re.fullmatch(pattern, permission) is not None


def _pattern(template: str, claim_pattern: str) -> str:
    literals = PLACEHOLDER.split(template)[::2]  # the odd items are the claims
    return claim_pattern.join(map(re.escape, literals))
