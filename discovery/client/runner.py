"""Run operations with blocking I/O."""

import contextlib
import http.client
import sys
import threading
from collections.abc import Callable

from discovery.client import threads
from discovery.client.errors import ClientClosed
from discovery.client.http import Client
from discovery.client.protocol import LINE_BYTES_MAX, Operation, Request, Response, Sleep, Stream, Unreachable
from discovery.client.protocol import drive as drive


def perform(
    client: Client, wakeup: threading.Event | threads.NativeEvent, step: Request | Stream | Sleep
) -> Response | None:
    """Perform a request, or a pause that ``wakeup`` ends early."""
    if isinstance(step, Request):
        return client.send(step.method, step.path, step.body, step.headers, timeout_s=step.timeout_s, route=step.route)
    assert isinstance(step, Sleep)
    if wakeup.wait(max(0.0, step.seconds)):
        wakeup.clear()  # the operation reads its state after this, so no wake-up is lost
    return None


def _import_gevent_resolver() -> None:
    """Import the modules that the first connection would otherwise import in a background thread.

    A server may fork at that moment. Its worker would inherit the module's lock, and wait for it forever.
    """
    if threads.under_gevent():
        config = sys.modules["gevent"].config
        for setting in ("resolver", "threadpool"):
            config.settings[setting].get()  # imports the configured class


class Runner:
    """A runner of one operation at a time, on its own connections. Any thread may stop it."""

    def __init__(self, transport: Client) -> None:
        self._transport = transport
        self._wakeup: threading.Event | threads.NativeEvent = threading.Event()
        self._stopped = False
        self._thread: threads.Thread | None = None

    def run[T](self, operation: Operation[T]) -> T:
        """Run an operation in the calling thread. Raises :class:`ClientClosed` if the runner is stopped."""
        return drive(operation, self._perform)

    def start(
        self,
        name: str,
        operation: Operation[None],
        then: Callable[[], object] = lambda: None,
        *,
        on_failure: Callable[[str], object] = lambda _: None,
        native: bool = False,
    ) -> None:
        """Run an operation in a new :class:`threads.Thread`. When it ends or is stopped, close the connections."""

        def work() -> None:
            with contextlib.suppress(ClientClosed), self._transport:
                self.run(operation)

        _import_gevent_resolver()
        if native:
            self._wakeup = threads.NativeEvent()
        self._thread = threads.Thread(name, work, on_failure, then)
        self._thread.start(native=native)

    def has_ended(self) -> bool:
        """Return whether the thread has ended."""
        return self._thread is not None and self._thread.has_ended

    def join(self, timeout_s: float | None = None) -> None:
        """Wait for the thread if there is one."""
        if self._thread is not None:
            self._thread.join(timeout_s)

    def wake(self) -> None:
        """End the current or the next pause."""
        self._wakeup.set()

    def stop(self) -> None:
        """Interrupt the operation, and wait for the thread if there is one."""
        self._stopped = True
        self._wakeup.set()
        self._transport.abort()
        self.join()

    def close(self) -> None:
        """Close the connections. No operation may be running."""
        self._transport.close()

    def _perform(self, step: Request | Stream | Sleep) -> Response | None:
        self._require_running()
        try:
            if isinstance(step, Stream):
                return self._stream(step)
            return perform(self._transport, self._wakeup, step)
        except Unreachable:
            self._require_running()
            raise

    def _require_running(self) -> None:
        if self._stopped:
            raise ClientClosed("the client was closed during the call")

    def _stream(self, stream: Stream) -> Response:
        def read(response: http.client.HTTPResponse) -> bytes:
            with response, contextlib.suppress(OSError, http.client.HTTPException):
                if stream.on_headers({name.lower(): value for name, value in response.getheaders()}):
                    self._transport.set_read_timeout(stream.quiet_s)
                    while stream.on_line(response.readline(LINE_BYTES_MAX)):
                        pass
            return b""

        try:
            return self._transport.send(
                "GET", stream.path, None, stream.headers, timeout_s=stream.timeout_s, read_body=read
            )
        finally:
            self._transport.close()
