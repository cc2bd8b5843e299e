"""Read and write one owner's services through the registry's HTTP API.

Writes are conditional on the revisions that were read, so a process that was paused cannot overwrite newer data.
"""

import http.client
import json
import queue
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec

from discovery.base import errors, limits, service_settings
from discovery.base.reserved_keys import sync_keys
from discovery.base.reserved_keys.sync_keys import ManagedSettings
from discovery.client import bulk
from discovery.client.errors import UnexpectedResponse
from discovery.client.http import Client
from discovery.client.protocol import API, LINE_BYTES_MAX, Operation, Request, Response, Unreachable
from discovery.client.runner import drive
from discovery.integrations.syncs.engine.model import (
    ActualState,
    Body,
    Claim,
    InstanceEvent,
    Key,
    Owner,
    StoredSettings,
    registered_body,
)

REQUEST_S_MAX: Final = 5.0  # timeout per server, after which the next one is tried
CONNECTIONS: Final = 16  # concurrent writes share a Raft round trip
# The request itself is valid, and may succeed with a new token or after a pause.
_RETRYABLE_STATUSES: Final = frozenset({401, 429})


class TemporaryError(Exception):
    """The registry is unreachable or cannot handle the request now (5xx, 401 or 429). A retry may succeed."""


class PermanentError(Exception):
    """The registry rejected the request (4xx, or a full quota). An immediate retry would be rejected too."""


class ConcurrentWrite(Exception):
    """Another process changed the data after it was read (412)."""


class LeaseExpired(ConcurrentWrite):
    """The lease of a registration has ended."""


class InstancePut(msgspec.Struct, frozen=True):
    """The registration of an instance under ``lease``, provided that it still has ``revision``.

    Args:
        moves: it has another lease now, or none.
    """

    key: Key
    id: str
    body: Body
    lease: str
    revision: int
    moves: bool = False


class InstanceDelete(msgspec.Struct, frozen=True):
    """The removal of an instance, provided that it still has ``revision``."""

    key: Key
    id: str
    revision: int


WriteResult = int | TemporaryError | PermanentError | ConcurrentWrite
"""The new revision of an instance (0 after its removal), or why it was not written."""


class _Events(msgspec.Struct):
    """The response of ``GET /api/v1/events``."""

    events: list[InstanceEvent]


class _Result(msgspec.Struct, gc=False):
    status: int
    instance: msgspec.Raw = msgspec.Raw()
    problem: msgspec.Raw = msgspec.Raw()


class _Results(msgspec.Struct):
    """The response of ``POST /api/v1/registrations``."""

    results: list[_Result]


class _Written(msgspec.Struct, gc=False):
    revision: int


_decode_results: Final = msgspec.json.Decoder(_Results).decode
_decode_written: Final = msgspec.json.Decoder(_Written).decode
decode_events: Final = msgspec.json.Decoder(_Events).decode


class RequestPool:
    """Threads with a client each. Both are started on first use."""

    def __init__(self, connect: Callable[[], Client]) -> None:
        self._executor = ThreadPoolExecutor(CONNECTIONS, "request")
        self._clients = [connect() for _ in range(CONNECTIONS)]
        self._idle: queue.LifoQueue[Client] = queue.LifoQueue()
        for client in self._clients:
            self._idle.put(client)

    def map(self, send: Callable[[Client, str], Response], paths: Iterable[str]) -> Iterator[Response]:
        """Call ``send`` with a client for each path, wait for all calls, and return the results in order.

        After a TemporaryError, no further call starts, and the result raises that error.
        """
        failures: list[TemporaryError] = []

        def call(path: str) -> Response:
            if failures:
                raise failures[0]
            client = self._idle.get()
            try:
                return send(client, path)
            except TemporaryError as error:
                failures.append(error)
                raise
            finally:
                self._idle.put(client)

        calls = [self._executor.submit(call, path) for path in paths]
        wait(calls)
        return (each.result() for each in calls)

    def disconnect(self) -> None:
        """Close the connections. They are opened again when needed."""
        for client in self._clients:
            client.close()

    def close(self) -> None:
        """Stop the threads and close the connections."""
        self._executor.shutdown()
        self.disconnect()


class RegistryClient:
    """The requests of one owner. Each may raise TemporaryError, PermanentError or ConcurrentWrite.

    Args:
        pool: sends concurrently the requests that have no bulk form. Without it, they are sent one by one.
    """

    def __init__(self, client: Client, owner: Owner, pool: RequestPool | None = None) -> None:
        self._client = client
        self._pool = pool
        self.owner: Final = owner

    def request(self, method: str, path: str, body: object = None, *, allow: tuple[int, ...] = ()) -> Response:
        """Send a request, and return the response if it succeeds or its status is in ``allow``."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        response = _send(self._client, method, API + path, data)
        if response.ok or response.status in allow:
            return response
        raise _error(method, path, response)

    def _send_all(self, method: str, paths: Sequence[str], keep_alive: Callable[[], object]) -> Iterator[Response]:
        """Send requests without a body, concurrently if possible, and yield the responses. Raises TemporaryError."""

        def send(client: Client, path: str) -> Response:
            response = _send(client, method, API + path, None)
            if _is_temporary(response):
                raise _error(method, path, response)
            return response

        if self._pool is None or len(paths) == 1:
            for path in paths:
                keep_alive()
                yield send(self._client, path)
            return
        for start in range(0, len(paths), bulk.ITEMS_MAX):
            keep_alive()
            yield from self._pool.map(send, paths[start : start + bulk.ITEMS_MAX])

    def items(self, path: str, name: str, **query: str) -> Iterator[Any]:
        """Yield the items of a paginated, linearizable list from the field ``name`` of each page."""
        query |= {"consistency": "strong", "limit": str(limits.LIST_LIMIT_MAX)}
        while True:
            page = self.request("GET", f"{path}?{urlencode(query)}").json()
            yield from page[name]
            if not page.get("next"):
                return
            query["after"] = page["next"]

    # Reads

    def key_changes(self, prefix: str, history: str, since: int) -> dict[str, Any] | None:
        """Return each key of a prefix that has changed after ``since``, as in a list, or ``None`` if it was deleted.

        The read is linearizable. The result is ``None`` if the server cannot tell, as after a compaction.
        """
        query = urlencode({"key_prefix": prefix, "since": since, "history": history, "consistency": "strong"})
        response = _send(
            self._client, "GET", f"{API}watch?{query}", None, headers={"Connection": "close"}, read_body=_read_replay
        )
        if not (response.ok and response.body):
            return None
        lines = (line for line in map(msgspec.json.decode, response.body.splitlines()) if "key" in line)
        return {line["key"]: line if line["kind"] == "put" else None for line in lines}

    def services(self, wanted: Callable[[str], bool]) -> Iterator[Key]:
        """Yield the services of those namespaces that the owner can write and that are ``wanted``."""
        for namespace in self.items("namespaces", "namespaces"):
            if self.owner.may_write(namespace) and wanted(namespace):
                services = self.items(f"namespaces/{quote(namespace, safe='')}/services", "services")
                yield from ((namespace, service["name"]) for service in services if service["instances"])

    def instances(self, key: Key) -> Iterator[Any]:
        """Yield all instances of a service."""
        return self.items(f"{_service_path(key)}/instances", "instances")

    def events(self, key: Key) -> list[InstanceEvent]:
        """Return the events of a service that the registry still has, oldest first."""
        query = urlencode({"namespace": key[0], "service": key[1], "consistency": "strong"})
        return decode_events(self.request("GET", f"events?{query}").body).events

    def get_instances(self, key: Key, ids: Sequence[str], keep_alive: Callable[[], object]) -> Iterator[Any]:
        """Yield each of these instances, or ``None`` if it does not exist."""
        paths = [f"{_instance_path(key, id)}?consistency=strong" for id in ids]
        for path, response in zip(paths, self._send_all("GET", paths, keep_alive), strict=True):
            if not response.ok and response.status != 404:
                raise _error("GET", path, response)
            yield response.json() if response.ok else None

    def read_instances(self, key: Key) -> ActualState:
        """Return a service's instances, without its settings and claims."""
        views = list(self.instances(key))
        own = {view["id"]: registered_body(view) for view in views if self.owner.owns(view)}
        others = tuple(view for view in views if view["id"] not in own)
        return ActualState(own, {view["id"]: view["revision"] for view in views}, others=others)

    def read_settings(self, key: Key) -> StoredSettings:
        """Return a service's settings."""
        response = self.request("GET", _service_path(key), allow=(404,))
        if not response.ok:
            return StoredSettings()
        view = response.json()
        return StoredSettings(msgspec.convert(view, ManagedSettings), _operator_settings(view), view["revision"])

    def read_claims(self, key: Key, owners: Iterable[str]) -> dict[str, Claim]:
        """Return the claims that these owners have on a service."""
        claims = {}
        for owner in owners:
            response = self.request("GET", _claim_path(owner, key), allow=(404,))
            if response.ok:
                revisions = (int(response.headers[name]) for name in ("x-key-create-revision", "x-key-revision"))
                claims[owner] = Claim(sync_keys.decode_claim(response.body), *revisions)
        return claims

    # Writes

    def put_instances(self, puts: Sequence[InstancePut], before_request: Callable[[], object]) -> list[WriteResult]:
        """Register instances with few requests, and return the result of each. Raises TemporaryError.

        Args:
            before_request: called before each request. A node without the bulk route needs one per instance.
        """
        items = [_item(put) for put in puts]

        def send(method: str, target: str, body: bytes) -> Operation[Response]:
            response: Response = yield Request(method, target, body)
            return response

        def perform(step: object) -> Response:
            assert isinstance(step, Request)
            before_request()
            return _send(self._client, step.method, step.path, step.body)

        try:
            responses = drive(bulk.register(items, send, _split), perform)
        except UnexpectedResponse as error:
            raise TemporaryError(str(error)) from error
        return [_put_result(put, response) for put, response in zip(puts, responses, strict=True)]

    def delete_instances(
        self, deletes: Sequence[InstanceDelete], keep_alive: Callable[[], object]
    ) -> Iterator[WriteResult]:
        """Deregister instances concurrently, and yield the result of each. Raises TemporaryError."""
        paths = [f"{_instance_path(delete.key, delete.id)}?if_revision={delete.revision}" for delete in deletes]
        for path, response in zip(paths, self._send_all("DELETE", paths, keep_alive), strict=True):
            yield 0 if response.ok else _error("DELETE", path, response)

    def set_claim(self, key: Key, settings: ManagedSettings | None, revision: int) -> int:
        """Store or delete the owner's claim, and return its new revision, which is 0 after a deletion."""
        path = f"{_claim_path(self.owner.name, key)}?if_revision={revision}"
        if settings is None:
            self.request("DELETE", path)
            return 0
        return int(self.request("PUT", path, sync_keys.encode_claim(settings)).json()["revision"])

    def set_settings(self, key: Key, settings: ManagedSettings, stored: StoredSettings) -> None:
        """Replace the managed settings and keep the operator's. If only defaults remain, delete the settings."""
        body = msgspec.to_builtins(settings)
        for name, value in stored.others.items():
            if service_settings.BY_NAME[name].outlasts(value, settings.type):
                body[name] = value
        view = self.request("PUT", f"{_service_path(key)}?if_revision={stored.revision}", body).json()
        if not body:
            # 409: the service has instances. 412: the settings have changed.
            self.request("DELETE", f"{_service_path(key)}?if_revision={view['revision']}", allow=(409, 412))
        elif settings != ManagedSettings() and not self.read_claims(key, [self.owner.name]):
            self.set_claim(key, settings, 0)  # another replica withdrew the claim while this one was paused


def _send(client: Client, method: str, target: str, body: bytes | None, **options: Any) -> Response:
    try:
        return client.send(method, target, body, timeout_s=REQUEST_S_MAX, **options)
    except Unreachable as error:
        raise TemporaryError(" ".join(str(error).split())) from error


def _read_replay(stream: http.client.HTTPResponse) -> bytes:
    """Return the lines of a watch until it has caught up, or nothing if it ends before."""
    lines = []
    with stream:
        while (line := stream.readline(LINE_BYTES_MAX)).endswith(b"\n"):
            lines.append(line)
            if msgspec.json.decode(line)["kind"] == "synced":
                return b"".join(lines)
    return b""


def _is_temporary(response: Response) -> bool:
    return (response.status >= 500 and not _is_quota(response)) or response.status in _RETRYABLE_STATUSES


def _is_quota(response: Response) -> bool:
    """Return whether a write exceeds a quota. Unlike a full queue, that names a resource, and permits other writes."""
    try:
        problem = response.json()
        return bool(problem["type"].endswith(errors.Overloaded.code) and problem["errors"])
    except ValueError, AttributeError, TypeError, KeyError:
        return False


def _operator_settings(view: Body) -> Body:
    """Return the settings that only operators set, without those that have their default."""
    return {
        name: view[name]
        for name, setting in service_settings.BY_NAME.items()
        if name not in ManagedSettings.__struct_fields__ and not setting.is_default(view.get(name))
    }


class _Item(bulk.Item):
    """An item with a faster encoder than the client library may import."""

    def encode(self) -> bytes:
        return msgspec.json.encode(self.to_json())


def _item(put: InstancePut) -> bulk.Item:
    body = {name: value for name, value in put.body.items() if value is not None} | {"lease": put.lease}
    return _Item((*put.key, put.id), body, None if put.moves else put.lease, put.revision)


def _split(body: bytes) -> list[tuple[int, bytes]]:
    return [(result.status, bytes(result.instance or result.problem)) for result in _decode_results(body).results]


def _put_result(put: InstancePut, response: Response) -> WriteResult:
    if response.ok:
        return _decode_written(response.body).revision
    if response.status == 404:
        return LeaseExpired(f"lease {put.lease} has expired")
    return _error("PUT", _instance_path(put.key, put.id), response)


def _error(method: str, path: str, response: Response) -> TemporaryError | PermanentError | ConcurrentWrite:
    text = f"{method} {path.partition('?')[0]}: {response.status} {_detail(response)}"
    if _is_temporary(response):
        return TemporaryError(text)
    return ConcurrentWrite(text) if response.status == 412 else PermanentError(text)


def _service_path(key: Key) -> str:
    return f"namespaces/{quote(key[0], safe='')}/services/{quote(key[1], safe='')}"


def _instance_path(key: Key, id: str) -> str:
    return f"{_service_path(key)}/instances/{quote(id, safe='')}"


def _claim_path(owner: str, key: Key) -> str:
    return f"kv/{quote(sync_keys.claim_key(owner, *key))}"


def _detail(response: Response) -> str:
    """Return the detail and the field errors of a problem document (RFC 9457)."""
    try:
        problem = response.json()
        fields = "; ".join(f"{error['field']} {error['rule']}" for error in problem.get("errors", ()))
        return f"{problem.get('detail', '')} {fields}".strip()
    except ValueError, AttributeError, TypeError, KeyError:
        return response.body[:200].decode(errors="replace")
