"""Decide where the iptables rule stands that lets the overlay's calls pass Docker and ufw. No I/O.

The rule must precede Docker's own, which Docker puts first at each start, and in another order after a reload of
firewalld. Rules that the operator or another program has put before it are no reason to move it.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from discovery.containers.network.kernel.rules import ALLOWED_MARK

FORWARD: Final = "FORWARD"
USER_CHAIN: Final = "DOCKER-USER"
"""The chain that Docker reserves for the rules of others."""
_RULE: Final = f"-m mark --mark {ALLOWED_MARK}/{ALLOWED_MARK} -m conntrack --ctorigdst {{}} -j ACCEPT"
_OWN_RULE: Final = re.compile(_RULE.format(r"\S+"))
_TO_USER_CHAIN: Final = f"-j {USER_CHAIN}"
_OBSTACLE: Final = re.compile(rf"(.* )?-j (?!{USER_CHAIN}$)DOCKER\S*|-j (DROP|REJECT|RETURN)\b.*")
"""A jump to Docker's own rules, or a rule that ends the chain for every packet."""


def commands(listing: str, cidr: str) -> Iterator[str]:
    """Yield the arguments of the commands that put the rule for a range in effect. An empty range removes it.

    Args:
        listing: the output of ``iptables -S``.
    """
    rule = _RULE.format(cidr)
    chains = {chain: re.findall(rf"(?m)^-A {chain} (.*)$", listing) for chain in (USER_CHAIN, FORWARD)}
    is_wanted = {
        USER_CHAIN: bool(cidr) and _TO_USER_CHAIN in chains[FORWARD],
        FORWARD: bool(cidr) and not _is_reached(_TO_USER_CHAIN, chains[FORWARD]),
    }
    # Commands name a rule by its text, because another program may change the numbers at any time.
    unwanted = []
    for chain, present in chains.items():
        for own in filter(_OWN_RULE.fullmatch, present):
            if own != rule or not is_wanted[chain]:
                unwanted.append(f"-D {chain} {own}")
        if is_wanted[chain] and not _is_reached(rule, present):
            yield from [f"-D {chain} {rule}"] * present.count(rule)
            yield f"-I {chain} {rule}"
    yield from unwanted  # last, so that calls continue while the rule moves to another chain


def _is_reached(rule: str, chain: Sequence[str]) -> bool:
    if rule not in chain:
        return False
    earlier = chain[: chain.index(rule)]
    return not any(map(_OBSTACLE.fullmatch, earlier))
