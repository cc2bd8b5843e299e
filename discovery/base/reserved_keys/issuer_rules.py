"""The syntax of an issuer's rules, and whether a rule tells JWTs apart. No I/O.

A rule is ``PERMISSION [as consul] [if CONDITION [and CONDITION]...]``, and ``{CLAIM}`` in its permission stands for the
value of that claim. A claim is a JSON Pointer (RFC 6901) without the first slash, so its names can contain dots.
A condition is ``CLAIM=VALUE`` or ``CLAIM is "VALUE"``, and a ``*`` at its end matches any suffix.

Rules are stored as text, and in ``CLAIM=VALUE`` every other character is literal. New syntax must therefore be invalid
in all earlier releases, as words between spaces are.
"""

import re
from typing import Final, NamedTuple

PLACEHOLDER: Final = re.compile(r"\{([^{}\s]+)\}")
EVERYONE: Final = "sub=*"
"""The condition that admits every JWT on purpose. A login requires the claim ``sub``."""
_CONDITION: Final = re.compile(
    r'(?P<claim>[^=\s]+)(?:=(?P<plain>\S+)| is "(?P<quoted>(?:[^"\\]|\\["\\])*)"(?P<star>\*)?)(?: and (?=.)|\Z)'
)
_SHARED_CLAIMS: Final = frozenset({"iss", "aud"})  # the issuer's settings fix them, and any user can request an aud


class Condition(NamedTuple):
    """A test of one claim."""

    claim: str
    value: str
    is_prefix: bool = False
    is_quoted: bool = False

    def matches(self, text: str) -> bool:
        """Return whether a value of the claim passes."""
        return text.startswith(self.value) if self.is_prefix else text == self.value


def parse(rule: str) -> tuple[str, list[Condition]] | None:
    """Return the template of a rule's permission and its conditions, or ``None`` if the conditions are malformed."""
    template, separator, rest = rule.partition(" if ")
    conditions = []
    while match := _CONDITION.match(rest):
        if plain := match["plain"]:
            conditions.append(Condition(match["claim"], plain.removesuffix("*"), is_prefix=plain.endswith("*")))
        else:
            value = re.sub(r"\\(.)", r"\1", match["quoted"])
            conditions.append(Condition(match["claim"], value, is_prefix=bool(match["star"]), is_quoted=True))
        rest = rest[match.end() :]
    if rest or (separator and not conditions):
        return None
    return template, conditions


def claims_of(template: str, conditions: list[Condition]) -> list[str]:
    """Return the claims that a rule tests or uses."""
    return [condition.claim for condition in conditions] + PLACEHOLDER.findall(template)


def protects_nothing(rule: str) -> bool:
    """Return whether a rule would give every JWT of its issuer the same permission, without saying so."""
    parsed = parse(rule)
    return parsed is not None and _SHARED_CLAIMS.issuperset(claims_of(*parsed))


def with_condition(rule: str, condition: str) -> str:
    """Return a rule with one more condition."""
    return f"{rule} {'and' if ' if ' in rule else 'if'} {condition}"
