"""Checks: what they ask, what counts as well, and when an instance is ready by them."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.cli.services import run_check
from discovery.cli.services.run_check import Checker, HttpCheck, InvalidCheck, Readiness, TcpCheck

PORTS = [
    {"name": "dns", "port": 53, "protocol": "udp"},
    {"name": "http", "port": 8080, "protocol": "tcp"},
    {"port": 9000, "protocol": "tcp"},
]


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("/healthz", "http://10.0.0.7:8080/healthz"),
        ("http/healthz?full=1", "http://10.0.0.7:8080/healthz?full=1"),
        ("9001/ok", "http://10.0.0.7:9001/ok"),
        ("http", "http://10.0.0.7:8080/"),
        ("http://127.0.0.1:81/a?b", "http://127.0.0.1:81/a?b"),
        ("https://localhost", "https://localhost:443/"),
        ("http://[::1]:82", "http://[::1]:82/"),
    ],
)
def test_where_an_http_check_asks(text: str, url: str) -> None:
    assert str(run_check.parse_http(text, "10.0.0.7", PORTS)) == url


@pytest.mark.parametrize(
    "text",
    ["", "dns/x", "nothere/x", "0/x", "99999/x", "ftp://h/x", "http://", "http://h:0x/", "http://u:p@h/", "http://h/#f",
     "/a b", "/a\r\nX: y", "/ü"],
)  # fmt: skip
def test_an_http_check_that_makes_no_sense_is_refused(text: str) -> None:
    with pytest.raises(InvalidCheck):
        run_check.parse_http(text, "10.0.0.7", PORTS)


@pytest.mark.parametrize(
    ("text", "shown"),
    [("http", "tcp 10.0.0.7:8080"), ("9001", "tcp 10.0.0.7:9001"), ("127.0.0.1:9", "tcp 127.0.0.1:9"),
     ("[::1]:9", "tcp [::1]:9")],
)  # fmt: skip
def test_where_a_tcp_check_asks(text: str, shown: str) -> None:
    assert str(run_check.parse_tcp(text, "10.0.0.7", PORTS)) == shown


@pytest.mark.parametrize("text", ["dns", "0", "65536", "h:x", "nothere"])
def test_a_tcp_check_that_makes_no_sense_is_refused(text: str) -> None:
    with pytest.raises(InvalidCheck):
        run_check.parse_tcp(text, "10.0.0.7", PORTS)


def test_without_a_port_there_is_nothing_to_check_by_a_path_alone() -> None:
    with pytest.raises(InvalidCheck, match="no --port"):
        run_check.parse_http("/healthz", "10.0.0.7", [])


# Asking


@pytest.fixture
def answering() -> Iterator[Callable[..., HttpCheck]]:
    """Makes a check of a server that sends these bytes, a pause before each."""
    opened: list[socket.socket] = []

    def serve(*parts: bytes, pause_s: float = 0.0) -> HttpCheck:
        listener = socket.create_server(("127.0.0.1", 0))
        opened.append(listener)

        def answer() -> None:
            with listener.accept()[0] as sock:
                sock.recv(4096)
                try:
                    for part in parts:
                        over.wait(pause_s)
                        sock.sendall(part)
                except OSError:
                    return
                if not parts:
                    over.wait(30)

        over = threading.Event()
        threading.Thread(target=answer, daemon=True).start()
        return HttpCheck("http", "127.0.0.1", listener.getsockname()[1], "/")

    yield serve
    for listener in opened:
        listener.close()


@pytest.mark.parametrize("line", [b"HTTP/1.1 200 OK\r\n", b"HTTP/1.0 204\r\n", b"HTTP/1.1 299 \r\n"])
def test_a_2xx_is_well(answering: Any, line: bytes) -> None:
    assert answering(line).ask(10) is None


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        (b"HTTP/1.1 503 Unavailable\r\n", "503"),
        (b"HTTP/1.1 302 Found\r\nLocation: /ok\r\n", "302: a redirect, which is not followed"),
        (b"HTTP/1.1 404 Not Found\r\n", "404"),
        (b"220 mail ready\r\n", "no HTTP answer"),
        (b"\xff" * 5000, "no HTTP answer"),
    ],
)
def test_whatever_else_is_not(answering: Any, sent: bytes, why: str) -> None:
    assert answering(sent).ask(10) == why


def test_silence_is_no_answer_in_time(answering: Any) -> None:
    assert answering().ask(0.1) == "no answer in time"


def test_a_byte_at_a_time_gets_no_more_time(answering: Any) -> None:
    began = time.monotonic()
    assert answering(*[b"H"] * 200, pause_s=0.05).ask(0.3) == "no answer in time"
    assert time.monotonic() - began < 5


def test_nobody_there() -> None:
    with closing(socket.socket()) as bound:
        bound.bind(("127.0.0.1", 0))  # bound, not listening
        port = bound.getsockname()[1]
        assert TcpCheck("127.0.0.1", port).probe(10) == "connection refused"
        assert HttpCheck("http", "127.0.0.1", port, "/").probe(10) == "connection refused"


def test_a_listener_is_enough_for_tcp() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert TcpCheck("127.0.0.1", listener.getsockname()[1]).probe(10) is None


# Deciding


def flips(outcomes: str, rise: int = 1, fall: int = 3) -> str:
    """What the gate is after each outcome: ``+`` passed or open, ``-`` failed or closed."""
    gate = Readiness(rise, fall)
    shown = []
    for outcome in outcomes:
        gate.record(outcome == "+")
        shown.append("+" if gate.ready else "-")
    return "".join(shown)


def test_it_is_not_ready_before_the_first_success() -> None:
    assert flips("---+") == "---+"


def test_single_failures_do_not_end_it_but_three_in_a_row_do() -> None:
    assert flips("+--+--+---+") == "+++++++++" + "-+"


def test_with_a_rise_of_two_it_takes_two_in_a_row() -> None:
    assert flips("+-++-++", rise=2, fall=1) == "---+--+"


@given(st.text("+-", max_size=40), st.integers(1, 5), st.integers(1, 5))
def test_it_never_changes_without_as_many_outcomes_in_a_row_as_it_takes(outcomes: str, rise: int, fall: int) -> None:
    shown = "-" + flips(outcomes, rise, fall)
    for position in range(1, len(shown)):
        before, after = shown[position - 1 : position + 1]
        needed = rise if before == "-" else fall
        row = outcomes[max(0, position - needed) : position]
        contrary = len(row) == needed and set(row) == {"+" if before == "-" else "-"}
        assert contrary or before == after
        assert before != after or not contrary


class Scripted:
    """A check with these outcomes."""

    def __init__(self, *outcomes: str | None) -> None:
        self.outcomes = list(outcomes)
        self.asked = 0

    def __str__(self) -> str:
        return "it"

    def probe(self, timeout_s: float) -> str | None:
        self.asked += 1
        return self.outcomes.pop(0)


def test_a_checker_tells_changes_and_says_trouble_once() -> None:
    changes: list[bool] = []
    said: list[str] = []
    one = Scripted("refused", "refused", None, None, "503", "503", None)
    checker = Checker([one], 1, 1, Readiness(1, 2), changes.append, said.append)
    for _ in range(7):
        checker.run_once()
    assert changes == [True, False, True]
    assert said == [
        "not ready yet: it: refused",
        "the checks pass: ready",
        "not ready: it: 503",
        "the checks pass: ready",
    ]


def test_all_checks_must_pass_and_after_the_first_that_fails_no_other_is_asked() -> None:
    changes: list[bool] = []
    first, second = Scripted(None, "no"), Scripted(None)
    checker = Checker([first, second], 1, 1, Readiness(1, 1), changes.append, lambda _: None)
    checker.run_once()
    checker.run_once()
    assert changes == [True, False]
    assert (first.asked, second.asked) == (2, 1)


def test_the_thread_asks_until_it_is_stopped() -> None:
    opened = threading.Event()
    checker = Checker(
        [Scripted("no", "no", *[None] * 1000)], 0.01, 1, Readiness(), lambda _: opened.set(), lambda _: None
    )
    checker.start()
    assert opened.wait(30)
    checker.stop()
    checker.join(30)
    assert not checker.is_alive()
