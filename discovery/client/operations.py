"""The client library's requests, as operations with retries and typed errors. Free of I/O."""

import base64
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol, Self

from discovery.base import limits
from discovery.base.naming import sites
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.retry.server_list import ServerList, staleness_s
from discovery.base.traffic import selection
from discovery.client import errors
from discovery.client.instance import Instance
from discovery.client.problem import format_reason
from discovery.client.protocol import (
    OUTCOME_UNKNOWN,
    Clock,
    Operation,
    Request,
    Response,
    Sleep,
    Unreachable,
    new_idempotency_key,
    path,
    with_query,
)
from discovery.client.service_state import (
    ASK_FOR_VIEWPOINT,
    Excluded,
    ServiceSettings,
    ServiceState,
    Sites,
    parse_default_min_healthy,
    parse_position,
    parse_viewpoint,
)

SERVER_TIMEOUT_S: Final = 3.0  # with several servers, the next one is tried after this time
RETRY_S_MAX: Final = 0.5  # a caller is waiting, and an election takes less than a second


@dataclass(frozen=True)
class KeyValue:
    """A key with its value. ``revision`` is that of its last change, and is the value for ``if_revision``."""

    key: str
    value: bytes
    revision: int
    create_revision: int
    version: int

    @classmethod
    def from_json(cls, item: Mapping[str, Any]) -> Self:
        """Convert a key from a list or a watch."""
        value = base64.b64decode(item["value_base64"])
        return cls(item["key"], value, item["revision"], item["create_revision"], item["version"])

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


class _List[T](NamedTuple):
    """The items of all pages, and the response and JSON body of the last one."""

    items: list[T]
    response: Response
    page: Mapping[str, Any]


class Fence(Protocol):
    """A lock that guards a write."""

    @property
    def key(self) -> str:
        """The key that exists while the lock is held."""

    @property
    def token(self) -> int:
        """The revision at which that key was created."""


@dataclass(frozen=True)
class Operations:
    """A factory of operations.

    Attributes:
        timeout_s: a request is retried for this long.
        server_timeout_s: the time that each of several servers has to respond.
        token_note: added to errors that the token may have caused.
    """

    clock: Clock
    timeout_s: float
    server_timeout_s: float = SERVER_TIMEOUT_S
    token_note: str = ""
    servers: ServerList = field(default_factory=lambda: ServerList((), clock=lambda: 0.0))

    @property
    def attempt_s(self) -> float:
        """The time that a server has to respond. An only server has all of it."""
        return self.timeout_s if len(self.servers.regular) == 1 else min(self.server_timeout_s, self.timeout_s)

    def call(
        self,
        method: str,
        target: str,
        body: bytes | None = None,
        allow: tuple[int, ...] = (),
        *,
        keyed: bool = True,
        extra_headers: Mapping[str, str] | None = None,
    ) -> Operation[Response]:
        """Send a request until a server handles it. If ``keyed``, all attempts at a write share an idempotency key.

        Raises:
            RequestRejected: the status is an error that is not in ``allow``.
            Unavailable: the timeout has passed. It is an OutcomeUnknown if any attempt at a write may have succeeded.
            UnexpectedResponse: other programs respond in place of all servers.
        """
        headers = {"Idempotency-Key": new_idempotency_key()} if keyed and method != "GET" else {}
        headers.update(extra_headers or {})
        request = Request(method, target, body, headers, self.attempt_s)
        deadline = self.clock() + self.timeout_s
        failures = 0
        may_be_applied = False
        while True:
            try:
                response: Response = yield request
            except Unreachable as error:
                if error.is_foreign and not may_be_applied:
                    raise errors.UnexpectedResponse(str(error)) from error
                may_be_applied |= error.may_be_applied
                reason = error.reason if may_be_applied else str(error)
            else:
                if response.ok or response.status in allow:
                    return response
                if not errors.is_temporary(response):
                    raise errors.rejection(response, self.token_note)
                may_be_applied |= response.may_be_applied
                reason = format_reason(response)

            failures += 1
            delay_s = retry_delay_s(failures, RETRY_S_MAX)
            if self.clock() + delay_s >= deadline:
                if may_be_applied:
                    raise errors.OutcomeUnknown(f"{OUTCOME_UNKNOWN}, so read the state before you repeat it: {reason}")
                raise errors.Unavailable(reason)
            yield Sleep(delay_s)

    def _pages[T](
        self,
        target: str,
        query: Mapping[str, object],
        name: str,
        convert: Callable[[Any], T],
        headers: Mapping[str, str] | None = None,
    ) -> Operation[_List[T]]:
        items: list[T] = []
        after = None
        while True:
            response = yield from self.call("GET", with_query(target, {**query, "after": after}), extra_headers=headers)
            with errors.parsing(response):
                page = response.json()
                items += map(convert, page[name])
                after = page.get("next")
            if after is None:
                return _List(items, response, page)

    def service(self, namespace: str, service: str, strong: bool = False) -> Operation[ServiceState]:
        """List all instances of a service. The response includes its settings if it has a policy or suspects."""
        target = path("namespaces", namespace, "services", service, "instances")
        instances, response, page = yield from self._pages(
            target, _consistency(strong), "instances", Instance.from_json, ASK_FOR_VIEWPOINT
        )
        with errors.parsing(response):
            settings = ServiceSettings.from_json(page.get("settings", {}))
        settings = settings.with_default(parse_default_min_healthy(response.headers))
        position = parse_position(response.headers)
        state = ServiceState(service, instances, settings, position, viewpoint=parse_viewpoint(response.headers))
        self.servers.keeps_position |= state.depends_on_position
        if staleness_s(response.headers) > limits.STALE_AFTER_S:
            return state.as_stale(position.agent)
        return state

    def service_with_failover(
        self,
        namespace: str,
        service: str,
        tags: frozenset[str],
        meta: Mapping[str, str] | None,
        strong: bool = False,
        exclude: Excluded = frozenset(),
    ) -> Operation[ServiceState]:
        """List the instances of a service. If none passes the filter, add those of the site that it fails over to."""
        state = yield from self.service(namespace, service, strong)
        if not state.settings.failover or state.select(tags, meta, exclude).groups:
            return state

        target = with_query(path("namespaces", namespace, "services", service, "sites"), _consistency(strong))
        response = yield from self.call("GET", target)
        with errors.parsing(response):
            entries = response.json()["sites"]
            mirrored = {entry["site"] for entry in entries}
            stale = {entry["site"] for entry in entries if entry["stale"]}

        for site in selection.failover_order(state.settings.failover, mirrored, stale):
            target = path("namespaces", sites.mirror_namespace(namespace, site), "services", service, "instances")
            listing = yield from self._pages(target, _consistency(strong), "instances", Instance.from_json)
            state = state.with_sites(Sites({site: listing.items}, stale))
            if state.select(tags, meta, exclude).groups:
                break
        return state

    def get(self, key: str, strong: bool) -> Operation[KeyValue | None]:
        """Get a key, or ``None`` if it does not exist."""
        response = yield from self.call("GET", with_query(path("kv", key), _consistency(strong)), allow=(404,))
        if not response.ok:
            return None
        with errors.parsing(response):
            return KeyValue(
                key,
                response.body,
                revision=int(response.headers["x-key-revision"]),
                create_revision=int(response.headers["x-key-create-revision"]),
                version=int(response.headers["x-key-version"]),
            )

    def items(self, prefix: str, strong: bool) -> Operation[list[KeyValue]]:
        """List the keys with a prefix."""
        query = {"prefix": "true", **_consistency(strong)}
        listing = yield from self._pages(path("kv", prefix), query, "items", KeyValue.from_json)
        return listing.items

    def put(self, key: str, value: bytes | str, if_revision: int | None, lock: Fence | None = None) -> Operation[int]:
        """Set a key and return its new revision."""
        if not isinstance(value, bytes | str):
            raise errors.InvalidArgument(f"the value must be bytes or str, not {type(value).__name__}")
        data = value.encode() if isinstance(value, str) else value
        if lock is not None:
            return (yield from self._fenced_put(key, data, if_revision, lock))
        response = yield from self.call("PUT", with_query(path("kv", key), {"if_revision": if_revision}), data)
        with errors.parsing(response):
            return int(response.json()["revision"])

    def _fenced_put(self, key: str, data: bytes, if_revision: int | None, lock: Fence) -> Operation[int]:
        compare = [{"key": lock.key, "target": "create_revision", "op": "==", "value": lock.token}]
        if if_revision is not None:
            compare.append({"key": key, "target": "revision", "op": "==", "value": if_revision})
        put = {"key": key, "value_base64": base64.b64encode(data).decode()}
        body = {"compare": compare, "then": [{"put": put}], "else": [{"get": {"key": lock.key}}]}
        response = yield from self.call("POST", path("txn"), json.dumps(body).encode())
        with errors.parsing(response):
            result = response.json()
            if result["succeeded"]:
                return int(result["revision"])
            held = any(item["create_revision"] == lock.token for item in result["results"][0]["get"]["items"])
        if held:
            raise errors.RevisionMismatch(f"key {key!r} does not have revision {if_revision}; read it again", 412)
        raise errors.LockLost(f"key {key!r} was not written, because the lock is not held")

    def delete(self, key: str, if_revision: int | None) -> Operation[bool]:
        """Delete a key and return whether it existed."""
        response = yield from self.call("DELETE", with_query(path("kv", key), {"if_revision": if_revision}))
        with errors.parsing(response):
            return bool(response.json()["deleted"])


def _consistency(strong: bool) -> dict[str, object]:
    return {"consistency": "strong"} if strong else {}
