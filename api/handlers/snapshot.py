"""Handlers for backup and restore.

Neither holds the complete file in memory. A thread writes a backup chunk by chunk, as fast as the client reads. A
restore is staged through Raft in parts as it arrives, and becomes visible only after its checksum is verified and
the state that it replaces is saved.
"""

import asyncio
import contextlib
import hashlib
import logging
import secrets
import shlex
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import BinaryIO, Final, NamedTuple

from aiohttp import hdrs, web

import discovery
from discovery.api.http.body import stream_body
from discovery.api.http.chunked import aborting_on_error
from discovery.api.http.problem import RequestTimeout
from discovery.api.request.context import BYTES, REVISION, Call
from discovery.api.schema import views
from discovery.api.schema.responses.snapshot import Restored, RestoredBackup
from discovery.base import limits
from discovery.base.command import Command, Idempotency, Stage, Switch, Unstage, Written
from discovery.base.errors import (
    Conflict,
    CorruptData,
    InvalidInput,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    RegistryError,
)
from discovery.cluster.lease.ids import new_lease_id
from discovery.cluster.registry import restored_tokens
from discovery.cluster.store import Snapshot, Store
from discovery.cluster.store.snapshot import backup, wrappers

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
        return call.responses.build(200, None, BYTES, {hdrs.CONTENT_TYPE: BYTES, **headers})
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
    response = call.responses.stream(BYTES, headers)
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
    """Restore a backup, or undo a restore, and start a new revision history.

    409 unless the cluster is empty or ``force`` is set. Another cluster's backup also needs ``from_cluster``.
    """
    if (history := call.option("undo")) is None:
        from_cluster = call.option("from_cluster") or ""
        done = await restore(call, stream_body(call.request), force=call.flag("force"), from_cluster=from_cluster)
    else:
        with await _open_replaced(call, history) as file:
            done = await restore(call, _read(file), force=True, from_cluster=history, is_undo=True)
    head = done.header
    body = Restored(
        revision=done.result.revision,
        history=call.store.history,
        undo=done.replaced,
        backup=RestoredBackup(head.revision, head.history, head.zone, head.counts),
        tokens_to_review=done.added_tokens if history is None else [],  # an undo knows every revocation
    )
    return await call.write_response(done.result, 200, body)


async def _open_replaced(call: Call, history: str) -> BinaryIO:
    """Open the state that a restore has replaced. Without it, the 503 sends the client to another node."""
    await call.registry.barrier()
    if history == call.store.history:
        raise Conflict(f"there is nothing to undo: the cluster still has history {history}")
    if call.store.lineage().has_returned(call.store.history, history):  # a repetition would lose the newer writes
        raise Conflict(f"there is nothing to undo: the cluster has already returned to the state of history {history}")
    try:
        if call.app.replaced_states is None:
            raise OSError("it keeps no backups")
        return await call.app.replaced_states.open_replaced(history)
    except OSError as error:
        raise NotApplied(
            f"{call.registry.node_id} cannot read a replaced state of history {history!r}: {error.strerror or error}. "
            "Check the history with `discovery audit --kind cluster`, or use the node that ran the restore"
        ) from error


async def _read(file: BinaryIO) -> AsyncIterator[bytes]:
    try:
        while data := await asyncio.to_thread(file.read, limits.RESTORE_PART_BYTES):
            yield data
    except OSError as error:
        raise NotApplied(f"cannot read {file.name}: {error.strerror}; use another node") from error


async def _unwrapped(file: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the backup in a file. Raises CorruptData."""
    unwrapper = wrappers.Unwrapper()
    async for data in file:
        if unwrapper.is_plain:
            yield data
            continue
        chunks = unwrapper.push(data)
        while chunk := await asyncio.to_thread(next, chunks, b""):  # bzip2 and xz would hold up the heartbeats
            yield chunk
    for chunk in unwrapper.finish():
        yield chunk


class RestoreOutcome(NamedTuple):
    """The outcome of a restore. ``replaced`` is the history whose state was saved for an undo."""

    result: Written
    header: backup.Header
    replaced: str
    added_tokens: list[str]


async def restore(
    call: Call, file: AsyncIterator[bytes], *, force: bool, from_cluster: str = "", is_undo: bool = False
) -> RestoreOutcome:
    """Save the current state, and replace it with a backup. Raises RegistryError.

    Args:
        file: the backup, which may be compressed or in an archive.
        from_cluster: the history of the backup, if the operator has named it.
    """
    if call.app.restoring:
        raise Overloaded("another restore is in progress on this node")
    call.app.restoring = True
    try:
        async with asyncio.timeout(limits.HTTP_RESTORE_S_MAX):
            return await _Restore(call, _unwrapped(file), force, from_cluster, is_undo).run()
    except TimeoutError:
        raise RequestTimeout(f"a restore must finish within {limits.HTTP_RESTORE_S_MAX:.0f} s") from None
    finally:
        call.app.restoring = False


class OtherCluster(Conflict):
    """A backup is not from this cluster, and the request does not name the one that it is from."""


def _check_origin(store: Store, head: backup.Header, named: str) -> None:
    """Raise OtherCluster unless the backup is the cluster's own or is named, or the cluster is empty."""
    if named and named != head.history:
        raise OtherCluster(f"the backup has history {head.history!r}, not {named!r}; nothing was changed")
    if named or head.history in store.lineage().own_histories(store.history) or store.occupied() is None:
        return
    taken = views.timestamp(head.time_ms)
    raise OtherCluster(
        f"the backup is from another cluster: node {head.node!r} of zone {head.zone!r} wrote it at {taken}, and this "
        "cluster does not descend from its history. Nothing was changed. If it really is to replace all data here, "
        f"add --force --from-cluster {shlex.quote(head.history)}"
    )


class _Restore:
    """One restore request."""

    def __init__(self, call: Call, file: AsyncIterator[bytes], force: bool, from_cluster: str, is_undo: bool) -> None:
        self._call = call
        self._file = file
        self._key = call.idempotency_key()
        self._id = new_lease_id()
        self._force = force
        self._from_cluster = from_cluster
        self._is_undo = is_undo
        self._copies = call.app.replaced_states
        self._splitter = backup.Splitter()
        self._request_digest = hashlib.blake2b(b"PUT\0", digest_size=16)
        self._request_digest.update(call.request.raw_path.encode("utf-8", "surrogateescape") + b"\0")
        self._staging = True
        self._refusal: OtherCluster | None = None
        self._parts = 0

    async def run(self) -> RestoreOutcome:
        """Stage the backup, save the current state, then switch to the backup.

        With an idempotency key, a non-empty cluster is no immediate error: an earlier attempt may have filled it.
        """
        call = self._call
        await call.registry.barrier()
        not_empty = None if self._force else call.store.occupied()
        if not_empty is not None and self._key is None:
            raise Conflict(not_empty.detail)
        self._staging = not_empty is None
        head = await self._prepare()
        tokens, replaced, history = call.store.token_table, call.store.history, secrets.token_hex(8)
        result = await self._switch(head, history)
        if call.store.history != history:  # a repeated request got the stored result
            await self._abort()
            tokens = {}  # the first request may have added any of them
            replaced = call.store.lineage().replaced_by(call.store.history)
        elif self._copies is not None:
            await self._copies.flush()
            logger.info("restored a backup; to undo that, run `discovery snapshot undo %s`", replaced)
        return RestoreOutcome(result, head, replaced, restored_tokens.report(tokens, call.store))

    async def _prepare(self) -> backup.Header:
        try:
            async for data in self._file:
                self._request_digest.update(data)
                for part in self._splitter.push(data):
                    await self._stage(part)
            await self._stage(self._splitter.finish())
            if self._refusal is not None:  # only now, because a client may not read it while it is still sending
                raise self._refusal
            _check_origin(self._call.store, self._splitter.header, self._from_cluster)  # it may no longer be empty
            await self._save_replaced()
            return self._splitter.header
        except BaseException as error:
            await self._abort()
            if isinstance(error, CorruptData):
                raise InvalidInput(error.detail) from error
            if isinstance(error, OutcomeUnknown):
                raise NotApplied(f"the restore was aborted and nothing was restored: {error.detail}") from error
            raise

    async def _stage(self, part: bytes) -> None:
        if not self._parts:
            try:
                _check_origin(self._call.store, self._splitter.header, self._from_cluster)
            except OtherCluster as refusal:
                self._staging, self._refusal = False, refusal
        if self._staging:
            await self._write(Stage(self._id, self._parts, part, self._splitter.header.level, self._force))
        self._parts += 1

    async def _save_replaced(self) -> None:
        if self._copies is None or not self._staging or not self._call.store.history:
            return
        try:
            await self._copies.save_replaced(self._call.store.snapshot())
        except OSError as error:
            raise NotApplied(
                f"nothing was restored, because {self._call.registry.node_id} cannot save the state that the backup "
                f"would replace: {error.strerror or error}. Free space there, set backup.dir, or use another node"
            ) from error

    async def _switch(self, head: backup.Header, history: str) -> Written:
        serial = backup.restored_serial(head.serial, time.time_ns() // 1_000_000)
        command = Switch(
            self._id,
            self._parts,
            history,
            head.revision,
            serial,
            self._force,
            source=head.history,
            is_undo=self._is_undo,
        )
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
        """Discard the saved state and the staged parts. Parts that remain expire, or the next restore replaces them."""
        if not (self._staging and self._parts):
            return
        if self._copies is not None:
            await self._copies.discard_replaced(self._call.store.history)
        with contextlib.suppress(RegistryError, TimeoutError):
            async with asyncio.timeout(ABORT_TIMEOUT_S):
                await self._write(Unstage(self._id))
