"""Feed frames: round trips, stream splitting and malformed input."""

import struct

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.model import Change, ChangeSet, Instance, InstanceRecord, KeyRecord, Port, Service, ServiceRecord
from discovery.cluster.feed import edge_frames, frames


def instance(number: int = 0) -> InstanceRecord:
    spec = Instance("default", "web", f"web-{number}", ("10.0.0.7",), (Port("http", 8080),), tags=("v2",))
    return InstanceRecord(spec, 7, 1, 2, 3)


def service() -> ServiceRecord:
    return ServiceRecord(Service("default", "web", virtual_ips=("10.1.0.1",)), 1, 1, 1)


FROM_NODE = [
    frames.Begin("h", 3, 2),
    frames.Items((instance(),), (service(),)),
    frames.End(3),
    frames.Resume("h", 3),
    frames.Changes(
        4,
        3,
        (
            frames.PutInstance(instance()),
            frames.DropInstance("default", "web", "web-0"),
            frames.PutService(service()),
            frames.DropService("default", "web"),
        ),
    ),
    frames.State(False, 1500, 4),
    frames.State(True, 0, 4, counted=True),
]
FROM_WORKER = [
    frames.Hello(1, 4711, "h", 3, True),
    frames.Ack(3),
    frames.Bound(),
    frames.Stats((frames.Sample("queries_total", (("protocol", "udp"),), 12.0),)),
]


def body(frame: frames.FromNode | frames.FromWorker) -> bytes:
    (only,) = frames.Splitter().push(frames.encode(frame))
    return only


@pytest.mark.parametrize("frame", FROM_NODE, ids=lambda frame: type(frame).__name__)
def test_node_frame_round_trips(frame):
    assert frames.decode_from_node(body(frame)) == frame


@pytest.mark.parametrize("frame", FROM_WORKER, ids=lambda frame: type(frame).__name__)
def test_worker_frame_round_trips(frame):
    assert frames.decode_from_worker(body(frame)) == frame


@given(st.lists(st.sampled_from(FROM_NODE), max_size=8), st.lists(st.integers(1, 60), min_size=1))
def test_splitter_accepts_any_chunk_boundaries(sent, cuts):
    stream = b"".join(map(frames.encode, sent))
    splitter, received, offset = frames.Splitter(), [], 0
    while offset < len(stream):
        size = cuts[offset % len(cuts)]
        received += [frames.decode_from_node(part) for part in splitter.push(stream[offset : offset + size])]
        offset += size
    assert received == sent


@given(st.binary(max_size=200))
def test_random_bytes_decode_or_raise_feed_error(data):
    for decode in (frames.decode_from_node, frames.decode_from_worker):
        try:
            decode(data)
        except frames.FeedError:
            continue


@pytest.mark.parametrize("length", [limits.FEED_FRAME_BYTES_MAX + 1, 0xFFFFFFFF])
def test_splitter_rejects_oversized_length_before_body(length):
    with pytest.raises(frames.FeedError, match="exceeds the limit"):
        frames.Splitter().push(struct.pack("!I", length))


def test_encode_rejects_oversized_frame():
    with pytest.raises(frames.FeedError, match="exceeds the limit"):
        frames.encode(frames.Begin("h" * (limits.FEED_FRAME_BYTES_MAX + 1), 1, 1))


def test_decoder_rejects_frames_of_other_direction():
    with pytest.raises(frames.FeedError):
        frames.decode_from_worker(body(frames.End(1)))
    with pytest.raises(frames.FeedError):
        frames.decode_from_node(body(frames.Ack(1)))


def test_changes_frame_has_instance_and_service_changes_in_order():
    change_set = ChangeSet(
        9,
        4,
        0,
        (
            Change("put", "instance", "default", "web", "web-0", instance()),
            Change("put", "key", "", "", "a", KeyRecord(b"1", 0, 9, 9, 1)),
            Change("delete", "instance", "default", "web", "web-1", None, "expired"),
            Change("put", "service", "default", "web", "", service()),
            Change("delete", "service", "default", "db", "", None),
        ),
    )
    frame = frames.changes_frame(change_set)
    assert frame is not None
    (part,) = frames.Splitter().push(frame)
    assert frames.decode_from_node(part) == frames.Changes(
        9,
        4,
        (
            frames.PutInstance(instance()),
            frames.DropInstance("default", "web", "web-1"),
            frames.PutService(service()),
            frames.DropService("default", "db"),
        ),
    )


def test_changes_frame_is_none_for_key_changes():
    assert frames.changes_frame(ChangeSet(9, 4, 0, (Change("delete", "key", "", "", "a", None),))) is None


def test_consul_keys_are_sent_as_pseudo_instances():
    def changes(name: str, value: bytes | None) -> list[object]:
        record = None if value is None else KeyRecord(value, 0, 1, 1, 1)
        change_set = ChangeSet(9, 4, 0, (Change("delete" if value is None else "put", "key", "", "", name, record),))
        frame = frames.changes_frame(change_set)
        return [] if frame is None else list(frames.decode_from_node(frame[4:]).changes)

    [put] = changes("consul/node/a", b'{"name":"A","address":"192.0.2.1","meta":{}}')
    assert (put.record.spec.hostname, put.record.spec.addresses) == ("a", ("192.0.2.1",))
    dropped = [frames.DropInstance("", "node", "consul/node/a")]
    for value in (
        None,
        b"",
        b"[" * 5000,
        b'{"name":"a"}',
        b'{"name":"","address":"::"}',
    ):
        assert changes("consul/node/a", value) == dropped
    assert changes("consul/query/1", b'{"name":5}') == [frames.DropInstance("", "query", "consul/query/1")]
    [put] = changes("consul/settings", b'{"consul_ids":"agent","consul_zone":true}')
    assert put.record.spec.service == "settings"
    for value in (None, b"{}", b'{"consul_zone":1}'):
        assert changes("consul/settings", value) == [frames.DropInstance("", "settings", "consul/settings")]
    for key in ("consul/kv/a", "consul/alive//n1/serfHealth", "consul/check//n1/serfHealth", "consul/says/web/a/c"):
        assert changes(key, b"{}") == [], "health checks must not reach the workers"


def test_full_copy_contains_each_record_once_in_small_frames():
    records = [instance(number) for number in range(2 * frames.ITEMS_PER_FRAME + 1)]
    decoded = [
        frames.decode_from_node(part)
        for encoded in frames.full_copy(frames.Begin("h", 5, 2), records, [service()])
        for part in frames.Splitter().push(encoded)
    ]
    assert decoded[0] == frames.Begin("h", 5, 2)
    assert decoded[-1] == frames.End(5)
    items = [frame for frame in decoded if isinstance(frame, frames.Items)]
    assert [record for part in items for record in part.instances] == records
    assert [record for part in items for record in part.services] == [service()]
    assert all(len(part.instances) <= frames.ITEMS_PER_FRAME for part in items)


def test_change_sets_keep_the_tag_that_released_edges_decode():
    tag, *_ = msgspec.msgpack.decode(frames.encode(edge_frames.ChangeSets(()))[frames.LENGTH_BYTES :])
    assert tag == "groups"
