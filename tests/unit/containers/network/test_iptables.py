"""Where the overlay's iptables rule stands."""

import random

import pytest

from discovery.containers.network.kernel import iptables

RANGE = "10.210.0.0/16"
OWN = f"-m mark --mark 0x1000/0x1000 -m conntrack --ctorigdst {RANGE} -j ACCEPT"
OF_OLD_RANGE = OWN.replace("210", "211")
TO_USER = "-j DOCKER-USER"
ISOLATION = "-j DOCKER-ISOLATION-STAGE-1"
OPERATORS = "-s 192.0.2.0/24 -j DROP"
RETURN = "-j RETURN"


def listing(chains):
    return "".join(f"-A {chain} {rule}\n" for chain, rules in chains.items() for rule in rules)


def repaired(forward, user=(), cidr=RANGE):
    """Return both chains after the commands."""
    chains = {"FORWARD": list(forward), "DOCKER-USER": list(user)}
    for command in iptables.commands(listing(chains), cidr):
        action, chain, rule = command.split(" ", 2)
        if action == "-I":
            chains[chain].insert(0, rule)
        else:
            chains[chain].remove(rule)
    return chains["FORWARD"], chains["DOCKER-USER"]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(([], []), ([OWN], []), id="no Docker"),
        pytest.param(([TO_USER, ISOLATION], [RETURN]), ([TO_USER, ISOLATION], [OWN, RETURN]), id="Docker"),
        pytest.param(([ISOLATION, TO_USER], [OWN]), ([OWN, ISOLATION, TO_USER], [OWN]), id="reload of firewalld"),
        pytest.param(([TO_USER, ISOLATION, OWN], [OWN]), ([TO_USER, ISOLATION], [OWN]), id="restart of Docker"),
        pytest.param(([TO_USER], [RETURN, OWN]), ([TO_USER], [OWN, RETURN]), id="after the end of the chain"),
        pytest.param((["-j DOCKER-FORWARD", OWN], []), ([OWN, "-j DOCKER-FORWARD"], []), id="Docker 28"),
        pytest.param(([OF_OLD_RANGE], []), ([OWN], []), id="new range"),
    ],
)
def test_rule_takes_effect(before, after):
    assert repaired(*before) == after


@pytest.mark.parametrize("chains", [([OPERATORS, OWN], []), (["-j KUBE-FORWARD", TO_USER], [OPERATORS, OWN])])
def test_rule_stays_behind_the_rules_of_others(chains):
    assert repaired(*chains) == chains


def test_rule_moves_to_dockers_chain_without_a_gap():
    commands = iptables.commands(listing({"FORWARD": [TO_USER, OWN]}), RANGE)
    assert list(commands) == [f"-I DOCKER-USER {OWN}", f"-D FORWARD {OWN}"]


@pytest.mark.parametrize("seed", range(50))
def test_one_repair_suffices_and_changes_no_other_rule(seed):
    rng = random.Random(seed)
    forward = rng.choices([OWN, OF_OLD_RANGE, TO_USER, ISOLATION, OPERATORS, "-j REJECT --reject-with icmp"], k=4)
    user = rng.choices([OWN, OF_OLD_RANGE, OPERATORS, RETURN], k=3)
    others = tuple([rule for rule in chain if rule not in (OWN, OF_OLD_RANGE)] for chain in (forward, user))

    chains = repaired(forward, user)

    assert repaired(*chains) == chains
    assert repaired(*chains, cidr="") == others
