"""Readiness checks of ``discovery run``: parsing, probing, and the rise and fall thresholds."""

import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.cli.services import run_check
from discovery.cli.services.run_check import Checker, HttpCheck, Readiness, TcpCheck
from discovery.cluster.catalog.checks.redaction import public_url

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
def test_http_check_target(text: str, url: str) -> None:
    check = run_check.parse("http", text, "10.0.0.7", PORTS)
    assert url.endswith(check.path)
    assert str(check) == public_url(url)


@pytest.mark.parametrize("text", ["http://me:pssst@h/", "/a b?pssst", "ftp://h/?pssst", "a:b?pssst"])
def test_error_has_no_credentials(text: str) -> None:
    with pytest.raises(click.UsageError) as error:
        run_check.parse("http", text, "10.0.0.7", PORTS)
    assert "pssst" not in str(error.value)


@pytest.mark.parametrize(
    "text",
    ["", "dns/x", "nothere/x", "0/x", "99999/x", "ftp://h/x", "http://", "http://h:0x/", "http://u:p@h/", "http://h/#f",
     "/a b", "/a\r\nX: y", "/ü"],
)  # fmt: skip
def test_invalid_http_check_is_rejected(text: str) -> None:
    with pytest.raises(click.UsageError):
        run_check.parse("http", text, "10.0.0.7", PORTS)


@pytest.mark.parametrize(
    ("text", "target"),
    [("http", "tcp 10.0.0.7:8080"), ("9001", "tcp 10.0.0.7:9001"), ("127.0.0.1:9", "tcp 127.0.0.1:9"),
     ("[::1]:9", "tcp [::1]:9"), ("::1:9", "tcp [::1]:9"), ("[fe80::1%lo]:9", "tcp [fe80::1%lo]:9")],
)  # fmt: skip
def test_tcp_check_target(text: str, target: str) -> None:
    assert str(run_check.parse("tcp", text, "10.0.0.7", PORTS)) == target


@pytest.mark.parametrize("text", ["dns", "0", "65536", "h:x", "nothere", "::1", "tcp://db:5432"])
def test_invalid_tcp_check_is_rejected(text: str) -> None:
    with pytest.raises(click.UsageError):
        run_check.parse("tcp", text, "10.0.0.7", PORTS)


def test_http_check_with_only_a_path_needs_a_port() -> None:
    with pytest.raises(click.UsageError, match="no TCP port to check"):
        run_check.parse("http", "/healthz", "10.0.0.7", [])


# Probing


@pytest.fixture
def serving() -> Iterator[Callable[..., HttpCheck]]:
    """Return a factory for checks of a server that sends the given byte strings, with a pause before each."""
    opened: list[socket.socket] = []

    def serve(*parts: bytes, pause_s: float = 0.0) -> HttpCheck:
        listener = socket.create_server(("127.0.0.1", 0))
        opened.append(listener)

        def respond() -> None:
            with listener.accept()[0] as sock:
                sock.recv(4096)
                try:
                    for part in parts:
                        finished.wait(pause_s)
                        sock.sendall(part)
                except OSError:
                    return
                if not parts:
                    finished.wait(30)

        finished = threading.Event()
        threading.Thread(target=respond, daemon=True).start()
        return HttpCheck("http", "127.0.0.1", listener.getsockname()[1], "/")

    yield serve
    for listener in opened:
        listener.close()


@pytest.mark.parametrize("line", [b"HTTP/1.1 200 OK\r\n", b"HTTP/1.0 204\r\n", b"HTTP/1.1 299 \r\n"])
def test_http_check_passes_on_2xx(serving: Any, line: bytes) -> None:
    assert serving(line).probe(10) is None


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (b"HTTP/1.1 503 Unavailable\r\n", "503"),
        (b"HTTP/1.1 302 Found\r\nLocation: /ok\r\n", "302: redirects are not followed"),
        (b"HTTP/1.1 404 Not Found\r\n", "404"),
        (b"220 mail ready\r\n", "not an HTTP response"),
        (b"\xff" * 5000, "not an HTTP response"),
    ],
)
def test_http_check_fails_on_other_responses(serving: Any, response: bytes, reason: str) -> None:
    assert serving(response).probe(10) == reason


def test_http_check_times_out_on_silence(serving: Any) -> None:
    assert serving().probe(0.1) == "timed out"


def test_http_check_timeout_covers_a_slow_status_line(serving: Any) -> None:
    started = time.monotonic()
    assert serving(*[b"H"] * 200, pause_s=0.05).probe(0.3) == "timed out"
    assert time.monotonic() - started < 5


def test_checks_fail_on_connection_refused() -> None:
    with closing(socket.socket()) as bound:
        bound.bind(("127.0.0.1", 0))  # bound, not listening
        port = bound.getsockname()[1]
        assert TcpCheck("127.0.0.1", port).probe(10) == "connection refused"
        assert HttpCheck("http", "127.0.0.1", port, "/").probe(10) == "connection refused"


def test_tcp_check_passes_with_a_listener() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert TcpCheck("127.0.0.1", listener.getsockname()[1]).probe(10) is None


# Thresholds


def readiness_after(outcomes: str, rise: int = 1, fall: int = 3) -> str:
    """Return the readiness after each result. ``+`` means passed or ready, and ``-`` failed or not ready."""
    readiness = Readiness(rise, fall)
    states = []
    for outcome in outcomes:
        readiness.record(outcome == "+")
        states.append("+" if readiness.ready else "-")
    return "".join(states)


def test_readiness_starts_as_not_ready() -> None:
    assert readiness_after("---+") == "---+"


def test_readiness_falls_only_after_consecutive_failures() -> None:
    assert readiness_after("+--+--+---+") == "+++++++++" + "-+"


def test_readiness_rises_only_after_consecutive_successes() -> None:
    assert readiness_after("+-++-++", rise=2, fall=1) == "---+--+"


@given(st.text("+-", max_size=40), st.integers(1, 5), st.integers(1, 5))
def test_readiness_changes_exactly_at_the_thresholds(outcomes: str, rise: int, fall: int) -> None:
    states = "-" + readiness_after(outcomes, rise, fall)
    for position in range(1, len(states)):
        before, after = states[position - 1 : position + 1]
        needed = rise if before == "-" else fall
        row = outcomes[max(0, position - needed) : position]
        contrary = len(row) == needed and set(row) == {"+" if before == "-" else "-"}
        assert contrary or before == after
        assert before != after or not contrary


class Scripted:
    """A check that returns the given results in order."""

    def __init__(self, *outcomes: str | None) -> None:
        self.outcomes = list(outcomes)
        self.calls = 0

    def __str__(self) -> str:
        return "it"

    def probe(self, timeout_s: float) -> str | None:
        self.calls += 1
        return self.outcomes.pop(0)


def test_checker_reports_changes_and_logs_a_failure_once() -> None:
    changes: list[bool] = []
    messages: list[str] = []
    check = Scripted("refused", "refused", None, None, "503", "503", None)
    checker = Checker([check], 1, 1, Readiness(1, 2), changes.append, messages.append)
    for _ in range(7):
        checker.run_once()
    assert changes == [True, False, True]
    assert messages == [
        "not ready yet: it: refused",
        "checks passed: ready",
        "not ready: it: 503",
        "checks passed: ready",
    ]


def test_checker_stops_a_round_at_the_first_failure() -> None:
    changes: list[bool] = []
    first, second = Scripted(None, "no"), Scripted(None)
    checker = Checker([first, second], 1, 1, Readiness(1, 1), changes.append, lambda _: None)
    checker.run_once()
    checker.run_once()
    assert changes == [True, False]
    assert (first.calls, second.calls) == (2, 1)


def test_checker_repeats_its_rounds() -> None:
    check = Scripted("no", "no", None)
    with pytest.raises(SystemExit):
        Checker([check], 0.01, 1, Readiness(), sys.exit, lambda _: None).run()
    assert check.calls == 3
