"""The condition of a blocked tunnel."""

import asyncio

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
