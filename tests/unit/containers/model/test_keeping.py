"""Which leases the daemon renews while its container process is silent."""

import random

import pytest

from discovery.base.model import Instance
from discovery.containers.model.keeping import REPLICAS_S, is_kept

TTL_S = 15
HOUR_S = 3600


def web(host, id="a", **fields):
    return Instance("shop", "web", f"{host}-{id}", addresses=("172.18.0.2",), host=host, **fields)


OWN = web("h1")


@pytest.mark.parametrize(
    "other",
    [web("h1", "b"), web("h2", status="not_ready"), web("h2", marks=("host",)), web("h2", priority=OWN.priority + 1)],
    ids=["same host", "not ready", "suspect", "standby"],
)
def test_instance_that_no_other_can_replace_stays(other):
    assert is_kept(OWN, [OWN, other], HOUR_S, TTL_S)


def test_replica_stays_only_for_a_restart():
    assert is_kept(OWN, [OWN, web("h2")], REPLICAS_S - 1, TTL_S)
    assert not is_kept(OWN, [OWN, web("h2")], REPLICAS_S, TTL_S)


def test_replica_that_gives_way_last_does_give_way():
    assert not is_kept(OWN, [OWN, web("h0")], 2 * REPLICAS_S, TTL_S)


@pytest.mark.parametrize("seed", range(10))
def test_service_keeps_an_instance_if_all_its_hosts_fall_silent_at_once(seed):
    chance = random.Random(seed)
    expiry_s = {web(f"h{number}"): TTL_S for number in chance.sample(range(20), chance.randint(2, 5))}

    for now_s in range(120):
        expiry_s = {each: end_s for each, end_s in expiry_s.items() if end_s > now_s}
        expiry_s |= {each: now_s + TTL_S for each in expiry_s if is_kept(each, expiry_s, now_s, TTL_S)}

    assert len(expiry_s) == 1
