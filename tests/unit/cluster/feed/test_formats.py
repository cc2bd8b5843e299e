"""The feed to a worker whose copy has another format, and the limits of a copy."""

import asyncio
from pathlib import Path

import pytest

from discovery.base.command import Meta, SetService, StartHistory, encode
from discovery.base.model import Change, Policy, Service
from discovery.cluster.feed import frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from harness.fakes.dns_case import instance, instance_record


def test_only_replica_keys_and_stale_marks_of_sites_reach_workers() -> None:
    keys = ["sync/cluster/east/stale", "sync/cluster/east/replica/7", "sync/cluster/east/lease/stale"]
    keys += ["sync/cluster/stale", "sync/etcd/east/stale", "sync/etcd/east/replica/7"]
    changes = [Change("delete", "key", "", "", key, None) for key in keys]
    assert frames.dns_changes(changes) == tuple(frames.DropInstance("", "sync", key) for key in keys[:2])


@pytest.mark.parametrize(
    ("format", "copy_format", "first"),
    [
        (frames.FORMAT, frames.FORMAT, frames.Resume),
        (frames.FORMAT, frames.PARTIAL_FORMAT, frames.Begin),
        (frames.FORMAT + 1, frames.FORMAT + 1, frames.Begin),
        (frames.FORMAT + 1, frames.FORMAT, frames.Resume),
    ],
)
async def test_only_copy_of_same_format_is_resumed(format: int, copy_format: int, first: type, tmp_path: Path) -> None:
    store, hub = Store(), FeedHub(lambda pid: None)
    store.apply(encode(StartHistory("h")), Meta(1, 1, 1_000))
    hub.set_store(store)
    await hub.start(str(tmp_path / "feed"))
    reader, writer = await asyncio.open_unix_connection(tmp_path / "feed")

    async def receive() -> frames.FromNode:
        return frames.decode_from_node(await reader.readexactly(int.from_bytes(await reader.readexactly(4))))

    writer.write(frames.encode(frames.Hello(0, 0, "h", store.revision, format=format, view_format=copy_format)))
    frame = await receive()
    while isinstance(frame, frames.State | frames.Overrides):
        frame = await receive()
    assert (type(frame), frame.format) == (first, frames.FORMAT)
    writer.close()
    await hub.stop()


async def test_copy_of_an_incomplete_state_is_replaced_at_the_same_revision(tmp_path: Path) -> None:
    """An upgraded edge first serves the state that it saved without the policies, and then a node's snapshot."""
    saved, complete, hub = Store(), Store(), FeedHub(lambda pid: None)
    for store, policy in ((saved, None), (complete, Policy(use_weight=True))):
        store.apply(encode(StartHistory("h")), Meta(1, 1, 1_000))
        store.apply(encode(SetService(Service("default", "web", policy=policy))), Meta(2, 1, 1_000))
    hub.set_store(saved, copy_format=frames.PARTIAL_FORMAT)
    await hub.start(str(tmp_path / "feed"))
    reader, writer = await asyncio.open_unix_connection(tmp_path / "feed")

    async def received_policy() -> Policy | None:
        policies = []
        while True:
            frame = frames.decode_from_node(await reader.readexactly(int.from_bytes(await reader.readexactly(4))))
            assert not isinstance(frame, frames.Resume)
            if isinstance(frame, frames.Items):
                policies += [record.spec.policy for record in frame.services]
            elif isinstance(frame, frames.End):
                return policies[0]

    writer.write(frames.encode(frames.Hello(0, 0, format=frames.FORMAT)))
    assert await received_policy() is None
    hub.set_store(complete)
    assert await received_policy() == Policy(use_weight=True)
    writer.close()
    await hub.stop()


def test_full_copy_is_split_into_frames_that_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    records = [instance_record(instance("web", f"i{number}", "10.0.0.1")) for number in range(11)]
    monkeypatch.setattr(
        "discovery.base.limits.FEED_FRAME_BYTES_MAX", len(frames.encode(frames.Items(tuple(records[:2]))))
    )
    _, *items, _ = frames.full_copy(frames.Begin("h", 1, 1, frames.FORMAT), records, [])
    assert [record for frame in items for record in frames.decode_from_node(frame[4:]).instances] == records
