"""A promotion trusts only the hosts that are heard from after it has begun."""

import itertools

import pytest

from discovery.api.handlers import active_host
from discovery.base.conditions import Condition
from discovery.cluster.registry.agent_contacts import Lag

ANSWERING_NODE, CUT_NODE = Lag(0, 0), Lag(None, 0)
EARLIER_HEARTBEAT = Lag(0, 1000)
WITHOUT_RULES = Lag(0, 0, conditions=(Condition("overlay", "has no rules", "restart it"),))


@pytest.mark.parametrize(
    ("reports", "silent"),
    [
        pytest.param([{"h1": ANSWERING_NODE}], [], id="node that answers"),
        pytest.param([{"h1": CUT_NODE}], ["h1"], id="node that has just been cut off"),
        pytest.param([{"h1": EARLIER_HEARTBEAT}], ["h1"], id="edge that has just been cut off"),
        pytest.param([{"h1": EARLIER_HEARTBEAT}, {"h1": Lag(0, 1)}], [], id="edge with a new heartbeat"),
        pytest.param([{}], ["h1"], id="edge that no node has heard"),
        pytest.param([{"h1": WITHOUT_RULES}], ["h1"], id="host that cannot change its rules"),
    ],
)
async def test_host_is_silent_unless_it_is_heard_after_the_request(monkeypatch, reports, silent):
    monkeypatch.setattr(active_host, "SILENT_S_MAX", 0.05)
    monkeypatch.setattr(active_host, "POLL_S", 0.01)
    sequence = itertools.chain(reports, itertools.repeat(reports[-1]))

    async def lags():
        return next(sequence)

    assert await active_host.silent_hosts(["h1"], lags) == silent
