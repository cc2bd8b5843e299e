"""The drill's background clients: writers, instances that send heartbeats, and DNS probes.

Each client records every response (acknowledged, rejected or unknown) and its time, so that the guarantees can be
checked from the outside afterward. Times are the client's ``time.monotonic()``. When a node fails, a client moves on to
the next one, as a real client would.
"""

import asyncio
import itertools
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from discovery.base.credentials import client_tls
from discovery.cli.drill.dns_client import DnsClient, dns_client
from discovery.cli.drill.report.observations import Reply, WriteAttempt, longest_gap

POLL_S = 0.1
TIMEOUT = aiohttp.ClientTimeout(total=5.0, connect=1.0)
REGISTER_TIMEOUT = aiohttp.ClientTimeout(total=TIMEOUT.total)  # all instances start their TLS handshakes at once


@dataclass
class Writers:
    """One client that writes distinct keys at a steady rate. Each write is a task, so a slow one delays no other.

    Writes are transactions because those use POST. aiohttp silently retries a PUT when a keep-alive connection breaks,
    so a write whose first attempt was applied could appear to have been rejected.
    """

    urls: Sequence[str]
    per_second: float = 100.0
    prefix: str = "drill"
    attempts: list[WriteAttempt] = field(default_factory=list)
    started: int = 0  # including the writes in flight

    async def run(self, session: aiohttp.ClientSession) -> None:
        """Write until cancelled, then wait for the writes in flight to finish or time out."""
        await at_rate(self.per_second, lambda number: self._write(session, number))

    async def _write(self, session: aiohttp.ClientSession, number: int) -> None:
        key = f"{self.prefix}/{number}"
        value = f"value-{number}".encode()
        url = f"{self.urls[number % len(self.urls)]}/api/v1/txn"
        put = {"key": key, "value_base64": b64encode(value).decode()}
        sent = time.monotonic()
        self.started += 1
        status = 0
        try:
            async with session.post(url, json={"then": [{"put": put}]}) as response:
                status = response.status
                await response.read()
        except aiohttp.ClientError, TimeoutError, OSError:
            status = 0
        self.attempts.append(WriteAttempt(key, value, sent, time.monotonic(), status))

    def acknowledged(self) -> dict[str, bytes]:
        """Return the keys and values of the acknowledged writes."""
        return {attempt.key: attempt.value for attempt in self.attempts if attempt.acknowledged}


@dataclass
class Instances:
    """Instances that register, send a heartbeat every third of their TTL, and register again after a 404."""

    urls: Sequence[str]
    count: int = 100
    services: int = 10
    ttl_s: float = 3.0
    namespace: str = "default"
    prefix: str = "svc"
    zone: str = "cluster.local"
    fields: Mapping[str, object] = field(default_factory=dict)  # added to each registration
    id_prefix: str = "i"
    re_registered: dict[str, float] = field(default_factory=dict)  # by ID, the time of the last 404
    _stopped: bool = field(default=False, init=False)

    def instance(self, number: int) -> tuple[str, str, str]:
        """Return the service, id and address of instance ``number``."""
        service = f"{self.prefix}{number % self.services}"
        return service, f"{self.id_prefix}{number}", f"10.9.{number // 250}.{number % 250 + 1}"

    def names(self) -> dict[str, frozenset[str]]:
        """Return the addresses that every DNS answer must contain, by service DNS name."""
        addresses: dict[str, set[str]] = {f"{self.prefix}{number}": set() for number in range(self.services)}
        for service, _, address in map(self.instance, range(self.count)):
            addresses[service].add(address)
        return {f"{name}.{self.namespace}.svc.{self.zone}": frozenset(found) for name, found in addresses.items()}

    async def register(self, session: aiohttp.ClientSession) -> None:
        """Register all instances and wait until they are visible at every node. Raises RuntimeError.

        The requests are concurrent, because no heartbeats are sent until all have finished.
        """
        requests = (self._register(session, number, query="?visible=cluster") for number in range(self.count))
        for number, status in enumerate(await asyncio.gather(*requests)):
            if status not in (200, 201):
                url = self.urls[number % len(self.urls)]
                cause = f"responded with status {status}" if status else "did not respond in time"
                raise RuntimeError(f"cannot register its instances, because {url} {cause}; see `discovery status`")

    async def _register(self, session: aiohttp.ClientSession, number: int, attempt: int = 0, query: str = "") -> int:
        service, instance, address = self.instance(number)
        body = {"address": address, "ports": {"http": 8080}, "ttl": self.ttl_s, **self.fields}
        return await self._send(session, number + attempt, "PUT", self._path(service, instance) + query, body)

    def _path(self, service: str, instance: str) -> str:
        return f"/api/v1/namespaces/{self.namespace}/services/{service}/instances/{instance}"

    async def _send(
        self, session: aiohttp.ClientSession, node: int, method: str, path: str, body: object = None
    ) -> int:
        url = self.urls[node % len(self.urls)] + path
        # A heartbeat times out early, so that a hung node does not cost the lease. A registration has no lease yet.
        timeout = REGISTER_TIMEOUT if body else aiohttp.ClientTimeout(total=self.ttl_s / 3)
        try:
            async with session.request(method, url, json=body, timeout=timeout) as response:
                await response.read()
                return response.status
        except aiohttp.ClientError, TimeoutError, OSError:
            return 0

    async def deregister(self, session: aiohttp.ClientSession) -> None:
        """Deregister all instances. Any that cannot be deregistered expire with their leases."""
        for number in range(self.count):
            await self._send(session, number, "DELETE", self._path(*self.instance(number)[:2]))

    async def run(self, session: aiohttp.ClientSession) -> None:
        """Send heartbeats until cancelled."""
        self._stopped = False
        async with asyncio.TaskGroup() as tasks:
            for number in range(self.count):
                tasks.create_task(self._heartbeat_loop(session, number))
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                self._stopped = True  # stops a task whose cancellation was swallowed by a simultaneous timeout
                raise

    async def _heartbeat_loop(self, session: aiohttp.ClientSession, number: int) -> None:
        service, instance, _ = self.instance(number)
        node = number
        await asyncio.sleep(self.ttl_s / 3 * number / self.count)
        while not self._stopped:
            sent = time.monotonic()
            status = await self._send(session, node, "PUT", self._path(service, instance) + "/heartbeat")
            if status == 404:
                self.re_registered[instance] = time.monotonic()
                await self._register(session, number, node)
            if status == 200:
                await asyncio.sleep(max(0.0, sent + self.ttl_s / 3 - time.monotonic()))
            else:
                node += 1
                await asyncio.sleep(0.05)


@dataclass
class DnsProbe:
    """A probe that queries one node for each name in turn, ``per_second`` times a second, and records every reply."""

    host: str
    port: int
    names: Sequence[str]
    per_second: float = 50.0
    replies: dict[str, list[Reply]] = field(default_factory=dict)

    async def run(self) -> None:
        """Send queries until cancelled."""
        async with dns_client(self.host, self.port) as client:
            await at_rate(self.per_second, lambda number: self._probe(client, self.names[number % len(self.names)]))

    async def _probe(self, client: DnsClient, name: str) -> None:
        reply = await client.query(name)
        self.replies.setdefault(name, []).append(reply)

    def has_answered(self, since: float) -> bool:
        """Return whether the server has answered a query that was sent after ``since``."""
        return any(reply.is_answer and reply.sent > since for replies in self.replies.values() for reply in replies)

    def longest_gap(self, begin: float, end: float) -> float:
        """Return the longest interval without a response between two times, in seconds."""
        answered = [reply.answered for replies in self.replies.values() for reply in replies if reply.rcode >= 0]
        return longest_gap(answered, begin, end)


async def at_rate(per_second: float, action: Callable[[int], Coroutine[Any, Any, None]]) -> None:
    """Start ``action`` with 0, 1, 2... at a steady rate until cancelled. Then wait for those that are running."""
    started = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        with suppress(asyncio.CancelledError):
            for number in itertools.count():
                tasks.create_task(action(number))
                await asyncio.sleep(max(0.0, started + (number + 1) / per_second - time.monotonic()))


@asynccontextmanager
async def session(token: str = "") -> AsyncIterator[aiohttp.ClientSession]:
    """Yield an HTTP client session with timeouts and no connection limit."""
    connector = aiohttp.TCPConnector(limit=0, ssl=client_tls.context())
    headers = {"Authorization": f"Bearer {token}"} if token else None
    async with aiohttp.ClientSession(timeout=TIMEOUT, connector=connector, headers=headers) as client:
        yield client


@asynccontextmanager
async def running(*coroutines: object) -> AsyncIterator[None]:
    """Run coroutines in the background for the duration of the block. Their exceptions are raised at its end."""
    tasks = [asyncio.ensure_future(c) for c in coroutines]  # type: ignore[call-overload]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result


async def poll(condition: Callable[[], Awaitable[bool] | bool], timeout_s: float) -> bool:
    """Wait for a condition, and return whether it became true in time."""
    deadline = time.monotonic() + timeout_s
    while True:
        result = condition()
        is_met = result if isinstance(result, bool) else await result
        if is_met or time.monotonic() > deadline:
            return is_met
        await asyncio.sleep(POLL_S)
