"""Dynamic updates on a real Raft member: prerequisites hold when a message is applied, not only when it is read."""

import asyncio
import itertools

import dns.update
import pytest

from discovery.base import feature_levels
from discovery.base.command import Register
from discovery.base.model import Instance
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary.node_updates import UpdateHandler
from harness.waiting import until

PAIRS = 10
CONCURRENT = 40


@pytest.fixture
async def send(member):
    """Return a function that adds a host by dynamic update, with prerequisites, and returns the response code."""
    await until(lambda: member.registry.status().level >= feature_levels.EXACT)
    updates = UpdateHandler(member.registry, "cluster.local", DnsSettings())
    number = itertools.count()

    def send(host, *, absent=(), present=()):
        message = dns.update.UpdateMessage("cluster.local")
        for name in absent:
            message.absent(name)
        for name in present:
            message.present(name)
        message.add(f"{host}.default.svc", 5, "A", "10.0.0.7")
        return updates.apply(frames.Update(1, message.to_wire(), next(number).to_bytes(8, "big"), "writer"))

    return send


async def test_refusal_is_logged_with_its_reason(send, caplog):
    caplog.set_level("INFO")

    assert await send("too.many.labels.web") == codes.REFUSED

    assert "refused a dynamic update signed with key writer: only the A, AAAA and SRV records" in caplog.text


async def test_only_one_of_two_exclusive_updates_is_applied(send):
    for number in range(PAIRS):
        lock = f"lock-{number}"
        outcomes = await asyncio.gather(*(send(f"{host}.{lock}", absent=[f"{lock}.default.svc"]) for host in "ab"))
        assert sorted(outcomes) == [codes.NOERROR, codes.YXDOMAIN]


async def test_concurrent_updates_with_valid_prerequisites_are_all_applied(member, send):
    assert await send("first.web") == codes.NOERROR
    outcomes = await asyncio.gather(
        *(send(f"h{number}.web", present=["web.default.svc"]) for number in range(CONCURRENT))
    )
    assert set(outcomes) == {codes.NOERROR}
    assert len(member.registry.store.instances("default", "web")) == CONCURRENT + 1


@pytest.mark.parametrize(("busy", "prerequisite"), [("web", "web.default.svc"), ("other", "@")])
async def test_valid_prerequisite_survives_concurrent_registrations(member, send, busy, prerequisite):
    assert await send("first.web") == codes.NOERROR

    async def register() -> None:
        for number in itertools.count():
            spec = Instance("default", busy, f"c{number % 50}", (f"10.0.1.{number % 250}",))
            await member.registry.write(Register(spec, True, None, True, 0, 0, 0))

    others = asyncio.create_task(register())
    assert {await send(f"h{index}.web", present=[prerequisite]) for index in range(5)} == {codes.NOERROR}
    others.cancel()
    await asyncio.gather(others, return_exceptions=True)
