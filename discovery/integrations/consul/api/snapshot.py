"""Handlers for ``/v1/snapshot``: native backups, in the container that ``consul snapshot`` expects."""

from collections.abc import Iterator

from aiohttp import web

from discovery.api.consul_wire.request import ConsulRequest
from discovery.api.handlers import snapshot as native
from discovery.api.http.body import stream_body
from discovery.base.errors import Conflict
from discovery.cluster.store import Snapshot
from discovery.cluster.store.snapshot import backup
from discovery.integrations.consul.protocol import snapshot_archive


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
        restored = await native.restore(request.call, stream_body(request.call.request), force=True)
    except native.OtherCluster as error:
        raise Conflict(f"{error.detail} to `discovery snapshot restore FILE`") from error
    await request.call.registry.visible(restored.result)
    return request.respond_empty()
