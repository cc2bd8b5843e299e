"""Run ``go_client.go``, which calls etcd over gRPC and discovery over HTTP.

The client shares the cores with the servers. wrk needs far less CPU time than any gRPC client, so using it for
discovery alone would handicap etcd.
"""

import contextlib
import queue
import subprocess
import threading
from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec

from harness.bench.http_clients import LoadResult
from harness.cluster.requirements import CLIENTS

PROGRAM: Final = CLIENTS / "bin/bench-client"
TIMEOUT_S: Final = 60.0


class Call(Protocol):
    """A named tuple with fields of the program's ``Call``."""

    def _asdict(self) -> dict[str, Any]: ...


Operation = Sequence[Call]
"""The calls that do one job. A client makes them one after the other."""


def run_load(
    protocol: str, port: int, operations: Iterable[Operation], clients: int, seconds: float, *, once: bool
) -> LoadResult:
    """Run operations on ``clients`` connections, each with one call outstanding. The result counts operations.

    Args:
        once: stop after the last operation, instead of starting again with the first.

    Raises:
        subprocess.CalledProcessError: a call failed. The program has printed the reason.
    """
    calls = [[call._asdict() for call in operation] for operation in operations]
    plan = {"port": port, "clients": clients, "operations": calls, "seconds": seconds, "once": once}
    command = [str(PROGRAM), protocol, "load"]
    output = subprocess.check_output(command, input=msgspec.json.encode(plan), timeout=seconds + TIMEOUT_S)  # noqa: S603
    return LoadResult(**msgspec.json.decode(output))


class Reply(msgspec.Struct):
    """The outcome of a call, or an event of a watch. The program's times match ``time.monotonic``."""

    sent: float
    received: float
    event: str
    error: str


class Session:
    """A client that times single calls, or the events of one watch. It keeps a connection to each member."""

    def __init__(self, protocol: str) -> None:
        self._process = subprocess.Popen([PROGRAM, protocol, "session"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)  # noqa: S603
        self._replies: queue.SimpleQueue[Reply] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *_: object) -> None:
        with self._process:
            self._process.kill()
            self._reader.join()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.endswith(b"\n"):  # the kill may cut the last one
                self._replies.put(msgspec.json.decode(line, type=Reply))

    def send(self, port: int, call: Call, *, watch: bool = False) -> None:
        """Start a call, even if earlier ones are outstanding."""
        assert self._process.stdin is not None
        self._process.stdin.write(msgspec.json.encode({"port": port, "call": call._asdict(), "watch": watch}))
        self._process.stdin.flush()

    def poll(self, seconds: float) -> Reply | None:
        """Return the next reply, which may be an error, or ``None`` if none arrives in time."""
        with contextlib.suppress(queue.Empty):
            return self._replies.get(timeout=seconds)
        return None

    def receive(self) -> Reply:
        """Return the next reply. Raise ``RuntimeError`` if it is an error or does not arrive."""
        reply = self.poll(TIMEOUT_S)
        if reply is None:
            raise RuntimeError(f"no reply within {TIMEOUT_S:.0f} s")
        if reply.error:
            raise RuntimeError(reply.error)
        return reply

    def call(self, port: int, call: Call) -> Reply:
        """Make a call, which must succeed."""
        self.send(port, call)
        return self.receive()

    def watch(self, port: int, call: Call) -> None:
        """Start a watch, and wait until its stream is open."""
        self.send(port, call, watch=True)
        self.receive()

    def arrivals(self, markers: Iterable[str]) -> dict[str, float]:
        """Read events until each marker has occurred in one. Return the time of that event by marker."""
        missing, times = set(markers), dict[str, float]()
        while missing:
            reply = self.receive()
            times |= {marker: reply.received for marker in missing if marker in reply.event}
            missing -= times.keys()
        return times
