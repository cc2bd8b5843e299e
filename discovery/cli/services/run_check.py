"""Readiness checks for ``discovery run``.

:class:`HttpCheck` and :class:`TcpCheck` probe once, :class:`Readiness` turns results into a state without I/O, and
:class:`Checker` is the thread that runs them. By default a check connects to the registered address, as clients do.
"""

import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn, Protocol

import click

from discovery import __version__
from discovery.base import model
from discovery.base.credentials import client_tls
from discovery.base.syntax import inputs
from discovery.base.system.resources import Shortage, raise_if_shortage
from discovery.cli.services import agent_checks
from discovery.cluster.catalog.checks.redaction import public_url
from discovery.host.checks.http_messages import ResponseParser, encode_request

STARTUP_INTERVAL_S: Final = 0.25  # the longest check interval until the instance is first ready
_READ_BYTES: Final = 4096


class Check(Protocol):
    """A readiness check."""

    def probe(self, timeout_s: float) -> str | None:
        """Return ``None`` on success or the reason for the failure, within ``timeout_s``. Raises Shortage."""


@dataclass(frozen=True)
class TcpCheck:
    """A check that passes if a TCP connection is accepted."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"tcp {inputs.join_host_port(self.host, self.port)}"

    def probe(self, timeout_s: float) -> str | None:
        """Connect and disconnect."""
        try:
            connect(self.host, self.port, timeout_s).close()
        except OSError as error:
            return _reason(error, self.host)
        return None


@dataclass(frozen=True)
class HttpCheck:
    """A check that passes on a 2xx response to a GET request.

    A redirect fails, because the instance itself must respond.
    """

    scheme: str
    host: str
    port: int
    path: str

    def __str__(self) -> str:
        return f"{self.scheme}://{inputs.join_host_port(self.host, self.port)}{public_url(self.path)}"

    def probe(self, timeout_s: float) -> str | None:
        """Send one request. The certificate is not verified, because the check tests health rather than identity."""
        deadline = time.monotonic() + timeout_s
        try:
            with connect(self.host, self.port, timeout_s) as plain, self._wrap_tls(plain, deadline) as sock:
                sock.settimeout(_remaining_s(deadline))
                sock.sendall(self._request())
                status = _read_status(sock, deadline)
        except (OSError, ValueError) as error:
            return _reason(error, self.host)
        if status is None:
            return "not an HTTP response"
        if 300 <= status < 400:
            return f"{status}: redirects are not followed"
        return None if 200 <= status < 300 else str(status)

    def _wrap_tls(self, sock: socket.socket, deadline: float) -> socket.socket:
        if self.scheme == "http":
            return sock
        sock.settimeout(_remaining_s(deadline))
        return client_tls.unverified_context().wrap_socket(sock, server_hostname=self.host)

    def _request(self) -> bytes:
        check = model.Check("http", self.port, path=self.path)
        return encode_request(check, inputs.join_host_port(self.host, self.port), f"discovery-run/{__version__}")


@dataclass(frozen=True)
class DefaultAddressCheck:
    """A check of an instance whose address the server chooses. ``address`` is empty until it has registered."""

    check: HttpCheck | TcpCheck
    address: Callable[[], str]

    def __str__(self) -> str:
        return str(replace(self.check, host=self.address() or "ADDRESS"))

    def probe(self, timeout_s: float) -> str | None:
        """Probe the address at which the instance is registered."""
        host = self.address()
        return replace(self.check, host=host).probe(timeout_s) if host else "waiting for a server to assign the address"


def connect(host: str, port: int, timeout_s: float) -> socket.socket:
    """Open a TCP connection. Reject a self-connection, which the kernel can create to a local port with no listener."""
    sock = socket.create_connection((host, port), timeout_s)
    if sock.getsockname() == sock.getpeername():
        sock.close()
        raise ConnectionRefusedError("connection refused")
    return sock


def _read_status(sock: socket.socket, deadline: float) -> int | None:
    """Return the status, or ``None`` if the response is not HTTP. The deadline covers all reads together."""
    parser = ResponseParser()
    while parser.status is None and not parser.is_complete:
        sock.settimeout(_remaining_s(deadline))
        parser.feed(sock.recv(_READ_BYTES))
    return parser.status


def _remaining_s(deadline: float) -> float:
    """Return the seconds until ``deadline``. Raises :class:`TimeoutError` if it has passed."""
    remaining_s = deadline - time.monotonic()
    if remaining_s <= 0:
        raise TimeoutError
    return remaining_s


def _reason(error: Exception, host: str) -> str:
    raise_if_shortage(error, host)
    if isinstance(error, TimeoutError):
        return "timed out"
    text = error.strerror if isinstance(error, OSError) else None
    return (text or str(error) or type(error).__name__).lower()


# Parsing the options


def parse(kind: str, text: str, address: str, ports: Sequence[Mapping[str, Any]]) -> HttpCheck | TcpCheck:
    """Parse the value of ``--check-KIND``, given the instance's address and ports. Raises :class:`click.UsageError`."""
    if not text.isascii() or not text.isprintable() or " " in text:
        raise click.UsageError(f"--check-{kind} contains a character that must be percent-encoded")
    host, _, port_text = text.rpartition(":")
    host = host.strip("[]")
    if kind == "tcp" and inputs.is_ip(host.partition("%")[0]):  # here, IPv6 may lack brackets or have a zone
        return parse(kind, port_text, host, ports)
    check = agent_checks.parse(kind, text)
    host = check.get("target", address)
    port = check.get("port", "")
    if isinstance(port, str):
        port = _named_port(port, ports)
    if kind == "tcp":
        return TcpCheck(host, port)
    return HttpCheck(check["type"], host, port, check.get("path", "/"))


def _named_port(name: str, ports: Sequence[Mapping[str, Any]]) -> int:
    """Return the number of the TCP port with a name, or of the first one if the name is empty."""
    for port in ports:
        if port["protocol"] == "tcp" and name in ("", port.get("name")):
            return int(port["port"])
    raise click.UsageError(
        f"unknown port name: add --port {name}=N" if name else "there is no TCP port to check: add --port"
    )


# Running the checks


class Readiness:
    """The readiness of an instance, derived from consecutive check results. It starts as not ready.

    Args:
        rise: consecutive successes that make it ready.
        fall: consecutive failures that make it not ready.
    """

    def __init__(self, rise: int = 1, fall: int = 3) -> None:
        self._thresholds = {True: rise, False: fall}
        self._streak = 0
        self.ready = False

    def record(self, passed: bool) -> bool:
        """Record a result and return whether :attr:`ready` changed."""
        self._streak = 0 if passed == self.ready else self._streak + 1
        if self._streak < self._thresholds[passed]:
            return False
        self.ready = passed
        self._streak = 0
        return True


@dataclass
class Checker:
    """A loop that runs all checks periodically. A round passes only if every check passes.

    Args:
        interval_s: the time from the start of one round to the start of the next.
        timeout_s: the timeout of each check.
        on_change: called with the new readiness whenever it changes.
        log: receives messages for the user.
    """

    checks: Sequence[Check]
    interval_s: float
    timeout_s: float
    readiness: Readiness
    on_change: Callable[[bool], None]
    log: Callable[[str], None]
    _last_message: str = ""
    _was_ready: bool = False

    def start(self) -> None:
        """Check in a new thread."""
        threading.Thread(target=self.run, name="checker", daemon=True).start()

    def run(self) -> NoReturn:
        """Check for as long as the process runs."""
        while True:
            started = time.monotonic()
            self.run_once()
            pause = self.interval_s if self._was_ready else min(self.interval_s, STARTUP_INTERVAL_S)
            time.sleep(max(0.0, started + pause - time.monotonic()))

    def run_once(self) -> None:
        """Run the checks in order, stopping at the first failure."""
        results = ((check, check.probe(self.timeout_s)) for check in self.checks)
        try:
            failure = next((f"{check}: {reason}" for check, reason in results if reason is not None), None)
        except Shortage as shortage:
            self._log_once(f"cannot run the checks, keeping the last status: {shortage}")
            return
        changed = self.readiness.record(failure is None)
        self._was_ready |= self.readiness.ready
        if changed:
            self.on_change(self.readiness.ready)
        self._report(changed, failure)

    def _report(self, changed: bool, failure: str | None) -> None:
        """Log readiness changes, and failures while not ready. Skip consecutive duplicates."""
        text = ""
        if changed:
            text = "checks passed: ready" if self.readiness.ready else f"not ready: {failure}"
        elif failure and not self.readiness.ready:
            text = f"not ready{'' if self._was_ready else ' yet'}: {failure}"
        self._log_once(text)

    def _log_once(self, text: str) -> None:
        if text and text != self._last_message:
            self.log(text)
            self._last_message = text
