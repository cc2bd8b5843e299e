"""Checks of a command that ``discovery run`` watches: is it reached, does it say that it is well.

:class:`Readiness` decides (pure), :class:`HttpCheck` and :class:`TcpCheck` ask once, :class:`Checker` is the thread that goes on
asking. A check asks the address that is registered, as clients do, unless it names another host.
"""

from __future__ import annotations

import re
import socket
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

from discovery import __version__

STARTUP_INTERVAL_S: Final = 0.25  # between checks until the first success, unless the interval is shorter
STATUS_LINE_BYTES_MAX: Final = 4096
_PORT_AND_PATH: Final = re.compile(r"([A-Za-z0-9-]*)((?:/.*)?)")
_STATUS_LINE: Final = re.compile(rb"HTTP/\d(?:\.\d)? (\d{3})(?: .*)?")


class InvalidCheck(ValueError):
    """A check that cannot be made; the text says why."""


class Check(Protocol):
    """One thing to ask."""

    def probe(self, timeout_s: float) -> str | None:
        """``None`` when all is well, else why not; after ``timeout_s`` at the latest."""


@dataclass(frozen=True)
class TcpCheck:
    """Whether a connection is accepted."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"tcp {_authority(self.host, self.port)}"

    def probe(self, timeout_s: float) -> str | None:
        """Connect and hang up."""
        try:
            connect(self.host, self.port, timeout_s).close()
        except OSError as problem:
            return _reason(problem)
        return None


@dataclass(frozen=True)
class HttpCheck:
    """Whether a GET is answered with 2xx. A redirect is no success: whoever is meant must answer himself."""

    scheme: str
    host: str
    port: int
    path: str

    def __str__(self) -> str:
        return f"{self.scheme}://{_authority(self.host, self.port)}{self.path}"

    def probe(self, timeout_s: float) -> str | None:
        """One request; a certificate is not judged, for it is asked how the command does, not who it is."""
        deadline = time.monotonic() + timeout_s
        try:
            with connect(self.host, self.port, timeout_s) as plain, self._wrap_tls(plain, deadline) as sock:
                sock.settimeout(_remaining_s(deadline))
                sock.sendall(self._request())
                line = _read_status_line(sock, deadline)
        except (OSError, ValueError) as problem:
            return _reason(problem)
        match = _STATUS_LINE.fullmatch(line)
        if match is None:
            return "no HTTP answer"
        status = int(match[1])
        return None if 200 <= status < 300 else f"{status}{_redirect_note(status)}"

    def _wrap_tls(self, sock: socket.socket, deadline: float) -> socket.socket:
        if self.scheme == "http":
            return sock
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        sock.settimeout(_remaining_s(deadline))
        return context.wrap_socket(sock, server_hostname=self.host)

    def _request(self) -> bytes:
        lines = (
            f"GET {self.path} HTTP/1.1",
            f"Host: {_authority(self.host, self.port)}",
            f"User-Agent: discovery-run/{__version__}",
            "Accept: */*",
            "Connection: close",
        )
        return "".join(f"{line}\r\n" for line in (*lines, "")).encode()


def _redirect_note(status: int) -> str:
    return ": a redirect, which is not followed" if 300 <= status < 400 else ""


def connect(host: str, port: int, timeout_s: float) -> socket.socket:
    """A connection to somebody else: where nobody listens, the kernel may connect a local port to itself."""
    sock = socket.create_connection((host, port), timeout_s)
    if sock.getsockname() == sock.getpeername():
        sock.close()
        raise ConnectionRefusedError("connection refused")
    return sock


def _read_status_line(sock: socket.socket, deadline: float) -> bytes:
    """Read no further than the status line; whoever sends it a byte at a time gets no more time for that."""
    data = b""
    while b"\n" not in data and len(data) < STATUS_LINE_BYTES_MAX:
        sock.settimeout(_remaining_s(deadline))
        more = sock.recv(STATUS_LINE_BYTES_MAX - len(data))
        if not more:
            break
        data += more
    return data.partition(b"\n")[0].rstrip(b"\r")


def _remaining_s(deadline: float) -> float:
    """Seconds until ``deadline``. Raises :class:`TimeoutError` when there are none."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError
    return left


def _reason(problem: Exception) -> str:
    if isinstance(problem, TimeoutError):
        return "no answer in time"
    text = problem.strerror if isinstance(problem, OSError) else None
    return (text or str(problem) or type(problem).__name__).lower()


def _authority(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# What stands on the command line


def parse_http(text: str, address: str, ports: Sequence[Mapping[str, Any]]) -> HttpCheck:
    """``http://HOST:PORT/PATH``, or ``PORT/PATH`` and ``/PATH`` at the instance's own address.

    Args:
        address: of the instance.
        ports: of the instance; PORT may be a name of them, and is the first of them when it is not given.

    Raises:
        BadCheck: it is none of these, or there is no such port.
    """
    if not text.isascii() or not text.isprintable() or " " in text:
        raise InvalidCheck(f"{text!r} holds a character that must be percent-encoded")
    if "://" in text:
        return _parse_url(text)
    match = _PORT_AND_PATH.fullmatch(text)
    if match is None or not text:
        raise InvalidCheck(f"{text!r} is no check: write http://HOST:PORT/PATH, PORT/PATH or /PATH")
    return HttpCheck("http", address, _resolve_port(match[1], ports), match[2] or "/")


def _parse_url(text: str) -> HttpCheck:
    try:
        parts = urlsplit(text)
        port = parts.port or {"http": 80, "https": 443}[parts.scheme]
    except (ValueError, KeyError) as problem:
        raise InvalidCheck(f"{text!r} is no http:// or https:// URL") from problem
    if not parts.hostname or parts.username is not None or parts.fragment:
        raise InvalidCheck(f"{text!r} must be http://HOST:PORT/PATH, without user and fragment")
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return HttpCheck(parts.scheme, parts.hostname, port, path)


def parse_tcp(text: str, address: str, ports: Sequence[Mapping[str, Any]]) -> TcpCheck:
    """``PORT`` (a number or a name of ``ports``) at the instance's own address, or ``HOST:PORT``.

    Raises:
        BadCheck: it is neither, or there is no such port.
    """
    host, colon, port = text.rpartition(":")
    return TcpCheck(host.strip("[]") if colon else address, _resolve_port(port, ports))


def _resolve_port(text: str, ports: Sequence[Mapping[str, Any]]) -> int:
    if text.isascii() and text.isdigit():
        if not 0 < int(text[:6]) < 65_536:
            raise InvalidCheck(f"{text} is no port: 1..65535")
        return int(text)
    for port in ports:
        if port["protocol"] == "tcp" and text in ("", port.get("name")):
            return int(port["port"])
    raise InvalidCheck(f"no --port {text}=N is given" if text else "no --port is given that could be checked")


# Deciding, and going on asking


class Readiness:
    """Whether an instance is ready, by the outcomes of its checks: not before the first success.

    Args:
        rise: successes in a row that make it ready.
        fall: failures in a row that end that.
    """

    def __init__(self, rise: int = 1, fall: int = 3) -> None:
        self._thresholds = {True: rise, False: fall}
        self._streak = 0
        self.ready = False

    def record(self, passed: bool) -> bool:
        """One more outcome. Returns whether :attr:`ready` has changed by it."""
        self._streak = 0 if passed == self.ready else self._streak + 1
        if self._streak < self._thresholds[passed]:
            return False
        if passed == self.ready:
            return False
        self.ready, self._streak = passed, 0
        return True


class Checker(threading.Thread):
    """Asks all checks in turn, again and again; they pass together or not at all.

    Args:
        interval_s: from the beginning of one round to that of the next.
        timeout_s: for each check.
        changed: told whenever the gate opens (true) or closes.
        say: takes sentences for people.
    """

    def __init__(
        self, checks: Sequence[Check], interval_s: float, timeout_s: float, readiness: Readiness,
        on_change: Callable[[bool], None], log: Callable[[str], None],
    ) -> None:  # fmt: skip
        super().__init__(name="checker", daemon=True)
        self._checks = checks
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._readiness = readiness
        self._on_change = on_change
        self._log = log
        self._last_message = ""
        self._stopped = threading.Event()
        self._was_ready = False

    def stop(self) -> None:
        """Ask no more. Returns at once."""
        self._stopped.set()

    def run(self) -> None:
        """The thread."""
        while not self._stopped.is_set():
            began = time.monotonic()
            self.run_once()
            pause = self._interval_s if self._was_ready else min(self._interval_s, STARTUP_INTERVAL_S)
            self._stopped.wait(max(0.0, began + pause - time.monotonic()))

    def run_once(self) -> None:
        """Ask every check once, up to the first that fails."""
        outcomes = ((check, check.probe(self._timeout_s)) for check in self._checks)
        trouble = next((f"{check}: {why}" for check, why in outcomes if why is not None), None)
        flipped = self._readiness.record(trouble is None)
        self._was_ready |= self._readiness.ready
        if flipped and not self._stopped.is_set():
            self._on_change(self._readiness.ready)
        self._report(flipped, trouble)

    def _report(self, flipped: bool, trouble: str | None) -> None:
        """Changes, and what stands in the way before the first success; not the same again and again."""
        text = ""
        if flipped:
            text = "the checks pass: ready" if self._readiness.ready else f"not ready: {trouble}"
        elif trouble and not self._readiness.ready:
            text = f"not ready{'' if self._was_ready else ' yet'}: {trouble}"
        if text and text != self._last_message:
            self._log(text)
            self._last_message = text
