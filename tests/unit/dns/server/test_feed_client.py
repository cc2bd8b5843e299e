"""The worker's feed client, tested against a fake node in the same thread with a fake clock."""

import random
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import dnslib
import pytest

from discovery.base.model import InstanceRecord, Service
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes
from discovery.dns.server.feed_client import FeedClient
from discovery.dns.server.responder import Responder
from discovery.dns.transport.loop import Loop
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, content, instance, instance_record, query_packet, responder, service_record
from harness.fakes.dns_worker import FeedNode

NAME = "web.default.svc.cluster.local"


class Clock:
    """A manual monotonic clock, which can also advance a little on every reading."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.per_reading = 0.0
        self.readings = 0

    def __call__(self) -> float:
        self.readings += 1
        self.now += self.per_reading
        return self.now


class Rig:
    """A feed client with its fake node and its responder."""

    def __init__(self, path: Path, settings: DnsSettings = DnsSettings()) -> None:  # noqa: B008
        self.clock = Clock()
        self.loop = Loop()
        self.node = FeedNode(path)
        self.responder = Responder(settings)
        self.feed = FeedClient(
            self.loop, str(path), 3, Origin("cluster.local", DnsSettings()), self.responder, self.clock
        )

    def pump(self, times: int = 3) -> None:
        """Run a few iterations of the worker's loop."""
        for _ in range(times):
            self.feed.tick()
            self.loop.poll(0)
            self.feed.work()

    def connect(self) -> frames.Hello:
        self.pump()
        return self.node.accept()

    def sync(self, *specs: InstanceRecord, history: str = "h", revision: int = 10) -> None:
        self.send(
            frames.State(leader=True, stale_ms=0),
            frames.Begin(history, revision, revision),
            frames.Items(specs),
            frames.End(revision),
        )
        assert self.node.receive(frames.Ack).revision == revision

    def send(self, *items: frames.FromNode) -> None:
        self.node.send(*items)
        self.pump()

    def addresses(self, service: str = "web") -> set[str]:
        reply = self.responder.handle_datagram(query_packet(f"{service}.default.svc.cluster.local"))
        assert reply is not None
        return {str(record.rdata) for record in dnslib.DNSRecord.parse(reply).rr}


@pytest.fixture(name="rig")
def _rig(tmp_path: Path) -> Iterator[Rig]:
    rig = Rig(tmp_path / "feed")
    yield rig
    rig.feed._disconnect("end of test")
    rig.node.close()


WEB = instance_record(instance("web", "a", "10.0.0.1"))
WEB_B = instance_record(instance("web", "b", "10.0.0.2"))


def test_hello_full_sync_and_changes(rig: Rig) -> None:
    hello = rig.connect()
    assert (hello.worker, hello.history, hello.revision, hello.bound) == (3, "", 0, False)
    assert not rig.feed.synced
    rig.sync(WEB)
    assert rig.feed.synced
    assert rig.addresses() == {"10.0.0.1"}
    rig.send(frames.Changes(11, 12, (frames.PutInstance(WEB_B),)))
    assert rig.node.receive(frames.Ack).revision == 11
    assert rig.addresses() == {"10.0.0.1", "10.0.0.2"}
    rig.send(frames.Changes(12, 13, (frames.DropInstance("default", "web", "a"),)))
    assert rig.node.receive(frames.Ack).revision == 12
    assert rig.addresses() == {"10.0.0.2"}


def test_hello_reports_format_of_last_sync_or_resume(rig: Rig) -> None:
    assert rig.connect().format == frames.FORMAT
    steps: list[tuple[list[frames.FromNode], int]] = [
        ([frames.Begin("h", 1, 1, frames.FORMAT), frames.End(1)], frames.FORMAT),
        ([frames.Resume("h", 1)], 0),
    ]
    for sent, expected in steps:
        rig.send(*sent)
        rig.node.hang_up()
        rig.pump()
        rig.clock.now += 1
        assert rig.connect().view_format == expected


def test_service_settings_are_put_and_dropped(rig: Rig) -> None:
    rig.connect()
    rig.sync()
    rig.send(
        frames.Changes(
            11, 11, (frames.PutService(service_record(Service("default", "vip", "virtual", ("10.9.0.1",)))),)
        )
    )
    assert rig.addresses("vip") == {"10.9.0.1"}
    rig.send(frames.Changes(12, 12, (frames.DropService("default", "vip"),)))
    assert rig.addresses("vip") == set()


def test_full_sync_takes_effect_only_at_its_end(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.send(frames.Begin("h", 20, 20), frames.Items((WEB_B,)))
    assert rig.addresses() == {"10.0.0.1"}
    rig.send(frames.End(20))
    assert rig.node.receive(frames.Ack).revision == 20
    assert rig.addresses() == {"10.0.0.2"}


def test_worker_resumes_after_reconnect(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.feed.mark_bound()
    rig.node.hang_up()
    rig.pump()
    assert not rig.feed.connected
    assert rig.addresses() == {"10.0.0.1"}, "the worker must keep serving"
    rig.clock.now += 0.06
    hello = rig.connect()
    assert (hello.history, hello.revision, hello.bound) == ("h", 10, True)
    rig.send(frames.Resume("h", 10))
    assert rig.node.receive(frames.Ack).revision == 10
    rig.send(frames.Changes(11, 11, (frames.PutInstance(WEB_B),)))
    assert rig.node.receive(frames.Ack).revision == 11
    assert rig.addresses() == {"10.0.0.1", "10.0.0.2"}


def test_reconnect_is_retried_every_50_ms(rig: Rig) -> None:
    rig.node.close()
    rig.pump()
    assert not rig.feed.connected
    assert 0 < rig.feed.tick() <= 0.05
    restarted = FeedNode(rig.node.path)
    rig.clock.now += 0.06
    rig.pump()
    assert restarted.accept().worker == 3
    restarted.close()


def assert_rejected(rig: Rig, *items: frames.FromNode) -> None:
    """Assert that the frames close the connection and change nothing."""
    before = rig.addresses(), rig.feed.revision, rig.feed.history
    rig.send(*items)
    assert not rig.feed.connected
    assert (rig.addresses(), rig.feed.revision, rig.feed.history) == before


def test_older_revision_of_same_history_is_rejected(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB, revision=10)
    assert_rejected(rig, frames.Begin("h", 9, 9), frames.Items(()), frames.End(9))


def test_new_history_may_start_at_lower_revision(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB, revision=10)
    rig.sync(WEB_B, history="restored", revision=3)
    assert (rig.feed.history, rig.feed.revision) == ("restored", 3)
    assert rig.addresses() == {"10.0.0.2"}


@pytest.mark.parametrize(
    "items",
    [
        [frames.Items((WEB_B,))],
        [frames.End(10)],
        [frames.Begin("h", 20, 20), frames.End(21)],
        [frames.Resume("other", 10)],
        [frames.Resume("h", 9)],
        [frames.Begin("h", 20, 20), frames.Changes(21, 21, (frames.PutInstance(WEB_B),))],
    ],
)
def test_out_of_order_frames_disconnect(rig: Rig, items: list[frames.FromNode]) -> None:
    rig.connect()
    rig.sync(WEB)
    assert_rejected(rig, *items)


def test_changes_before_full_sync_disconnect(rig: Rig) -> None:
    rig.connect()
    rig.send(frames.Changes(1, 1, (frames.PutInstance(WEB),)))
    assert not rig.feed.connected
    assert not rig.feed.synced


@pytest.mark.parametrize("data", [b"\xff\xff\xff\xff", b"\0\0\0\1\xc1", b"\0\0\0\3abc"])
def test_invalid_frame_disconnects(rig: Rig, data: bytes) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.node.send_bytes(data)
    rig.pump()
    assert not rig.feed.connected
    assert rig.addresses() == {"10.0.0.1"}


def test_repeated_changes_are_acknowledged_and_ignored(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.send(frames.Changes(10, 10, (frames.DropInstance("default", "web", "a"),)))
    assert rig.node.receive(frames.Ack).revision == 10
    assert rig.addresses() == {"10.0.0.1"}


def test_partly_applied_revision_is_reapplied_after_reconnect(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    many = tuple(frames.PutInstance(instance_record(instance("big", f"i{n}", f"10.1.0.{n}"))) for n in range(200))
    rig.node.send(frames.Changes(11, 11, many))
    rig.clock.per_reading = 0.0006
    rig.feed.tick()
    rig.loop.poll(0)
    assert rig.feed.pending
    rig.feed._disconnect("cut in the middle")
    rig.clock.per_reading = 0.0
    assert rig.feed.revision == 10
    rig.clock.now += 0.06
    assert rig.connect().revision == 10
    rig.send(frames.Resume("h", 10), frames.Changes(11, 11, many))
    assert len(rig.addresses("big")) == 29, "512 bytes hold 29 addresses"
    assert rig.feed.revision == 11


def test_responses_are_never_older_than_acknowledged_changes(rig: Rig) -> None:
    """After each acknowledgment, every name matches a new responder. Querying twice exposes stale cache entries."""
    rng = random.Random(20261124)
    registry = Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}", ports={"http": 80}) for n in range(3)))
    rig.connect()
    rig.sync(*map(instance_record, registry.specs.values()))
    names = [NAME, f"_http._tcp.{NAME}", *(f"w{n}.{NAME}" for n in range(4)), f"same.{NAME}", f"_tcp.{NAME}"]
    packets = [query_packet(name, rtype, edns=1232) for name in names for rtype in ("A", "AAAA", "SRV")]
    for revision in range(11, 160):
        number = rng.randrange(4)
        if rng.random() < 0.3:
            registry.specs.pop(("default", "web", f"w{number}"), None)
            change: frames.DnsChange = frames.DropInstance("default", "web", f"w{number}")
        else:
            addresses = rng.sample(["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1", "fd00::2"], rng.randint(1, 2))
            hostname, ports = rng.choice([None, None, "same"]), rng.choice([{}, {"http": 80}, {"http": 81}])
            status = rng.choice(["ready", "ready", "ready", "not_ready"])
            spec = instance("web", f"w{number}", *addresses, ports=ports, hostname=hostname, status=status)
            registry.put(spec)
            change = frames.PutInstance(instance_record(spec))
        registry.serial = revision
        rig.send(frames.Changes(revision, revision, (change,)))
        assert rig.node.has_acknowledged(revision)
        fresh = responder(registry)
        for packet in packets:
            expected = content(fresh.handle_message(packet))
            for _ in range(2):
                assert content(rig.responder.handle_datagram(packet)) == expected, f"revision {revision}, {change}"


def test_large_change_is_applied_in_time_slices(rig: Rig) -> None:
    """A mass expiry must not delay queries, so each time slice ends after about a millisecond."""
    rig.connect()
    rig.sync()
    many = tuple(frames.PutInstance(instance_record(instance("big", f"i{n}", "10.1.0.1"))) for n in range(2000))
    rig.node.send(frames.Changes(11, 11, many))
    rig.clock.per_reading = 0.0002  # pretend that eight changes take this long
    slices = 0
    rig.feed.tick()
    while not rig.feed.pending:  # the frame comes in several reads
        rig.loop.poll(0)
    while rig.feed.pending:
        before = rig.clock.now
        rig.feed.work()
        assert rig.clock.now - before < 0.002
        slices += 1
    assert slices > 40
    rig.clock.per_reading = 0.0
    assert rig.node.receive(frames.Ack).revision == 11


def test_mass_removal_takes_exactly_its_instances_out_of_services_of_any_size(rig: Rig) -> None:
    sizes = {"all": 10, "half": 20, "resident": 100, "one": 2}
    removed = {"all": 10, "half": 10, "resident": 90, "one": 1}
    specs = [instance(name, f"i{n}", f"10.0.{size}.{n}") for name, size in sizes.items() for n in range(size)]
    rig.connect()
    rig.sync(*map(instance_record, specs))
    assert all(map(rig.addresses, sizes))  # fills the response cache
    drops = [frames.DropInstance("default", name, f"i{n}") for name, count in removed.items() for n in range(count)]
    random.Random(0).shuffle(drops)
    rig.send(frames.Changes(11, 11, tuple(drops)))
    assert rig.node.receive(frames.Ack).revision == 11
    for name, size in sizes.items():
        assert rig.addresses(name) == {f"10.0.{size}.{n}" for n in range(removed[name], size)}
        assert rig.feed.zone.ptr_names(bytes([10, 0, size, 0])) is None


def test_socket_is_not_read_while_backlog_is_full(rig: Rig) -> None:
    rig.connect()
    rig.sync()
    rig.clock.per_reading = 10.0  # every slice ends at once
    many = tuple(frames.PutInstance(instance_record(instance("big", f"i{n}", "10.1.0.1"))) for n in range(80))
    revision = 10
    while len(rig.feed._bodies) < 64:
        revision += 1
        rig.node.send(frames.Changes(revision, revision, many))
        rig.loop.poll(0)
    rig.node.send(frames.Changes(revision + 1, revision + 1, many))
    rig.loop.poll(0)
    assert len(rig.feed._bodies) == 64
    rig.clock.per_reading = 0.0
    rig.pump(60)
    assert rig.feed.revision == revision + 1


# Staleness


def test_stale_after_two_seconds_without_a_leader(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.send(frames.State(leader=False, stale_ms=0))
    rig.clock.now += 1.9
    assert not rig.feed.stale()
    rig.clock.now += 0.2
    rig.pump()
    assert rig.responder.stale
    rig.send(frames.State(leader=True, stale_ms=0))
    assert not rig.responder.stale


def test_removed_host_responds_with_servfail_until_it_returns(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    assert [rig.addresses() for _ in range(3)] == [{"10.0.0.1"}] * 3  # now it is cached
    rig.send(frames.State(leader=False, stale_ms=0, removed=True))
    rig.send(frames.Begin("h", 11, 11), frames.Items((WEB,)), frames.End(11))
    for name in ("web", "missing"):
        reply = rig.responder.handle_datagram(query_packet(f"{name}.default.svc.cluster.local"))
        assert dnslib.DNSRecord.parse(reply).header.rcode == dnslib.RCODE.SERVFAIL
    assert rig.feed.zone is None  # no zone transfers either
    rig.send(frames.State(leader=True, stale_ms=0))
    assert rig.addresses() == {"10.0.0.1"}


def test_stale_time_reported_by_node_is_used(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.send(frames.State(leader=False, stale_ms=60_000))
    assert rig.responder.stale


def test_stale_after_two_seconds_without_the_node_process(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.node.hang_up()
    rig.pump()
    rig.clock.now += 1.9
    rig.feed.tick()
    assert not rig.responder.stale
    rig.clock.now += 0.2
    rig.feed.tick()
    assert rig.responder.stale
    assert rig.addresses() == {"10.0.0.1"}


def test_stale_when_a_connected_node_falls_silent(rig: Rig) -> None:
    """A node that is stopped (SIGSTOP) keeps its connections open."""
    rig.connect()
    rig.sync(WEB)
    rig.clock.now += 2.1
    rig.pump()
    assert rig.feed.connected
    assert rig.responder.stale


def test_changes_from_node_with_leader_keep_worker_fresh(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.clock.now += 1.5
    rig.send(frames.Changes(11, 11, (frames.PutInstance(WEB_B),)))
    rig.clock.now += 1.5
    rig.pump()
    assert not rig.responder.stale


def test_reconnect_without_leader_stays_stale(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.node.hang_up()
    rig.pump()
    rig.clock.now += 30
    rig.connect()
    rig.send(frames.State(leader=False, stale_ms=100))
    assert rig.responder.stale


def test_state_frame_advances_revision(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.send(frames.State(leader=True, stale_ms=0, revision=15))
    assert rig.feed.revision == 15
    rig.send(frames.State(leader=True, stale_ms=0, revision=0))
    assert rig.feed.revision == 15
    rig.send(frames.Changes(16, 16, (frames.PutInstance(WEB_B),)))
    assert rig.node.receive(frames.Ack).revision == 16


def test_bound_and_stats_are_sent(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.feed.mark_bound()
    rig.node.receive(frames.Bound)
    rig.feed.report((frames.Sample("dns_queries_total", (), 5),))
    assert rig.node.receive(frames.Stats).samples[0].value == 5


def test_node_that_does_not_read_is_disconnected(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    samples = tuple(frames.Sample(f"dns_{'x' * 200}_{n}", (), n) for n in range(500))
    for _ in range(40):
        rig.feed.report(samples)
        if not rig.feed.connected:
            break
    assert not rig.feed.connected


def test_failing_update_callback_does_not_disconnect(rig: Rig) -> None:
    def fail(rcode: int) -> None:
        raise RuntimeError("injected error")

    rig.connect()
    rig.sync(WEB)
    rig.feed.update(b"x", b"mac", "key", fail)
    rig.send(frames.Updated(rig.node.receive(frames.Update).id, codes.NOERROR))
    assert rig.feed.connected


def test_updates_get_servfail_before_feed_buffer_overflows(rig: Rig) -> None:
    """Large updates sent while the node process hangs must not cost the worker its feed connection."""
    rig.connect()
    rig.sync(WEB)
    rcodes: list[int] = []
    for _ in range(100):
        rig.feed.update(b"x" * 60_000, b"mac", "key", rcodes.append)
    assert 0 < len(rcodes) < 100
    assert set(rcodes) == {codes.SERVFAIL}
    assert rig.feed.connected


@pytest.mark.parametrize(
    "start", [[frames.Resume("h", 10)], [frames.Begin("i", 1, 1), frames.Items((WEB,)), frames.End(1)]]
)
def test_overrides_of_a_predecessor_last_until_the_node_ends_them(rig: Rig, start: list[frames.FromNode]) -> None:
    rig.connect()
    rig.send(frames.Overrides(((("default", "web", "a"), None),)))
    rig.sync(WEB)
    rig.node.hang_up()
    rig.pump()
    assert rig.addresses() == set()
    rig.clock.now += 1
    rig.connect()
    rig.send(*start)
    assert rig.addresses() == set()
    rig.send(frames.Overrides(ends_inherited=True))
    assert rig.addresses() == {"10.0.0.1"}


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("publishes", [False, True])
def test_publish_not_ready_moves_few_instances_per_slice(rig, publishes, is_interrupted):
    specs = [instance("web", f"w{n}", f"10.0.1.{n}", status="not_ready") for n in range(100)]
    settings = service_record(Service("default", "web", publish_not_ready=True))
    change = frames.PutService(settings) if publishes else frames.DropService("default", "web")
    rig.connect()
    rig.sync(WEB, *map(instance_record, specs))
    zone = rig.feed.zone
    if not publishes:
        zone.put_service(settings.spec)
    published = zone.find(b"default", b"web").published
    counts, rig.clock.per_reading = [len(published)], 0.001
    rig.send(frames.Changes(11, 11, (change,)))
    assert rig.node.receive(frames.Ack).revision == 10, "the node must see progress"
    counts.append(len(published))
    if is_interrupted:
        rig.feed._disconnect("test")
        rig.clock.now += 1
        rig.connect()
        rig.send(frames.Resume("h", 10), frames.Changes(11, 11, (change,)))
    while rig.feed.pending:
        counts.append(len(published))
        rig.feed.work()
        rig.node.receive(frames.Ack)
    assert max(abs(after - before) for before, after in pairwise(counts)) <= 10
    assert (rig.feed.revision, len(published)) == (11, 101 if publishes else 1)
    assert (zone.ptr_names(bytes([10, 0, 1, 99])) is not None) == publishes


def test_worker_ignores_the_marks_whose_end_would_not_reach_it(rig: Rig) -> None:
    rig.feed._origin = Origin("cluster.local", DnsSettings(node="own"))
    far = instance("web", "far", "10.0.0.3", host="far", marks=("host",))
    closed = instance("web", "closed", "10.0.0.4", host="own", marks=("port",))
    running = instance("web", "running", "10.0.0.2", host="own", marks=("host",))
    rig.connect()
    rig.sync(WEB, *map(instance_record, (far, closed, running)))
    assert rig.addresses() == {"10.0.0.1", "10.0.0.2"}

    rig.send(frames.State(leader=False, stale_ms=5000))
    assert rig.addresses() == {"10.0.0.1", "10.0.0.2", "10.0.0.3"}

    rig.clock.now += 5  # the node is frozen
    rig.pump()
    assert rig.addresses() == {"10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"}

    rig.send(frames.State(leader=True, stale_ms=0))
    assert rig.addresses() == {"10.0.0.1", "10.0.0.2"}


# dns.max_stale


@pytest.fixture
def strict(tmp_path: Path) -> Iterator[Rig]:
    """A worker with ``dns.max_stale = 10``."""
    rig = Rig(tmp_path / "feed", DnsSettings(max_stale=10))
    rig.connect()
    yield rig
    rig.feed._disconnect("end of test")
    rig.node.close()


def rcodes(rig: Rig, name: str = NAME) -> set[str]:
    """Ask often enough to fill every cache, over UDP and TCP."""
    replies = [rig.responder.handle_datagram(query_packet(name)) for _ in range(3)]
    replies.append(rig.responder.handle_message(query_packet(name)))
    return {dnslib.RCODE[dnslib.DNSRecord.parse(reply).header.rcode] for reply in replies}


def test_without_max_stale_a_copy_is_served_for_ever(rig: Rig) -> None:
    rig.connect()
    rig.sync(WEB)
    rig.send(frames.State(leader=False, stale_ms=10**10, has_age=False))
    assert rcodes(rig) == {"NOERROR"}


@pytest.mark.parametrize(
    ("name", "rcode"),
    [(NAME, "NOERROR"), ("new.default.svc.cluster.local", "NXDOMAIN"), ("1.0.0.10.in-addr.arpa", "NOERROR")],
)
def test_copy_older_than_max_stale_gives_servfail_until_it_is_current(strict: Rig, name: str, rcode: str) -> None:
    strict.sync(WEB)
    strict.send(frames.State(leader=False, stale_ms=9_900))
    assert rcodes(strict, name) == {rcode}

    strict.clock.now += 0.2
    strict.pump()
    assert rcodes(strict, name) == {"SERVFAIL"}

    strict.send(frames.State(leader=True, stale_ms=0))
    assert rcodes(strict, name) == {rcode}


def test_worker_of_a_frozen_node_wakes_up_for_max_stale(strict: Rig) -> None:
    strict.sync(WEB)
    strict.clock.now += 9.75
    assert strict.feed.tick() == pytest.approx(0.25)

    strict.clock.now += 0.25
    strict.feed.tick()
    assert rcodes(strict) == {"SERVFAIL"}


def test_restart_of_a_cut_off_node_does_not_make_its_copy_young(strict: Rig) -> None:
    restarted = frames.State(leader=False, stale_ms=100, has_age=False)
    strict.send(restarted, frames.Begin("h", 10, 10), frames.Items((WEB,)), frames.End(10))
    assert rcodes(strict) == {"SERVFAIL"}


def test_worker_that_outlives_its_node_process_knows_the_age_of_its_copy(strict: Rig) -> None:
    strict.sync(WEB)
    strict.send(frames.State(leader=False, stale_ms=100, has_age=False))
    assert rcodes(strict) == {"NOERROR"}
