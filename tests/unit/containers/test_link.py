"""Two sides of a link, over a pair of sockets."""

import asyncio
import contextlib
import random
import socket
import struct

import pytest

from discovery.containers.link import Link
from discovery.containers.model.messages import RECORDS, Status
from discovery.containers.model.overlay_files import BalancedService, InstalledNetwork, Services
from harness.scale import scaled
from harness.waiting import until


@contextlib.asynccontextmanager
async def connected(sender, receiver):
    ends = [await asyncio.open_unix_connection(sock=sock) for sock in socket.socketpair()]
    async with asyncio.TaskGroup() as group:
        for link, end in zip((sender, receiver), ends, strict=True):
            group.create_task(link.serve(*end))
        try:
            yield [writer.transport for _, writer in ends]
        finally:
            ends[0][1].transport.abort()


def listening(kind):
    link, received = Link(), []
    link.on(kind, received.append)
    return link, received


def services(version, names):
    return Services(version, by_address={name: BalancedService("default", f"{name}{version % 2}") for name in names})


@pytest.mark.parametrize("seed", range(scaled(3, 50)))
async def test_other_side_gets_only_sent_states_in_order_and_the_last_one_despite_broken_connections(seed):
    rng = random.Random(seed)
    sender, sent = Link(), []
    receiver, received = listening(Services)
    for _ in range(10):
        async with connected(sender, receiver):
            for _ in range(rng.randint(1, 8)):
                sent.append(services(len(sent), rng.sample("abcde", rng.randint(0, 5))))
                sender.send(sent[-1])
                for _ in range(rng.randrange(4)):
                    await asyncio.sleep(0)

    async with connected(sender, receiver):
        await until(lambda: received[-1:] == sent[-1:])

    assert all(record == sent[record.version] for record in received)
    assert received == sorted(received, key=lambda record: record.version)


async def test_side_that_does_not_read_costs_no_memory_and_then_gets_the_latest():
    sender = Link()
    receiver, received = listening(InstalledNetwork)
    size, count = 200_000, 100
    async with connected(sender, receiver) as (sending, receiving):
        receiving.pause_reading()
        for version in range(count):
            sender.send(InstalledNetwork("x" * size, services_version=version))
            await asyncio.sleep(0)
        assert sending.get_write_buffer_size() < 2 * size

        receiving.resume_reading()
        await until(lambda: received and received[-1].services_version == count - 1)

    assert len(received) < 10


async def test_late_handler_gets_the_latest_record_and_a_withdrawn_one_is_not_sent():
    sender, late = Link(), []
    receiver, received = listening(Status)
    sender.send(Services(1))
    sender.send(InstalledNetwork("withdrawn"))
    sender.withdraw(InstalledNetwork)
    sender.send(Status())

    async with connected(sender, receiver):
        await until(lambda: received)

    for kind in (Services, InstalledNetwork):
        receiver.on(kind, late.append)
    assert late == [Services(1)]


async def test_unknown_record_is_skipped_and_an_invalid_one_ends_the_connection():
    link, received = listening(Status)
    own, other = socket.socketpair()
    place = RECORDS.index(Status)
    with other:
        for kind, data in [(len(RECORDS), b"later"), (place, b"[{}]"), (place, b"not JSON"), (place, b"[{}]")]:
            other.sendall(struct.pack("!BI", kind, len(data)) + data)

        await link.serve(*await asyncio.open_unix_connection(sock=own))

    assert received == [Status()]
