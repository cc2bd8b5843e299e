"""Instances that stop sending heartbeats together, and the measurement of their removal from DNS.

Their heartbeats are sent in one batch, so a single timestamp, taken before sending, is the last heartbeat of all.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import aiohttp
import msgspec

from discovery.api.schema.responses.leases import Heartbeats
from discovery.api.schema.responses.services import Services, ServiceView
from discovery.base.model import DEFAULTS_SERVICE
from discovery.cli.drill.cluster import PAGE_SIZE, ClusterError, RequestDenied, TargetCluster
from discovery.cli.drill.dns_client import AnswerCount, DnsClient, dns_client
from discovery.cli.drill.report.evaluation import Removal
from discovery.cli.drill.workload import REGISTER_TIMEOUT, running

INSTANCES_PER_SERVICE: Final = 20  # as many addresses as fit in 512 bytes
CONCURRENT_REGISTRATIONS_MAX: Final = 64
HEARTBEAT_BATCH_MAX: Final = 10_000  # per request
CONCURRENT_QUERIES_MAX: Final = 32
FAST_POLL_S: Final = 0.005
SLOW_POLL_S: Final = 0.25  # until shortly before expiry; frequent enough to detect early removals
RETRY_S: Final = 0.05
SERVICE_PREFIX: Final = "dead-"  # of the services whose instances stop heartbeating
CALLED_PREFIX: Final = f"{SERVICE_PREFIX}calls-"
_DEFAULTS_PATH: Final = "/api/v1/namespaces/{}/services/{}".format(*DEFAULTS_SERVICE)


@dataclass
class ExpiringGroup:
    """A group of instances that expire together.

    Attributes:
        fields: added to each registration.
        last_heartbeat: the monotonic send time of the last heartbeat that renewed all instances.
        max_answers: by node, the number of records to which ``dns.max_answers`` truncates a service's answers.
    """

    urls: Sequence[str]
    count: int
    ttl_s: float
    namespace: str
    prefix: str
    zone: str
    fields: Mapping[str, object] = field(default_factory=dict)
    last_heartbeat: float = field(default=0.0, init=False)
    max_answers: dict[str, int] = field(default_factory=dict, init=False)

    @property
    def expires_at(self) -> float:
        """The earliest monotonic time at which an instance may be evicted."""
        return self.last_heartbeat + self.ttl_s

    def instance(self, number: int) -> tuple[str, str, str]:
        """Return the service, id and address of instance ``number``."""
        return f"{self.prefix}{number // INSTANCES_PER_SERVICE}", f"d{number}", _address(number)

    def names(self) -> dict[str, int]:
        """Return the number of instances by service DNS name. Every instance has a distinct address."""
        services = [self.instance(number)[0] for number in range(self.count)]
        return {f"{name}.{self.namespace}.svc.{self.zone}": count for name, count in Counter(services).items()}

    async def register(self, session: aiohttp.ClientSession) -> None:
        """Register all instances, and keep the registered ones alive meanwhile.

        Raises:
            RuntimeError: a registration was rejected.
        """
        pending = iter(range(self.count))
        registered: list[int] = []

        async def register_pending() -> None:
            for number in pending:
                await self._register(session, number)
                registered.append(number)

        async def keep_alive() -> None:
            while True:
                await asyncio.sleep(self.ttl_s / 3)
                await self._heartbeat(session, list(registered))

        try:
            async with running(keep_alive()), asyncio.TaskGroup() as tasks:
                for _ in range(min(CONCURRENT_REGISTRATIONS_MAX, self.count)):
                    tasks.create_task(register_pending())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def detect_max_answers(self, nodes: Mapping[str, tuple[str, int]]) -> None:
        """Set :attr:`max_answers` by querying each node (id → DNS address) while all instances are registered."""
        name, count = next(iter(self.names().items()))
        for node, address in nodes.items():
            async with dns_client(*address) as client:
                response = await client.count(name)
            if response.rcode == 0 and 0 < response.records < count:
                self.max_answers[node] = response.records

    async def _register(self, session: aiohttp.ClientSession, number: int) -> None:
        service, instance, address = self.instance(number)
        url = self.urls[number % len(self.urls)]
        path = f"{url}/api/v1/namespaces/{self.namespace}/services/{service}/instances/{instance}"
        if self.count <= CONCURRENT_REGISTRATIONS_MAX:  # DNS is queried next, and a busy follower may lag
            path += "?visible=cluster"
        async with session.put(
            path, json={"address": address, "ttl": self.ttl_s, **self.fields}, timeout=REGISTER_TIMEOUT
        ) as response:
            if response.status not in (200, 201):
                raise RuntimeError(f"registration of {service}/{instance} failed with status {response.status}")

    async def heartbeat(self, session: aiohttp.ClientSession) -> None:
        """Send the last heartbeat. Raises :class:`RuntimeError` if it does not renew all instances within a TTL."""
        deadline = time.monotonic() + self.ttl_s
        while time.monotonic() < deadline:
            sent = time.monotonic()
            if await self._heartbeat(session, range(self.count)):
                self.last_heartbeat = sent
                return
            await asyncio.sleep(RETRY_S)
        raise RuntimeError(f"could not renew the leases of all {self.count} instances")

    async def _heartbeat(self, session: aiohttp.ClientSession, numbers: Sequence[int]) -> bool:
        has_renewed_all = True
        for begin in range(0, len(numbers), HEARTBEAT_BATCH_MAX):
            has_renewed_all &= await self._send(session, numbers[begin : begin + HEARTBEAT_BATCH_MAX])
        return has_renewed_all

    async def _send(self, session: aiohttp.ClientSession, numbers: Sequence[int]) -> bool:
        body: dict[str, Any] = {"instances": [[self.namespace, *self.instance(number)[:2]] for number in numbers]}
        for url in self.urls:
            try:
                async with session.post(f"{url}/api/v1/heartbeats", json=body) as response:
                    if response.status == 200:
                        return msgspec.json.decode(await response.read(), type=Heartbeats).renewed == len(numbers)
            except aiohttp.ClientError, TimeoutError, OSError:
                continue
        return False


def _address(number: int) -> str:
    """Return a distinct address: in 10.66.0.0/16 for the first 60,000 instances, then in the following blocks."""
    return f"10.{66 + number // 60_000}.{number % 60_000 // 250}.{number % 250 + 1}"


class RemovalWatcher:
    """A poller that records when a group's services disappear from one node's DNS answers."""

    def __init__(self, node: str, client: DnsClient, group: ExpiringGroup) -> None:
        self._node = node
        self._client = client
        self._group = group
        max_answers = group.max_answers.get(node, INSTANCES_PER_SERVICE)
        # The record count of each name while all of its instances are registered.
        self._remaining = {name: min(count, max_answers) for name, count in group.names().items()}
        self._first: dict[str, float] = {}
        self._last: dict[str, float] = {}

    async def run(self, until: float) -> list[Removal]:
        """Poll until all services are gone, or until the monotonic time ``until``."""
        while self._remaining and time.monotonic() < until:
            long_before_expiry = time.monotonic() < self._group.expires_at - 2 * SLOW_POLL_S
            await self._poll(list(self._remaining)[: CONCURRENT_QUERIES_MAX if long_before_expiry else None])
            await asyncio.sleep(SLOW_POLL_S if long_before_expiry else FAST_POLL_S)
        return [
            Removal(self._node, name.partition(".")[0], self._first.get(name), self._last.get(name))
            for name in self._group.names()
        ]

    async def _poll(self, names: Sequence[str]) -> None:
        for begin in range(0, len(names), CONCURRENT_QUERIES_MAX):
            batch = names[begin : begin + CONCURRENT_QUERIES_MAX]
            for name, count in zip(batch, await asyncio.gather(*map(self._client.count, batch)), strict=True):
                self._record(name, count)

    def _record(self, name: str, count: AnswerCount) -> None:
        """Record a response. Timeouts and SERVFAIL are ignored, because they say nothing about the instances."""
        if count.rcode not in (0, 3):
            return
        delay_s = count.answered - self._group.expires_at
        if count.records < self._remaining[name]:
            self._first.setdefault(name, delay_s)
        if not count.records:
            self._last[name] = delay_s
            del self._remaining[name]


async def watch_removal(group: ExpiringGroup, nodes: Mapping[str, tuple[str, int]], until: float) -> list[Removal]:
    """Poll all nodes (id → DNS address) until the group is gone, or until the monotonic time ``until``."""

    async def watch(node: str) -> list[Removal]:
        async with dns_client(*nodes[node]) as client:
            return await RemovalWatcher(node, client, group).run(until)

    results = await asyncio.gather(*map(watch, nodes))
    return [removal for removals in results for removal in removals]


async def exempt_from_brake(target: TargetCluster, namespace: str, services: Iterable[str]) -> None:
    """Set ``min_healthy`` to 0 for ``services`` if the cluster has a default. Raises :class:`ClusterError`.

    The eviction brake keeps a fraction of a service's expired instances in DNS for a while, so the drill would report
    them as evicted late.
    """
    try:
        defaults = await target.read(_DEFAULTS_PATH, ServiceView)
    except RequestDenied:
        return
    if defaults is None or not defaults.min_healthy:
        return
    try:
        for service in services:
            await target.write("PUT", f"/api/v1/namespaces/{namespace}/services/{service}", {"min_healthy": 0})
    except RequestDenied as error:
        raise ClusterError(f"cannot exempt the drill's services from the default min_healthy: {error}") from error


async def remove_brake_exemptions(target: TargetCluster, namespace: str) -> None:
    """Delete the service settings that this drill or an earlier one has created, and release the service addresses.

    Errors are ignored, because the next drill deletes any that remain.
    """
    path = f"/api/v1/namespaces/{namespace}/services"
    with contextlib.suppress(ClusterError):
        page = await target.read(f"{path}?consistency=strong&limit={PAGE_SIZE}", Services)
        for service in page.services if page else ():
            if service.name.startswith(SERVICE_PREFIX) and not service.instances:
                await target.request("DELETE", f"{path}/{service.name}")
                if service.name.startswith(CALLED_PREFIX):
                    await target.request("DELETE", f"{path}/{service.name}/address")
