"""Put a node's HTTP API under maximum load: ``python -m harness.bench.http_load URL``."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from discovery.cli.drill.workload import session
from harness.bench.dns_sample import INSTANCES, record

SERVICES: Final = 200
_CLIENTS: Final = 32


async def register(url: str) -> None:
    """Register the instances of the first :data:`SERVICES` services of the benchmark zone."""

    async def register_one(number: int) -> None:
        service, host = divmod(number, INSTANCES)
        spec = record(service, host).spec
        path = f"/api/v1/namespaces/default/services/{spec.service}/instances/{spec.id}"
        body = {"address": spec.addresses[0], "ports": {"http": 8080}, "ttl": 3600}
        async with http.put(url + path, json=body) as response:
            if response.status != 201:
                raise RuntimeError(f"registration failed with status {response.status}: {await response.text()}")

    async with session() as http:
        for start in range(0, SERVICES * INSTANCES, 50):
            await asyncio.gather(*map(register_one, range(start, start + 50)))


@contextmanager
def http_load(url: str, cpu: int) -> Iterator[None]:
    """Load the node's HTTP API from a child process that is pinned to ``cpu``."""
    process = subprocess.Popen([sys.executable, "-P", "-m", __spec__.name, url], stdout=subprocess.PIPE)  # noqa: S603
    try:
        os.sched_setaffinity(process.pid, {cpu})
        if process.stdout is None or not process.stdout.readline():
            raise RuntimeError("the HTTP load generator failed to start")
        yield
    finally:
        process.kill()
        process.wait()


async def _run(url: str) -> None:
    """Alternate between listing instances and writing keys until killed."""
    paths = [f"/api/v1/namespaces/default/services/svc{number}/instances" for number in range(SERVICES)]

    async def client(number: int) -> None:
        for turn in range(10**9):
            async with http.get(url + paths[(turn * _CLIENTS + number) % len(paths)]) as response:
                await response.read()
            async with http.put(f"{url}/api/v1/kv/load/{number}", data=b"x") as response:
                await response.read()
            if turn == number == 0:
                print("started", flush=True)

    async with session() as http, asyncio.TaskGroup() as tasks:
        for number in range(_CLIENTS):
            tasks.create_task(client(number))


if __name__ == "__main__":
    asyncio.run(_run(sys.argv[1]))
