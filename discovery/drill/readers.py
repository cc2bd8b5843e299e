"""A load generator: many HTTP clients that each repeat one read on their own connection.

The clients run in a child process, so that they do not delay the caller's heartbeats and measurements. The child
reads its job from stdin, which keeps the token out of the process list. It stops when stdin closes, so it cannot
outlive the caller.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Sequence
from typing import Final

import aiohttp
import msgspec

from discovery.drill.report.observations import ReadCounts
from discovery.drill.workload import running, session
from discovery.system.process import raise_file_limit

READ_TIMEOUT: Final = aiohttp.ClientTimeout(total=30.0)
RETRY_S: Final = 0.1
CHILD_TIMEOUT_S: Final = 30.0
_STARTED: Final = b"started\n"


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
        sys.executable, "-P", "-m", "discovery.drill.readers", stdin=pipe, stdout=pipe, start_new_session=True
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
        async with http.get(url, timeout=READ_TIMEOUT, auto_decompress=False, allow_redirects=False) as response:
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
