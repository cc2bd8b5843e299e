"""Handlers for backup and restore.

Neither holds the complete file in memory. A thread writes a backup chunk by chunk, as fast as the client reads. A
restore is staged through Raft in parts as it arrives, and becomes visible only after its checksum is verified.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from aiohttp import hdrs, web

import discovery
from discovery import limits
from discovery.api.http.body import stream_body
from discovery.api.http.chunked import aborting_on_error
from discovery.api.http.problem import RequestTimeout
from discovery.api.request.context import BYTES, REVISION, Call
from discovery.command import Command, Idempotency, Stage, Switch, Unstage, Written
from discovery.errors import Conflict, CorruptData, InvalidInput, NotApplied, OutcomeUnknown, Overloaded, RegistryError
from discovery.lease.ids import new_lease_id
from discovery.registry import restored_tokens
from discovery.store import Snapshot
from discovery.store.snapshot import backup

logger: Final = logging.getLogger(__name__)

ABORT_TIMEOUT_S: Final = 2.0

Encoder = Callable[[Snapshot, backup.Header], Iterator[bytes]]


async def get(call: Call) -> web.StreamResponse:
    """Download a backup of this node's current state."""
    store = call.store
    headers = {
        **call.read_headers(store.revision),
        REVISION: str(store.revision),
        hdrs.CONTENT_DISPOSITION: f'attachment; filename="discovery-{store.revision}.snapshot"',
    }
    return await download(call, headers, backup.write)


async def download(call: Call, headers: dict[str, str], encode: Encoder) -> web.StreamResponse:
    """Stream a backup. ``encode`` yields the chunks of the file, and runs in a thread. Raises Overloaded."""
    if call.request.method == "HEAD":
        return call.app.respond(200, None, BYTES, {hdrs.CONTENT_TYPE: BYTES, **headers})
    if call.app.backups >= limits.HTTP_BACKUPS_MAX:
        raise Overloaded(f"this node is already sending {call.app.backups} backups; retry later or use another node")
    call.app.backups += 1
    try:
        return await _send(call, headers, encode)
    finally:
        call.app.backups -= 1


async def _send(call: Call, headers: dict[str, str], encode: Encoder) -> web.StreamResponse:
    snapshot = call.store.snapshot()
    head = await asyncio.to_thread(  # it inspects every instance
        backup.header,
        snapshot,
        version=discovery.__version__,
        node=call.registry.node_id,
        zone=call.app.zone,
        datacenter=call.app.agent.datacenter,
        time_ms=time.time_ns() // 1_000_000,
    )
    chunks = encode(snapshot, head)
    response = call.app.stream(BYTES, headers)
    await response.prepare(call.request)
    with aborting_on_error(call.request):
        try:
            while chunk := await asyncio.to_thread(next, chunks, b""):
                await response.write(chunk)
            await response.write_eof()
        except ConnectionError:
            logger.info("client disconnected during a backup download")
    return response


async def put(call: Call) -> web.StreamResponse:
    """Restore a backup and start a new revision history. 409 unless the cluster is empty or ``force`` is set."""
    result, head, added = await restore(call, stream_body(call.request), force=call.flag("force"))
    body = {
        "revision": result.revision,
        "history": call.store.history,
        "from": {"revision": head.revision, "history": head.history, "zone": head.zone, "counts": head.counts},
        "tokens_to_review": added,
    }
    return await call.write_response(result, 200, body)


async def restore(call: Call, file: AsyncIterator[bytes], *, force: bool) -> tuple[Written, backup.Header, list[str]]:
    """Restore a backup, and return the result, the file's header and the added tokens. Raises RegistryError."""
    if call.app.restoring:
        raise Overloaded("another restore is in progress on this node")
    call.app.restoring = True
    try:
        async with asyncio.timeout(limits.HTTP_RESTORE_S_MAX):
            return await _Restore(call, file, force).run()
    except TimeoutError:
        raise RequestTimeout(f"a restore must finish within {limits.HTTP_RESTORE_S_MAX:.0f} s") from None
    finally:
        call.app.restoring = False


class _Restore:
    """One restore request."""

    def __init__(self, call: Call, file: AsyncIterator[bytes], force: bool) -> None:
        self._call = call
        self._file = file
        self._key = call.idempotency_key()
        self._id = new_lease_id()
        self._force = force
        self._splitter = backup.Splitter()
        self._request_digest = hashlib.blake2b(b"PUT\0", digest_size=16)
        self._request_digest.update(call.request.raw_path.encode("utf-8", "surrogateescape") + b"\0")
        self._staging = True
        self._parts = 0

    async def run(self) -> tuple[Written, backup.Header, list[str]]:
        """Stage the backup, then switch to it.

        With an idempotency key, a non-empty cluster is no immediate error: an earlier attempt may have filled it.
        """
        await self._call.registry.barrier()
        not_empty = None if self._force else self._call.store.occupied()
        if not_empty is not None and self._key is None:
            raise Conflict(not_empty.detail)
        self._staging = not_empty is None
        head = await self._stage_body()
        tokens, history = self._call.store.token_table, secrets.token_hex(8)
        result = await self._switch(head, history)
        if self._call.store.history != history:  # a repeated request got the stored result
            await self._abort()
            tokens = {}  # the first request may have added any of them
        return result, head, restored_tokens.report(tokens, self._call.store)

    async def _stage_body(self) -> backup.Header:
        try:
            async for data in self._file:
                self._request_digest.update(data)
                for part in self._splitter.push(data):
                    await self._stage(part)
            await self._stage(self._splitter.finish())
            return self._splitter.header
        except BaseException as error:
            await self._abort()
            if isinstance(error, CorruptData):
                raise InvalidInput(error.detail) from error
            if isinstance(error, OutcomeUnknown):
                raise NotApplied(f"the restore was aborted and nothing was restored: {error.detail}") from error
            raise

    async def _stage(self, part: bytes) -> None:
        if self._staging:
            await self._write(Stage(self._id, self._parts, part, self._splitter.header.level, self._force))
        self._parts += 1

    async def _switch(self, head: backup.Header, history: str) -> Written:
        serial = backup.restored_serial(head.serial, time.time_ns() // 1_000_000)
        command = Switch(self._id, self._parts, history, head.revision, serial, self._force)
        idempotency = None if self._key is None else Idempotency(self._key, self._request_digest.digest())
        try:
            return await self._write(command, idempotency)
        except OutcomeUnknown:
            raise
        except RegistryError:
            await self._abort()
            raise

    async def _write(self, command: Command, idempotency: Idempotency | None = None) -> Written:
        result = await self._call.registry.write(
            command,
            idempotency=idempotency,
            actor=self._call.actor,
            timeout_s=limits.WRITE_TIMEOUT_S,
        )
        assert isinstance(result, Written)
        return result

    async def _abort(self) -> None:
        """Discard the staged parts. If that fails, they expire or are replaced by the next restore."""
        if not (self._staging and self._parts):
            return
        with contextlib.suppress(RegistryError, TimeoutError):
            async with asyncio.timeout(ABORT_TIMEOUT_S):
                await self._write(Unstage(self._id))
