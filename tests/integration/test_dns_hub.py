"""A real worker with the real feed server: writes are resolvable when visible, also across a node restart."""

import asyncio
from pathlib import Path

import dnslib

from discovery.base.command import Deregister, Meta, Register, StartHistory, encode
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from discovery.dns.protocol import codes
from harness.fakes.dns_case import instance, query_packet
from harness.fakes.dns_worker import DnsWorker

WEB = "web.default.svc.cluster.local"


class Node:
    """A store and a feed server without Raft. Commands are applied immediately."""

    def __init__(self) -> None:
        self.store = Store()
        self.hub = FeedHub()
        self.index = 0

    def apply(self, command: Register | Deregister | StartHistory) -> int:
        """Apply and publish a command. Return the new revision."""
        self.index += 1
        outcome = self.store.apply(encode(command), Meta(self.index, 1, 1_700_000_000_000 + self.index))
        if outcome.group is not None:
            self.hub.publish(outcome.group)
        return self.store.revision

    def register(self, number: int) -> int:
        spec = instance("web", f"web-{number}", f"10.1.{number >> 8}.{number & 255}", ports={"http": 80})
        return self.apply(Register(spec, True, None, True, 0, 0, 1000 + number))

    def deregister(self, number: int) -> int:
        return self.apply(Deregister("default", "web", f"web-{number}"))


async def rcode(worker: DnsWorker, name: str) -> int:
    reply = await asyncio.to_thread(worker.query, query_packet(name))
    return int(dnslib.DNSRecord.parse(reply).header.rcode)


async def test_every_write_is_resolvable_when_it_is_visible(tmp_path: Path) -> None:
    node = Node()
    await node.hub.start(str(tmp_path / "feed"))
    with DnsWorker(tmp_path / "feed") as worker:
        node.hub.set_workers([(0, worker.process.pid)])
        node.apply(StartHistory("h1"))
        node.hub.set_store(node.store)
        node.hub.publish_state(True, 0)
        for number in range(100):
            assert await node.hub.visible(node.register(number), 60)
            assert await rcode(worker, f"web-{number}.{WEB}") == codes.NOERROR
        for number in range(100):
            assert await node.hub.visible(node.deregister(number), 60)
            assert await rcode(worker, f"web-{number}.{WEB}") == codes.NXDOMAIN
        assert node.hub.lagging_workers() == []
        await node.hub.stop()


async def test_worker_follows_a_restarted_node(tmp_path: Path) -> None:
    first = Node()
    await first.hub.start(str(tmp_path / "feed"))
    with DnsWorker(tmp_path / "feed") as worker:
        first.hub.set_workers([(0, worker.process.pid)])
        first.apply(StartHistory("h1"))
        first.hub.set_store(first.store)
        first.hub.publish_state(True, 0)
        for number in range(5):
            first.register(number)
        assert await first.hub.visible(first.store.revision, 60)
        await first.hub.stop()

        second = Node()  # replays its log, so it starts behind the worker
        await second.hub.start(str(tmp_path / "feed"))
        second.hub.set_workers([(0, worker.process.pid)])
        second.apply(StartHistory("h1"))
        for number in range(3):
            second.register(number)
        second.hub.set_store(second.store)
        second.hub.publish_state(True, 0)
        await asyncio.sleep(0.2)
        assert await rcode(worker, f"web-4.{WEB}") == codes.NOERROR, "the worker must not go back to an older revision"
        for number in range(3, 7):
            second.register(number)
        assert await second.hub.visible(second.store.revision, 60)
        assert await rcode(worker, f"web-6.{WEB}") == codes.NOERROR
        await second.hub.stop()
