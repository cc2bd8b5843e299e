"""Dynamic updates on a real Raft member: prerequisites hold when a message is applied, not only when it is read."""

from __future__ import annotations

import asyncio
import itertools

import dns.update
import pytest

from discovery.command import SINCE, Guarded, Register
from discovery.core import feature_levels
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import Settings
from discovery.feed import frames
from discovery.model import Instance
from discovery.node.dns_updates import UpdateHandler

PAIRS = 10
CROWD = 40


@pytest.fixture
async def send(node, until):
    """Applies an update that adds a host, if a name exists or does not exist; its response code."""
    await until(lambda: node.registry.status().level >= feature_levels.EXACT)
    updates = UpdateHandler(node.registry, "cluster.local", Settings())
    number = itertools.count()

    def send(host, *, absent=(), present=()):
        asked = dns.update.UpdateMessage("cluster.local")
        for name in absent:
            asked.absent(name)
        for name in present:
            asked.present(name)
        asked.add(f"{host}.default.svc", 5, "A", "10.0.0.7")
        return updates.apply(frames.Update(1, asked.to_wire(), next(number).to_bytes(8, "big"), "writer"))

    return send


async def test_of_two_that_exclude_each_other_one_is_applied(send):
    for number in range(PAIRS):
        lock = f"lock-{number}"
        outcomes = await asyncio.gather(*(send(f"{who}.{lock}", absent=[f"{lock}.default.svc"]) for who in "ab"))
        assert sorted(outcomes) == [codes.NOERROR, codes.YXDOMAIN]


async def test_many_at_once_whose_prerequisites_go_on_holding_are_all_applied(node, send):
    assert await send("first.web") == codes.NOERROR
    outcomes = await asyncio.gather(*(send(f"h{one}.web", present=["web.default.svc"]) for one in range(CROWD)))
    assert set(outcomes) == {codes.NOERROR}
    assert len(node.registry.store.instances("default", "web")) == CROWD + 1


@pytest.mark.parametrize(("busy", "asked"), [("web", "web.default.svc"), ("other", "@")])
async def test_a_prerequisite_that_goes_on_holding_does_not_fail_for_what_others_register(node, send, busy, asked):
    assert await send("first.web") == codes.NOERROR

    async def register() -> None:
        for number in itertools.count():
            spec = Instance("default", busy, f"c{number % 50}", (f"10.0.1.{number % 250}",))
            await node.registry.write(Register(spec, True, None, True, 0, 0, 0))

    others = asyncio.create_task(register())
    assert {await send(f"h{one}.web", present=[asked]) for one in range(5)} == {codes.NOERROR}
    others.cancel()
    await asyncio.gather(others, return_exceptions=True)


async def test_while_a_member_is_older_prerequisites_are_read_all_the_same(send, monkeypatch):
    monkeypatch.setattr(feature_levels, "EXACT", feature_levels.LEVEL + 1)
    monkeypatch.setitem(SINCE, Guarded, feature_levels.LEVEL + 1)
    assert await send("a.web", absent=["web.default.svc"]) == codes.NOERROR
    assert await send("b.web", absent=["web.default.svc"]) == codes.YXDOMAIN
