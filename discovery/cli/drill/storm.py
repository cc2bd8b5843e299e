"""The read storm: a large temporary service that many clients list through both HTTP APIs.

The clients run in a child process, so that they do not delay the drill's heartbeats and measurements. The child reads
its job from stdin, which keeps the token out of the process list. It stops when stdin closes, so it cannot outlive the
drill.
"""

import asyncio
import contextlib
import itertools
import os
import sys
from collections.abc import AsyncIterator, Sequence
from ipaddress import IPv4Address
from typing import Final

import aiohttp
import msgspec

from discovery.api.schema.responses.instances import Instances
from discovery.api.schema.responses.leases import Granted
from discovery.base.system.process import raise_file_limit
from discovery.cli.drill.cluster import READ_TIMEOUT, ClusterError, TargetCluster
from discovery.cli.drill.report.observations import ReadCounts
from discovery.cli.drill.workload import running, session

NAMESPACE: Final = "default"  # the only one that the Consul API shows
FIRST_ADDRESS: Final = IPv4Address("198.18.0.1")  # reserved for benchmarks, RFC 2544
LEASE_TTL_S: Final = 60
REGISTRATION_BATCH: Final = 64
CHANGE_INTERVAL_S: Final = 1.0
STORM_READ_TIMEOUT: Final = aiohttp.ClientTimeout(total=30.0)
RETRY_S: Final = 0.1
CHILD_TIMEOUT_S: Final = 30.0
_STARTED: Final = b"started\n"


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
        granted = (await self._target.write("POST", "/api/v1/leases", {"ttl": LEASE_TTL_S})).decode(Granted)
        self._lease = granted.id if granted else ""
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
            page = await self._target.get(url, f"{self._native_path}?consistency=strong", Instances, READ_TIMEOUT)
            consul = await self._target.get(url, self._consul_path, list[object], READ_TIMEOUT)
        except ValueError as error:
            raise ClusterError(f"cannot list the service for the read storm at {url}: {error}") from error
        native = page.instances
        if not len(native) == len(consul) == self._size:
            raise ClusterError(
                f"of {self._size} registered instances, {url} lists {len(native)} through /api/v1 and {len(consul)} "
                f"through the Consul API; check that the token may read the namespace {NAMESPACE}"
            )

    async def _keep_changing(self) -> None:
        """Change one instance regularly. That renews the lease and makes the nodes rebuild their responses."""
        for weight in itertools.cycle((2, 1)):
            await asyncio.sleep(CHANGE_INTERVAL_S)
            with contextlib.suppress(ClusterError):  # the drill's writers measure failed writes
                await self._register(0, weight)

    async def _register(self, number: int, weight: int = 1) -> None:
        body = {"address": str(FIRST_ADDRESS + number), "lease": self._lease, "weight": weight}
        await self._target.write("PUT", f"{self._native_path}/s{number}", body)


class _Job(msgspec.Struct):
    urls: Sequence[str]
    clients: int
    token: str


@contextlib.asynccontextmanager
async def run_readers(urls: Sequence[str], clients: int, token: str = "") -> AsyncIterator[dict[str, ReadCounts]]:
    """Run ``clients`` readers, spread evenly over ``urls``, for the duration of the block.

    Yields:
        The counts by URL. They are filled in when the block ends.

    Raises:
        RuntimeError: the child process failed.
        TimeoutError: it did not start or stop in time.
    """
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", "discovery.cli.drill.storm", stdin=pipe, stdout=pipe, start_new_session=True
    )
    assert child.stdin is not None
    assert child.stdout is not None
    try:
        child.stdin.write(msgspec.json.encode(_Job(urls, clients, token)) + b"\n")
        if await asyncio.wait_for(child.stdout.readline(), CHILD_TIMEOUT_S) != _STARTED:
            raise RuntimeError("the load generator failed to start; see its output on stderr")
        counts: dict[str, ReadCounts] = {}
        yield counts
        child.stdin.close()
        output = await asyncio.wait_for(child.stdout.read(), CHILD_TIMEOUT_S)
        if code := await child.wait():
            raise RuntimeError(f"the load generator exited with status {code}; see its output on stderr")
        counts.update(msgspec.json.decode(output, type=dict[str, ReadCounts]))
    finally:
        child.stdin.close()
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()


async def _read_once(http: aiohttp.ClientSession, url: str, counts: ReadCounts) -> float:
    """Read ``url`` and count the outcome. Return the seconds to wait before the next read."""
    try:
        async with http.get(url, timeout=STORM_READ_TIMEOUT, auto_decompress=False, allow_redirects=False) as response:
            while await response.content.readany():
                pass
    except (aiohttp.ClientError, OSError) as error:
        counts.error = str(error) or type(error).__name__
    else:
        retry_after = response.headers.get("Retry-After", "")
        if response.status == 200:
            counts.answered += 1
            return 0.0
        if response.status in (429, 503) and retry_after.isdecimal():
            counts.deferred += 1
            return float(retry_after)
        counts.error = f"HTTP {response.status}"
    counts.failed += 1
    return RETRY_S


async def _run(job: _Job) -> dict[str, ReadCounts]:
    counts = {url: ReadCounts() for url in job.urls}
    stopped = False  # aiohttp can turn a cancellation into a timeout that coincides with it

    async def repeat(url: str) -> None:
        while not stopped:
            delay_s = await _read_once(http, url, counts[url])
            await asyncio.sleep(delay_s)

    urls = [job.urls[number % len(job.urls)] for number in range(job.clients)]
    async with session(job.token) as http, running(*map(repeat, urls)):
        os.write(sys.stdout.fileno(), _STARTED)
        await asyncio.to_thread(sys.stdin.buffer.read)
        stopped = True
    return counts


def _main() -> None:
    raise_file_limit()
    counts = asyncio.run(_run(msgspec.json.decode(sys.stdin.buffer.readline(), type=_Job)))
    with contextlib.suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), msgspec.json.encode(counts))


if __name__ == "__main__":
    _main()
