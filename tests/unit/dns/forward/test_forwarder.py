"""The forwarder in virtual time: upstream selection, retries, stale responses, loops and limits."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.dns.forward import message
from discovery.dns.forward.cache import CacheKey, ForwardCache
from discovery.dns.forward.forwarder import MISMATCHES_MAX, RETRY_S, SERVE_STALE_AFTER_S, STAGGER_S, Attempt, Forwarder
from discovery.dns.forward.upstreams import FAILURES_MAX, Pool, Upstream
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.sections import Response
from harness.fakes.dns_upstream import reply_to

OWN_ID = b"own-node"
RECORD = "www.example.com. 60 IN A 192.0.2.1"


class Rig:
    """A forwarder with a fake transport and clock. It records the attempts and the responses delivered."""

    def __init__(self, servers: int = 2, seed: int = 0) -> None:
        self.now = 1000.0
        self.open: list[Attempt] = []
        self.sent: list[tuple[str, bool, float]] = []
        self.responses: list[Response] = []
        self.can_send = True
        self.tries = 0
        self.servers = [Upstream(f"10.0.0.{number + 1}", 53) for number in range(servers)]
        self.pool = Pool(self.servers)
        rng = random.Random(seed)
        self.forwarder = Forwarder({(): self.pool}, ForwardCache(), self, rng.getrandbits, OWN_ID)

    def start(self, attempt: Attempt) -> bool:
        self.tries += 1
        if self.can_send:
            self.open.append(attempt)
            self.sent.append((attempt.upstream.host, attempt.tcp, round(self.now - 1000.0, 3)))
        return self.can_send

    def stop(self, attempt: Attempt) -> None:
        if attempt in self.open:
            self.open.remove(attempt)

    def query(self, text: str = "www.example.com", client: str = "a", **fields: Any) -> Response | None:
        labels = name.from_text(text)
        key = CacheKey(labels, codes.A, False, False, ())
        question = fields.pop("question", name.to_wire(labels) + b"\0\1\0\1")
        return self.forwarder.resolve(key, fields.pop("path", []), question, client, self.now, self.responses.append)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + max(self.forwarder.tick(self.now), 0.001))
        self.forwarder.tick(self.now)

    def reply(self, attempt: Attempt, *records: str, **fields: Any) -> None:
        packet = bytes(reply_to(attempt.query.packet, *records, **fields).pack())
        self.forwarder.received(attempt, packet, self.now)


def test_silent_upstream_fails_over_and_first_response_wins() -> None:
    rig = Rig()
    assert rig.query() is None
    rig.run(STAGGER_S)
    assert [(host, sent_at) for host, _, sent_at in rig.sent] == [("10.0.0.1", 0.0), ("10.0.0.2", STAGGER_S)]
    rig.reply(rig.open[1], RECORD)
    assert [response.rcode for response in rig.responses] == [codes.NOERROR]
    assert rig.open == []
    assert (rig.servers[0].consecutive_failures, rig.servers[1].consecutive_failures) == (1, 0)


def test_late_response_from_first_upstream_is_accepted() -> None:
    rig = Rig()
    rig.query()
    rig.run(STAGGER_S)
    rig.reply(rig.open[0], RECORD)
    assert len(rig.responses) == 1
    assert rig.servers[0].consecutive_failures == 0


def test_single_silent_upstream_is_retried_until_servfail() -> None:
    rig = Rig(servers=1)
    rig.query()
    rig.run(limits.DNS_FORWARD_S_MAX)
    assert [sent_at for _, _, sent_at in rig.sent] == [0.0, RETRY_S, 2 * RETRY_S, 3 * RETRY_S]
    assert [(response.rcode, response.ede) for response in rig.responses] == [
        (codes.SERVFAIL, codes.EDE_NO_REACHABLE_AUTHORITY)
    ]
    assert rig.open == []
    assert len(rig.forwarder) == 0
    assert rig.servers[0].consecutive_failures == 1  # one failure per query, not per retry


def test_servfail_is_immediate_when_all_upstreams_fail() -> None:
    rig = Rig()
    rig.query()
    for _ in rig.servers:
        rig.forwarder.failed(rig.open[0], rig.now)
    assert [response.rcode for response in rig.responses] == [codes.SERVFAIL]


def test_servfail_is_immediate_when_sending_fails() -> None:
    rig = Rig()
    rig.can_send = False
    result = rig.query()
    assert result is not None
    assert result.rcode == codes.SERVFAIL
    assert rig.forwarder.waiting == 0


def test_single_label_gets_nxdomain_on_timeout() -> None:
    rig = Rig()
    rig.query("web")
    rig.run(limits.DNS_FORWARD_S_MAX)
    assert [response.rcode for response in rig.responses] == [codes.NXDOMAIN]


def test_upstream_servfail_fails_over() -> None:
    rig = Rig()
    rig.query()
    rig.reply(rig.open[0], rcode="SERVFAIL")
    assert [host for host, _, _ in rig.sent] == ["10.0.0.1", "10.0.0.2"]
    rig.reply(rig.open[0], RECORD)
    assert [response.rcode for response in rig.responses] == [codes.NOERROR]


def without_opt(attempt: Attempt, rcode: str) -> bytes:
    """Return an error response without an OPT record, as from a server that lacks EDNS."""
    response = reply_to(attempt.query.packet, rcode=rcode)
    response.ar = []
    return bytes(response.pack())


@pytest.mark.parametrize("rcode", ["FORMERR", "NOTIMP"])
def test_error_without_opt_retries_without_edns(rcode: str) -> None:
    rig = Rig()
    rig.query()
    rig.forwarder.received(rig.open[0], without_opt(rig.open[0], rcode), rig.now)
    assert [(attempt.upstream, attempt.query.edns) for attempt in rig.open] == [(rig.servers[0], False)]
    assert not rig.servers[0].use_edns(rig.now)
    rig.reply(rig.open[0], RECORD)
    assert [response.rcode for response in rig.responses] == [codes.NOERROR]


@pytest.mark.parametrize("rcode", ["FORMERR", "NOTIMP"])
def test_error_with_opt_does_not_disable_edns(rcode: str) -> None:
    """Otherwise one rejected query, such as ANY, would disable EDNS for that upstream for 15 minutes."""
    rig = Rig()
    rig.query()
    rig.reply(rig.open[0], rcode=rcode)
    assert [(attempt.upstream, attempt.query.edns) for attempt in rig.open] == [(rig.servers[1], True)]
    assert rig.servers[0].use_edns(rig.now)


def test_identical_queries_share_one_attempt() -> None:
    rig = Rig()
    for number in range(20):
        assert rig.query(client=str(number)) is None
    assert len(rig.sent) == 1
    rig.reply(rig.open[0], RECORD)
    assert len(rig.responses) == 20
    assert rig.forwarder.waiting == 0
    assert rig.query() is not None


def test_failing_callback_does_not_affect_other_waiters(caplog: pytest.LogCaptureFixture) -> None:
    def raises(response: Response) -> None:
        raise ValueError("a name that no message holds")

    rig = Rig()
    key = CacheKey(name.from_text("www.example.com"), codes.A, False, False, ())
    rig.query(client="first")
    assert rig.forwarder.resolve(key, [], b"", "second", rig.now, raises) is None
    rig.query(client="third")
    rig.reply(rig.open[0], RECORD)
    assert len(rig.responses) == 2
    assert rig.forwarder.waiting == 0
    assert "internal error while delivering a forwarded response" in caplog.text


def test_too_many_mismatches_retry_over_tcp() -> None:
    rig = Rig()
    rig.query()
    good = bytes(reply_to(rig.open[0].query.packet, RECORD).pack())
    forged = bytes((good[0] ^ 1,)) + good[1:]
    for _ in range(MISMATCHES_MAX):
        assert rig.responses == []
        rig.forwarder.received(rig.open[0], forged, rig.now)
    assert [tcp for _, tcp, _ in rig.sent] == [False, True]
    rig.reply(rig.open[0], RECORD)
    assert len(rig.responses) == 1
    assert rig.servers[0].mismatches == MISMATCHES_MAX


def test_case_mismatch_retries_over_tcp() -> None:
    rig = Rig()
    rig.query()
    EVENT_HANDLERS["swap case"](rig, rig.open[0])
    assert rig.responses == []
    assert [tcp for _, tcp, _ in rig.sent] == [False, True]
    EVENT_HANDLERS["swap case"](rig, rig.open[0])  # accepted, because TCP resists off-path forgery
    assert len(rig.responses) == 1


def test_truncated_response_is_used_only_if_tcp_fails() -> None:
    rig = Rig(servers=1)
    rig.query()
    rig.reply(rig.open[0], RECORD, tc=1)
    assert rig.responses == []
    assert [tcp for _, tcp, _ in rig.sent] == [False, True]
    rig.forwarder.failed(rig.open[0], rig.now)
    assert [(response.truncated, len(response.answer)) for response in rig.responses] == [(True, 1)]
    assert rig.query() is None  # a truncated response is not cached


def test_stale_response_is_served_after_delay_while_query_continues() -> None:
    rig = Rig(servers=1)
    rig.query()
    rig.reply(rig.open[0], RECORD.replace(" 60 ", " 1 "))
    rig.run(2.0)
    assert rig.query() is None
    rig.run(SERVE_STALE_AFTER_S)
    assert [response.ede for response in rig.responses] == [None, codes.EDE_STALE]
    assert len(rig.forwarder) == 1
    rig.reply(rig.open[-1], RECORD)
    result = rig.query()
    assert result is not None
    assert result.ede is None


def test_stale_response_is_immediate_when_all_upstreams_are_down() -> None:
    rig = Rig(servers=1)
    rig.query()
    rig.reply(rig.open[0], RECORD.replace(" 60 ", " 1 "))
    rig.run(2.0)
    for number in range(FAILURES_MAX):
        rig.query(f"n{number}.example.com")
        rig.run(limits.DNS_FORWARD_S_MAX)
    assert rig.pool.is_down
    before = len(rig.sent)
    result = rig.query()
    assert result is not None
    assert result.ede == codes.EDE_STALE
    assert len(rig.sent) == before + 1


def test_down_upstream_is_tried_last_and_probed() -> None:
    rig = Rig()
    first, second = rig.servers
    for number in range(FAILURES_MAX):
        first.rtt_s, second.rtt_s = 0.0, 1.0
        rig.query(f"n{number}.example.com")
        rig.run(STAGGER_S)
        attempt = next(candidate for candidate in rig.open if candidate.upstream is second)
        rig.reply(attempt, RECORD)
    assert first.is_down
    rig.sent.clear()
    rig.query("later.example.com")
    assert [host for host, _, _ in rig.sent] == [second.host]
    rig.reply(rig.open[-1], RECORD)
    for _ in range(4):
        rig.run(60.0)
    probes = [attempt for attempt in rig.open if attempt.pending is None]
    probe_count = [host for host, _, _ in rig.sent].count(first.host)
    assert 5 <= probe_count <= 60  # exponential backoff, up to 30 s
    while not probes:
        rig.run(1.0)
        probes = [attempt for attempt in rig.open if attempt.pending is None]
    rig.reply(probes[0], rcode="REFUSED")  # any response marks it as up
    assert not first.is_down


def test_probes_back_off_when_sending_fails() -> None:
    rig = Rig(servers=1)
    rig.can_send = False
    for number in range(FAILURES_MAX):
        rig.servers[0].record_failure(rig.now, number)
    for _ in range(600):
        rig.now += 0.1
        rig.forwarder.tick(rig.now)
    assert 3 <= rig.tries <= 10  # in one minute


def test_path_with_own_id_or_too_many_ids_is_a_loop() -> None:
    rig = Rig()
    result = rig.query(path=[b"other-id", OWN_ID])
    assert result is not None
    assert result.rcode == codes.SERVFAIL
    assert rig.query(path=[bytes((number,)) * 8 for number in range(4)]) is not None
    assert rig.forwarder.loops == 2
    assert rig.sent == []


def test_forged_path_does_not_affect_other_clients() -> None:
    rig = Rig(servers=1)
    assert rig.query(path=[b"made up!"], client="evil") is None
    assert rig.query(client="good") is None
    first, second = rig.open
    assert [message.read_path(item.query.packet) for item in (first, second)] == [[b"made up!", OWN_ID], [OWN_ID]]
    rig.reply(first, rcode="SERVFAIL")  # as from a discovery server that finds its own ID in the path
    assert [response.rcode for response in rig.responses] == [codes.SERVFAIL]
    assert rig.query(client="another") is None, "the failure must not be cached"
    rig.reply(second, RECORD)
    assert [response.rcode for response in rig.responses[1:]] == [codes.NOERROR] * 2
    assert rig.forwarder.waiting == len(rig.forwarder) == 0


def test_pending_queries_per_name_are_limited() -> None:
    """Each open query gives a forged response another chance to match (RFC 5452 section 5)."""
    rig = Rig(servers=1)
    for number in range(100):
        assert rig.query(path=[number.to_bytes(8, "big")], client="evil") is None
    assert len(rig.open) == len(rig.forwarder) == limits.DNS_FORWARD_PATHS_MAX
    assert rig.query(client="good") is None
    assert len(rig.open) == limits.DNS_FORWARD_PATHS_MAX + 1, "a query without a path gets its own entry"
    assert rig.query(path=[b"the next"]) is None
    rig.reply(rig.open[-1], RECORD)
    assert len(rig.responses) == 2, "further paths join that entry"
    for attempt in list(rig.open):
        rig.reply(attempt, RECORD)
    assert len(rig.responses) == 102
    assert rig.forwarder.waiting == len(rig.forwarder) == 0


def test_loop_is_detected_by_random_case() -> None:
    rig = Rig()
    rig.query()
    result = rig.query(question=rig.open[0].query.question)
    assert result is not None
    assert rig.forwarder.loops == 1
    assert rig.query(question=name.to_wire(name.from_text("www.example.com")) + b"\0\1\0\1") is None


@pytest.mark.parametrize("bits", [0, -1], ids=["all lower", "all upper"])
def test_uniform_case_is_not_a_loop(bits: int) -> None:
    """Any client may send a name in all lower or all upper case."""
    rig = Rig()
    rig.forwarder._random = lambda count: bits & (1 << count) - 1
    assert rig.query("abcdefgh.com") is None
    own_question = rig.open[0].query.question
    assert own_question[:-4] in (own_question[:-4].lower(), own_question[:-4].upper())
    assert rig.query("abcdefgh.com", question=own_question) is None
    assert rig.forwarder.loops == 0


def test_uniform_random_case_is_regenerated() -> None:
    rig = Rig()
    values = iter([0, 0, 0b0110 << 16, 0])
    rig.forwarder._random = lambda count: next(values) if count > 32 else 1
    rig.query("abcdefgh.com")
    assert rig.open[0].query.question.startswith(b"\x08aBCdefgh\3com")


def test_greedy_client_leaves_room_for_others() -> None:
    rig = Rig(servers=1)
    greedy = [rig.query(f"g{number}.example", client="greedy") for number in range(2 * limits.DNS_FORWARDS_MAX)]
    assert greedy.count(None) == limits.DNS_FORWARDS_MAX // 2
    others = [rig.query(f"o{number}.example", client=f"other {number}") for number in range(50)]
    assert others.count(None) == 50
    assert rig.forwarder.waiting <= limits.DNS_FORWARDS_MAX
    assert rig.forwarder.overloaded > 0
    rig.run(limits.DNS_FORWARD_S_MAX)
    assert rig.forwarder.waiting == 0
    assert len(rig.responses) == greedy.count(None) + 50


def test_close_fails_all_waiters() -> None:
    rig = Rig()
    rig.query()
    rig.query("other.example")
    rig.forwarder.close(rig.now)
    assert [response.rcode for response in rig.responses] == [codes.SERVFAIL] * 2
    assert rig.open == []


def test_queries_after_close_get_immediate_response() -> None:
    """Closing a socket drains its queued queries, and those must not start new upstream queries."""
    rig = Rig()
    rig.query()
    rig.reply(rig.open[0], RECORD.replace(" 60 ", " 1 "))
    rig.query("fresh.example.com")
    rig.reply(rig.open[0], RECORD.replace("www", "fresh"))
    rig.run(2.0)
    rig.forwarder.close(rig.now)
    responses = [rig.query(text) for text in ("new.example.com", "www.example.com", "fresh.example.com")]
    assert [(response.rcode, response.ede) for response in responses if response is not None] == [
        (codes.SERVFAIL, codes.EDE_NO_REACHABLE_AUTHORITY), (codes.NOERROR, codes.EDE_STALE), (codes.NOERROR, None),
    ]  # fmt: skip
    assert rig.open == []
    assert len(rig.forwarder) == 0


EVENTS = st.sampled_from(
    [
        "query",
        "query",
        "answer",
        "truncate",
        "servfail",
        "formerr",
        "no edns",
        "fail",
        "forge",
        "swap case",
        "noise",
        "wait",
    ]
)


@settings(max_examples=60)
@given(st.lists(st.tuples(EVENTS, st.integers(0, 50)), max_size=120), st.integers(0, 3), st.integers(1, 4))
def test_every_waiter_gets_one_response_under_random_events(
    events: list[tuple[str, int]], seed: int, servers: int
) -> None:
    rig = Rig(servers, seed)
    total = immediate = 0
    for event, number in events:
        if event == "query":
            total += 1
            immediate += rig.query(f"name{number % 5}.example.com", client=str(number % 3)) is not None
        elif event == "wait":
            rig.run(number / 25)
        elif rig.open:
            EVENT_HANDLERS[event](rig, rig.open[number % len(rig.open)])
    assert rig.forwarder.waiting == total - immediate - len(rig.responses)
    rig.run(limits.DNS_FORWARD_S_MAX)
    assert len(rig.responses) == total - immediate
    assert rig.forwarder.waiting == len(rig.forwarder) == 0
    assert all(attempt.pending is None for attempt in rig.open)


def corrupted(change: Callable[[bytes], bytes]) -> Callable[[Rig, Attempt], None]:
    def deliver(rig: Rig, attempt: Attempt) -> None:
        packet = bytes(reply_to(attempt.query.packet, RECORD).pack())
        rig.forwarder.received(attempt, change(packet), rig.now)

    return deliver


EVENT_HANDLERS: dict[str, Callable[[Rig, Attempt], None]] = {
    "answer": lambda rig, attempt: rig.reply(attempt, RECORD),
    "truncate": lambda rig, attempt: rig.reply(attempt, RECORD, tc=1),
    "servfail": lambda rig, attempt: rig.reply(attempt, rcode="SERVFAIL"),
    "formerr": lambda rig, attempt: rig.reply(attempt, rcode="FORMERR"),
    "no edns": lambda rig, attempt: rig.forwarder.received(attempt, without_opt(attempt, "FORMERR"), rig.now),
    "fail": lambda rig, attempt: rig.forwarder.failed(attempt, rig.now),
    "forge": corrupted(lambda packet: bytes((packet[0] ^ 1,)) + packet[1:]),
    "swap case": corrupted(lambda packet: packet[:12] + packet[12:30].swapcase() + packet[30:]),
    "noise": corrupted(lambda packet: packet[:-3]),
}
