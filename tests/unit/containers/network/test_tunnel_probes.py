"""When the tunnel is probed, and what follows. ``tests/drills/test_overlay_kernel.py`` sends real probes."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock, patch

import pytest
from msgspec.structs import replace

from discovery.base import conditions
from discovery.base.reserved_keys.overlay_blocks import OverlayHost
from discovery.containers.network.kernel import probes
from harness.waiting import until

PEERS = [OverlayHost(f"h{number}", f"192.168.100.{100 + number}", f"10.210.{number}.0/24") for number in range(9)]


@pytest.fixture(autouse=True)
def measure(monkeypatch):
    measure = AsyncMock(return_value=1500)
    monkeypatch.setattr(probes, "measure", measure)
    return measure


async def run_rounds(monkeypatch, tunnel, count):
    monkeypatch.setattr(probes, "responds", AsyncMock(side_effect=[*[True] * count, EOFError]))
    monkeypatch.setattr(probes, "INTERVAL_S", 0)
    with pytest.raises(EOFError):
        await tunnel.run()


async def test_condition_names_the_first_silent_peers(monkeypatch):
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
    assert "UDP port 4790" in condition.remedy


async def test_path_is_measured_at_once_and_then_only_when_due(monkeypatch, measure):
    tunnel = probes.Probes()
    tunnel.peers = PEERS[:1]
    measure.side_effect = [1330, 0, 1500]

    await run_rounds(monkeypatch, tunnel, 3)
    assert tunnel.path_mtus == {PEERS[0].block: 1330}

    monkeypatch.setattr(probes, "MEASURE_INTERVAL_S", 0)
    await run_rounds(monkeypatch, tunnel, 1)  # no probe is answered
    assert tunnel.path_mtus == {PEERS[0].block: 1330}

    await run_rounds(monkeypatch, tunnel, 1)
    assert tunnel.path_mtus == {PEERS[0].block: 1500}


async def test_probe_without_a_free_descriptor_says_nothing_about_the_peer(monkeypatch):
    monkeypatch.setattr(probes, "INTERVAL_S", 0)
    tunnel = probes.Probes()
    tunnel.peers = PEERS[:1]
    tunnel.doubt([PEERS[0].name])
    no_socket = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))

    with patch.object(probes.socket, "socket", no_socket):
        tasks = [asyncio.create_task(tunnel.run()), asyncio.create_task(tunnel.verify_doubts())]
        await until(lambda: no_socket.call_count > 2 * probes.FAILURES_MIN)
        for task in tasks:
            task.cancel()

    assert tunnel.silent_peers == []
    assert tunnel.dead_peers == []


async def test_missing_capability_is_not_blamed_on_the_peers(monkeypatch):
    monkeypatch.setattr(probes, "responds", AsyncMock(side_effect=[*[probes.NotPermitted] * 4, EOFError]))
    monkeypatch.setattr(probes, "INTERVAL_S", 0)
    tunnel = probes.Probes()
    tunnel.peers = PEERS[:1]

    with pytest.raises(EOFError):
        await tunnel.run()

    assert list(tunnel.conditions()) == [probes.NO_CAPABILITY]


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


async def test_doubted_peer_is_dead_only_while_it_does_not_respond(monkeypatch):
    responding = {PEERS[0]}

    async def responds(peer, copies):
        return peer in responding

    monkeypatch.setattr(probes, "responds", responds)
    monkeypatch.setattr(probes, "DOUBT_INTERVAL_S", 0.001)
    tunnel = probes.Probes()
    tunnel.peers = PEERS
    task = asyncio.create_task(tunnel.verify_doubts())

    tunnel.doubt({"h0", "h1"})
    assert await until(lambda: tunnel.dead_peers) == [PEERS[1]]

    responding.add(PEERS[1])
    await until(lambda: not tunnel.dead_peers)
    task.cancel()
