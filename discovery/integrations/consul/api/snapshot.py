"""Handlers for ``/v1/snapshot``: native backups, in the container that ``consul snapshot`` expects."""

from collections.abc import AsyncIterator, Iterator
from typing import Final

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.handlers import snapshot as native
from discovery.api.http.body import stream_body
from discovery.base.errors import Conflict, CorruptData
from discovery.cluster.store import Snapshot
from discovery.cluster.store.snapshot import backup
from discovery.integrations.consul.protocol import snapshot_archive

_FOREIGN: Final = (
    "cannot restore a snapshot that Consul itself wrote; nothing was changed. Copy its keys with `consul kv export` "
    "and `consul kv import`, and let the services register again"
)


async def save(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``GET /v1/snapshot``. As in Consul, this needs a leader unless the request has ``?stale``."""
    call = request.call
    if not request.flag("stale"):
        await call.registry.barrier()
    status = call.registry.status()

    def encode(snapshot: Snapshot, head: backup.Header) -> Iterator[bytes]:
        return snapshot_archive.pack(lambda: backup.write(snapshot, head), head.revision, status.term, head.time_ms)

    return await native.download(call, request.read_headers(max(1, call.store.revision)), encode)


async def restore(request: ConsulRequest) -> web.StreamResponse:
    """Handle ``PUT /v1/snapshot``. As in Consul, it replaces whatever the cluster holds, but only with its own."""
    try:
        restored = await native.restore(request.call, _state(stream_body(request.call.request)), force=True)
    except native.OtherCluster as error:
        raise Conflict(f"{error.detail} to `tar -xzOf FILE state.bin | discovery snapshot restore -`") from error
    await request.call.registry.visible(restored.result)
    return request.respond_empty()


async def _state(archive: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the backup in an archive. Raises CorruptData."""
    unpacker, start = snapshot_archive.Unpacker(), b""
    async for data in archive:
        for chunk in unpacker.push(data):
            start += chunk[: len(backup.MAGIC) - len(start)]
            if not backup.MAGIC.startswith(start):
                raise CorruptData(_FOREIGN)
            yield chunk
    unpacker.finish()
