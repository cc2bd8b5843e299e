"""Open a ZooKeeper session with kazoo, and report its failures as SourceUnavailable."""

import contextlib
import logging
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kazoo.client import KazooClient
from kazoo.exceptions import AuthFailedError, KazooException
from kazoo.handlers.threading import KazooTimeoutError, SequentialThreadingHandler
from kazoo.protocol.states import Callback, KazooState

from discovery.integrations.syncs.engine.model import SourceUnavailable, excerpt

SESSION_TIMEOUT_S: Final = 6.0  # kazoo gives up on a silent server after two thirds of this
RESPONSE_S_MAX: Final = 10.0
_POLL_S: Final = 0.05
_ERROR_CHARS_MAX: Final = 200


@dataclass(frozen=True)
class Ensemble:
    """The servers of an ensemble, and the way to connect to them.

    Attributes:
        hosts: ``HOST:PORT`` of each server.
        login: returns the current user and password for the ``digest`` scheme, if any.
        tls: returns the context for a new session, or is ``None`` for plain TCP.
    """

    hosts: Sequence[str]
    login: Callable[[], tuple[str, str] | None] = lambda: None
    tls: Callable[[], ssl.SSLContext] | None = None


class _Handler(SequentialThreadingHandler):  # type: ignore[misc]
    """The socket operations of kazoo, with our TLS context. That of kazoo always trusts the system's CAs too."""

    def __init__(self, context: ssl.SSLContext | None) -> None:
        super().__init__()
        self._context = context

    def create_connection(self, address: tuple[str, int], hostname: str, timeout: float, **_: Any) -> socket.socket:
        """Connect, and verify the server if there is a context."""
        plain = socket.create_connection(address, timeout)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self._context.wrap_socket(plain, server_hostname=hostname) if self._context else plain

    def select(self, readers: list[Any], writers: list[Any], _: object, timeout: float) -> tuple[list[Any], ...]:
        """Wait for sockets. kazoo calls this several times per request, and its own version is slow."""
        # Without this, responses that share a TLS record would wait for the next ping.
        if decrypted := [reader for reader in readers if isinstance(reader, ssl.SSLSocket) and reader.pending()]:
            return decrypted, [], []
        poll = select.poll()
        for sock in (*readers, *writers):
            poll.register(sock, select.POLLIN if sock in readers else select.POLLOUT)
        ready = dict(poll.poll(timeout * 1000))
        return *([sock for sock in socks if sock.fileno() in ready] for socks in (readers, writers)), []


class _LastFailure(logging.Handler):
    """The reason why a connection failed, which kazoo only logs. Its debug messages would contain the password."""

    def __init__(self) -> None:
        super().__init__()
        self.reason = "timed out"
        self.is_final = False
        self.logger = logging.Logger("kazoo", logging.WARNING)
        self.logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Keep the message if it has a cause."""
        if record.args or record.exc_info:
            text = repr(record.exc_info[1]) if record.exc_info else record.getMessage()
            self.reason = excerpt(text.removeprefix("Connection dropped: ")[:_ERROR_CHARS_MAX])
        self.is_final |= bool(record.exc_info) or "retry policy" in str(record.msg)


@contextlib.contextmanager
def connected(ensemble: Ensemble) -> Iterator[tuple[KazooClient, threading.Event]]:
    """Yield a client with a new session, and an event that is set when its connection ends. Try each server once."""
    failure, lost, hosts = _LastFailure(), threading.Event(), ",".join(ensemble.hosts)
    handler = _Handler(ensemble.tls() if ensemble.tls else None)
    client = KazooClient(
        hosts, SESSION_TIMEOUT_S, handler=handler, connection_retry={"max_tries": 1}, logger=failure.logger
    )
    client.add_listener(lambda state: None if state == KazooState.CONNECTED else lost.set())
    try:
        live, deadline = client.start_async(), time.monotonic() + SESSION_TIMEOUT_S * (len(ensemble.hosts) + 1)
        while not live.wait(_POLL_S):
            if lost.is_set() or failure.is_final or time.monotonic() > deadline:
                raise SourceUnavailable(f"cannot connect to ZooKeeper at {hosts}: {_explain(failure.reason, ensemble)}")
        if login := ensemble.login():
            client.add_auth_async("digest", ":".join(login)).get(timeout=RESPONSE_S_MAX)
        yield client, lost
    except AuthFailedError:
        raise SourceUnavailable("ZooKeeper rejected the login; it must allow the digest scheme") from None
    except KazooTimeoutError:
        raise SourceUnavailable(f"timed out waiting for ZooKeeper at {hosts}") from None
    except KazooException as error:
        raise SourceUnavailable(f"a request to ZooKeeper at {hosts} failed: {type(error).__name__}") from None
    finally:
        with contextlib.suppress(KazooException, OSError):
            client.stop()
            client.close()


def _explain(reason: str, ensemble: Ensemble) -> str:
    """Add a remedy if a server has taken a plain connection, and has then dropped it."""
    if ensemble.tls or "refused" in reason:
        return reason
    return f"{reason}; if the server expects TLS, pass --source-tls, and its CA with --source-ca"


def catch_up(client: KazooClient) -> None:
    """Wait until the server has caught up with the leader, and the watches for those changes have run."""
    client.sync_async("/").get(timeout=RESPONSE_S_MAX)
    delivered = threading.Event()  # notifications arrive before that response, and their callbacks run in order
    client.handler.dispatch_callback(Callback("watch", delivered.set, ()))
    if not delivered.wait(RESPONSE_S_MAX):
        raise KazooTimeoutError
