"""The read storm: a large temporary service that many clients list through both HTTP APIs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from ipaddress import IPv4Address
from typing import Final

from discovery.drill.cluster import READ_TIMEOUT, ClusterError, TargetCluster
from discovery.drill.readers import run_readers
from discovery.drill.report.observations import ReadCounts
from discovery.drill.workload import running

NAMESPACE: Final = "default"  # the only one that the Consul API shows
FIRST_ADDRESS: Final = IPv4Address("198.18.0.1")  # reserved for benchmarks, RFC 2544
LEASE_TTL_S: Final = 60
REGISTRATION_BATCH: Final = 64
CHANGE_INTERVAL_S: Final = 1.0


class LargeService:
    """A service whose instances share one lease, so that one request or one expiry removes them all."""

    def __init__(self, target: TargetCluster, name: str, size: int) -> None:
        self._target = target
        self._size = size
        self._native_path = f"/api/v1/namespaces/{NAMESPACE}/services/{name}/instances"
        self._consul_path = f"/v1/health/service/{name}?passing"
        self._lease = ""

    @contextlib.asynccontextmanager
    async def registered(self) -> AsyncIterator[None]:
        """Keep the instances registered for the duration of the block. Raises :class:`ClusterError`."""
        self._lease = str((await self._target.write("POST", "/api/v1/leases", {"ttl": LEASE_TTL_S}))["id"])
        try:
            for first in range(0, self._size, REGISTRATION_BATCH):
                await asyncio.gather(*map(self._register, range(first, min(first + REGISTRATION_BATCH, self._size))))
            async with running(self._keep_changing()):
                yield
        finally:
            with contextlib.suppress(ClusterError):  # the lease expires instead
                await self._target.write("DELETE", f"/api/v1/leases/{self._lease}?visible=cluster")

    @contextlib.asynccontextmanager
    async def storm(self, node: str, clients: int) -> AsyncIterator[dict[str, ReadCounts]]:
        """Have ``clients`` list the service at ``node`` during the block, half of them through each API.

        Yields:
            The counts by URL. They are filled in when the block ends.

        Raises:
            ClusterError: an API does not list the whole service, or it answered no read during the storm.
        """
        url = self._target.nodes[node].url
        await self._check_listed(url)
        async with run_readers(
            [url + self._native_path, url + self._consul_path], clients, self._target.token
        ) as reads:
            yield reads
        for read_url, counts in reads.items():
            if not counts.answered:
                reason = counts.error or f"{counts.deferred:,} were deferred with Retry-After"
                raise ClusterError(f"no read of {read_url} was answered during the storm: {reason}")

    async def _check_listed(self, url: str) -> None:
        try:
            native = (await self._target.get(url, f"{self._native_path}?consistency=strong", READ_TIMEOUT))["instances"]
            consul = await self._target.get(url, self._consul_path, READ_TIMEOUT)
        except ValueError as error:
            raise ClusterError(f"cannot list the service for the read storm at {url}: {error}") from error
        if not len(native) == len(consul) == self._size:
            raise ClusterError(
                f"of {self._size} registered instances, {url} lists {len(native)} through /api/v1 and {len(consul)} "
                f"through the Consul API; check that the token may read the namespace {NAMESPACE}"
            )

    async def _keep_changing(self) -> None:
        """Change one instance regularly. That renews the lease and makes the nodes rebuild their responses."""
        weight = 1
        while True:
            await asyncio.sleep(CHANGE_INTERVAL_S)
            weight = 2 if weight == 1 else 1
            with contextlib.suppress(ClusterError):  # the drill's writers measure failed writes
                await self._register(0, weight)

    async def _register(self, number: int, weight: int = 1) -> None:
        body = {"address": str(FIRST_ADDRESS + number), "lease": self._lease, "weight": weight}
        await self._target.write("PUT", f"{self._native_path}/s{number}", body)
