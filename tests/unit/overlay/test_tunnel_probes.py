"""The condition of a blocked tunnel."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from discovery import conditions
from discovery.cli.setup.firewall import Traffic
from discovery.overlay import probes
from discovery.reserved_keys.overlay_blocks import OverlayHost
from harness.waiting import until

PEERS = [OverlayHost(f"h{number}", f"192.168.100.{100 + number}", f"10.210.{number}.0/24") for number in range(9)]


async def test_remedy_has_the_ufw_rule_for_each_named_peer(monkeypatch):
    async def responds(peer):
        return peer == PEERS[0]

    monkeypatch.setattr(probes, "responds", responds)
    monkeypatch.setattr(probes, "INTERVAL_S", 0)
    tunnel = probes.Probes()
    tunnel.peers = PEERS
    task = asyncio.create_task(tunnel.run())
    await until(lambda: any(tunnel.conditions()))
    task.cancel()

    [condition] = conditions.bounded(tunnel.conditions())
    assert condition.what.endswith("h1, h2, h3, h4, h5 and 3 more")
    assert PEERS[0].address not in condition.remedy
    for peer in PEERS[1:6]:
        assert Traffic(4790, peer.address, "udp").command() in condition.remedy


@pytest.mark.parametrize(
    ("outcome", "works"),
    [(ConnectionRefusedError(), True), ((Mock(), Mock()), True), (TimeoutError(), False), (OSError(), False)],
)
async def test_refusal_proves_that_the_tunnel_works(monkeypatch, outcome, works):
    connect = AsyncMock(side_effect=[outcome])
    monkeypatch.setattr(asyncio, "open_connection", connect)
    assert await probes.responds(PEERS[1]) == works
    connect.assert_awaited_once_with("10.210.1.1", 4790)


@pytest.mark.parametrize(
    ("responses", "is_blocked"),
    [([False] * 2, False), ([False] * 3, True), ([False] * 3 + [True], False), ([False, False, True, False], False)],
)
async def test_live_peer_is_reported_after_three_failures_in_a_row(monkeypatch, responses, is_blocked):
    monkeypatch.setattr(probes, "responds", AsyncMock(side_effect=[*responses, EOFError]))
    monkeypatch.setattr(probes, "INTERVAL_S", 0)
    tunnel = probes.Probes()
    tunnel.peers = [replace(PEERS[0], alive=False), PEERS[1]]
    with pytest.raises(EOFError):
        await tunnel.run()
    assert any("h1" in condition.what for condition in tunnel.conditions()) == is_blocked

    tunnel.peers = []
    assert not list(tunnel.conditions())
