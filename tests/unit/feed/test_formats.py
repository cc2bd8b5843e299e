"""The feed between a node and a worker of different versions."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from discovery.command import Meta, SetService, StartHistory, encode
from discovery.edge.compat import INCOMPLETE_FORMAT, OUTDATED_FORMAT
from discovery.feed import compat, consul_keys, frames
from discovery.feed.server import FeedHub
from discovery.model import Change, ChangeSet, Check, Checks, Instance, Policy, Service
from discovery.store import Store
from harness.fakes.dns_case import instance, instance_record

NAMED = instance("db", "a", "db.example.com")
CHECKED = instance("web", "a", "10.0.0.1", checks=Checks("n1", (Check("https", port=443, place=0, path="/"),)))


def sent(spec: Instance, format: int) -> frames.DnsChange:
    change = Change("put", "instance", spec.namespace, spec.service, spec.id, instance_record(spec))
    [result] = frames.decode_from_node(compat.changes_frame(ChangeSet(1, 1, 0, (change,)), format)[4:]).changes
    return result


def test_format_0_gets_no_host_names_or_checks() -> None:
    assert sent(NAMED, frames.FORMAT).record.spec == NAMED
    assert sent(NAMED, 0) == frames.DropInstance("default", "db", "a")
    assert sent(CHECKED, 0).record.spec.checks is None
    records = [instance_record(NAMED), instance_record(CHECKED)]
    encoded = frames.full_copy(frames.Begin("h", 1, 1), compat.servable(records, 0), [])
    assert frames.decode_from_node(list(encoded)[1][4:]).instances == (sent(CHECKED, 0).record,)


@pytest.mark.parametrize("format", [0, INCOMPLETE_FORMAT])
def test_older_formats_get_no_mirrors_or_query_failover(format: int) -> None:
    remote = instance("web", "a", "10.0.1.1", namespace="default@east")
    assert sent(remote, frames.FORMAT).record.spec == remote
    assert sent(remote, format) == frames.DropInstance("default@east", "web", "a")
    encoded = frames.full_copy(frames.Begin("h", 1, 1, format), compat.servable([instance_record(remote)], format), [])
    assert [type(frames.decode_from_node(frame[4:])) for frame in encoded] == [frames.Begin, frames.End]
    query = consul_keys.dns_instance(
        "consul/query/1", b'{"name":"q","service":"web","nearest_n":1,"datacenters":["e"]}'
    )
    assert sent(query, frames.FORMAT).record.spec.meta == (("service", "web"), ("nearest_n", "1"), ("datacenter", "e"))
    assert sent(query, format).record.spec.meta == (("service", "web"),)


def test_only_replica_keys_and_stale_marks_of_sites_reach_workers() -> None:
    keys = ["sync/cluster/east/stale", "sync/cluster/east/replica/7", "sync/cluster/east/lease/stale"]
    keys += ["sync/cluster/stale", "sync/etcd/east/stale", "sync/etcd/east/replica/7"]
    changes = [Change("delete", "key", "", "", key, None) for key in keys]
    assert frames.dns_changes(changes) == tuple(frames.DropInstance("", "sync", key) for key in keys[:2])


@pytest.mark.parametrize(
    ("fields", "refused"),
    [(b'"only_passing":true', True), (b'"node_meta":{"a":"b"}', True), (b'"tags":["v1"]', False)],
)
def test_format_0_refuses_queries_with_criteria_that_it_lacks(fields: bytes, refused: bool) -> None:
    query = consul_keys.dns_instance("consul/query/1", b'{"name":"q","service":"web",%b}' % fields)
    assert (("refused", "") in sent(query, 0).record.spec.meta) is refused
    assert ("refused", "") not in sent(query, frames.FORMAT).record.spec.meta


@pytest.mark.parametrize(
    ("format", "copy_format", "first"),
    [
        (0, 0, frames.Resume),
        (frames.FORMAT, frames.FORMAT, frames.Resume),
        (frames.FORMAT, 0, frames.Begin),
        (frames.FORMAT, INCOMPLETE_FORMAT, frames.Begin),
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
    while isinstance(frame, frames.State):
        frame = await receive()
    assert (type(frame), frame.format) == (first, min(format, frames.FORMAT))
    hub.publish(
        ChangeSet(store.revision + 1, 1, 0, (Change("put", "instance", "default", "db", "a", instance_record(NAMED)),))
    )
    while not isinstance(frame, frames.Changes):
        frame = await receive()
    assert isinstance(frame.changes[0], frames.PutInstance if format else frames.DropInstance)
    writer.close()
    await hub.stop()


@pytest.mark.parametrize("format", [INCOMPLETE_FORMAT, OUTDATED_FORMAT])
async def test_copy_of_an_incomplete_state_is_replaced_at_the_same_revision(format: int, tmp_path: Path) -> None:
    """An upgraded edge first serves the state that it saved without the policies, and then a node's snapshot."""
    saved, complete, hub = Store(), Store(), FeedHub(lambda pid: None)
    for store, policy in ((saved, None), (complete, Policy(use_weight=True))):
        store.apply(encode(StartHistory("h")), Meta(1, 1, 1_000))
        store.apply(encode(SetService(Service("default", "web", policy=policy))), Meta(2, 1, 1_000))
    hub.set_store(saved, copy_format=format)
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
    monkeypatch.setattr("discovery.limits.FEED_FRAME_BYTES_MAX", len(frames.encode(frames.Items(tuple(records[:2])))))
    _, *items, _ = frames.full_copy(frames.Begin("h", 1, 1, frames.FORMAT), records, [])
    assert [record for frame in items for record in frames.decode_from_node(frame[4:]).instances] == records
