"""Carrying a Kubernetes cluster over into the registry, Service by Service.

Everything hangs on a few leases that this process renews: if it dies, what it registered goes with them, and nothing
stale stays behind. Their ids stand in the registry (under the leases themselves), and whatever stands there is renewed:
so the next process, or a second one beside it, goes on with the same leases without a gap; two that run side by side
write the same, which changes nothing. Settings of services have no lease; which of them are ours stands in keys beside.

While the API server is away nothing is removed: that it cannot be asked says nothing about the pods.
"""

from __future__ import annotations

import base64
import json
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Protocol
from urllib.parse import quote, urlencode

from discovery import limits
from discovery.kubernetes.cache import Key, ObjectCache
from discovery.kubernetes.convert import (
    CLUSTER_META_KEY,
    AnswerMode,
    Body,
    DesiredState,
    desired_state,
    registered_body,
)

LEASES: Final = 16  # a lease holds limits.LEASE_ATTACHMENTS_MAX instances
RENEWALS_PER_TTL: Final = 3
REQUEST_S_MAX: Final = 5.0  # for one server's answer; then the next is tried
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 5.0
RESYNC_INTERVAL_S: Final = 300.0  # from one comparison with all that the registry holds to the next
_API: Final = "/api/v1/"
_RETRYABLE_STATUSES: Final = frozenset(
    {401, 429}
)  # nothing is wrong with what was asked: another token, or a pause, mends it


class Response(Protocol):
    """An HTTP answer."""

    @property
    def status(self) -> int:
        """Its status."""

    @property
    def ok(self) -> bool:
        """Whether it is a success."""

    @property
    def body(self) -> bytes:
        """Its body."""

    def json(self) -> Any:
        """Its body as JSON."""


class RegistryClient(Protocol):
    """What is needed of the command line's client: servers in turn."""

    def send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout_s: float | None = None,
    ) -> Response:
        """One request on the first server that can serve it."""


class TemporaryError(Exception):
    """The registry cannot now (5xx), or not for us: later."""


class PermanentError(Exception):
    """The registry will not (4xx): the same again would be refused again."""


class Sync:
    """Brings the registry in step with ``store``. One thread.

    Args:
        cluster: name of the Kubernetes cluster, an RFC 1123 label: part of every instance id.
        ttl_s: of the leases, seconds.
        say: takes what happens as a sentence for people.
        unreachable: the exception of ``client`` when no server answers.
    """

    def __init__(
        self,
        client: RegistryClient,
        store: ObjectCache,
        cluster: str,
        answer: AnswerMode,
        ttl_s: float,
        say: Callable[[str], None],
        *,
        unreachable: type[Exception],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._cache = store
        self._cluster = cluster
        self._answer_mode: AnswerMode = answer
        self._ttl_s = ttl_s
        self._report = say
        self._unreachable = unreachable
        self._clock = clock
        self._prefix = f"sync/kubernetes/{cluster}/"
        self._leases: dict[int, str] = {}
        self._registered: dict[Key, dict[str, Body]] = {}
        self._settings: dict[Key, Body] = {}
        self._rejected: dict[Key, DesiredState] = {}
        self._failures = 0
        self._last_messages: dict[Key | None, str] = {}
        self._renew_at = self._resync_at = clock()

    def run(self, stopped: Callable[[], bool]) -> None:
        """Keep the registry in step until ``stopped()``."""
        while not stopped():
            try:
                self.step()
                self._failures = 0
                self._last_messages.pop(None, None)
            except (TemporaryError, PermanentError, self._unreachable) as problem:
                self._report_once(None, f"{problem}; trying again")
                self._failures = min(self._failures + 1, 10)
                time.sleep(min(RETRY_S_MIN * 2.0 ** (self._failures - 1), RETRY_S_MAX))

    def step(self, wait_s: float = 1.0) -> bool:
        """Renew what is due, then bring one Service in step. Returns whether there was one.

        Raises:
            Unable: the registry cannot now; nothing is lost by trying again.
            Refusal: it will not have leases renewed, or its lists read.
        """
        self._renew_if_due()
        if not self._cache.synced(wait_s):
            return False
        now = self._clock()
        if now >= self._resync_at:
            self.resync()
            self._resync_at = now + RESYNC_INTERVAL_S
        key = self._cache.pop_dirty(min(wait_s, max(0.0, self._renew_at - now)))
        if key is None:
            return False
        try:
            self._reconcile(key)
        except (TemporaryError, self._unreachable):
            self._cache.mark_dirty([key])
            raise
        return True

    # Leases

    def _renew_if_due(self) -> None:
        """Also within a Service or a comparison: a thousand requests may take longer than a lease lasts."""
        now = self._clock()
        if now >= self._renew_at:
            self._renew_at = now + self._renew() / RENEWALS_PER_TTL

    def _renew(self) -> float:
        """Renew all leases, also those that another process made. Returns the shortest TTL: each keeps its first."""
        prefix = f"{self._prefix}lease/"
        for item in self._pages(f"kv/{prefix}", "items", prefix="true"):
            lease = base64.b64decode(item["value_base64"]).decode("ascii")
            self._leases.setdefault(int(item["key"].removeprefix(prefix)), lease)
        shortest_s = self._ttl_s
        for shard, lease in list(self._leases.items()):
            answer = self._request("PUT", f"leases/{lease}", allow=(404,))
            if answer.ok:
                shortest_s = min(shortest_s, answer.json()["ttl"])
            else:
                self._on_lease_lost(shard)
        return shortest_s

    def _on_lease_lost(self, shard: int) -> None:
        """With a lease all that hung on it has gone, also what was written of a Service before the rest was refused."""
        self._report(f"lease {self._leases.pop(shard)} has expired; registering again")
        for key in [key for key in self._registered.keys() | self._rejected.keys() if _shard(key) == shard]:
            self._registered.pop(key, None)
            self._rejected.pop(key, None)
            self._cache.mark_dirty([key])

    def _lease(self, key: Key) -> str:
        """The lease for a Service: the one that stands in the registry, else a new one."""
        shard = _shard(key)
        while shard not in self._leases:
            path = f"kv/{self._prefix}lease/{shard}"
            there = self._request("GET", path, allow=(404,))
            if there.ok:
                self._adopt(shard, there.body.decode("ascii"))
                continue
            made = self._request("POST", "leases", {"ttl": self._ttl_s}).json()["id"]
            query = urlencode({"lease": made, "if_revision": 0})
            if self._request("PUT", f"{path}?{query}", made.encode(), allow=(412,)).ok:
                self._leases[shard] = made
            else:  # another process was quicker
                self._request("DELETE", f"leases/{made}")
        return self._leases[shard]

    def _adopt(self, shard: int, lease: str) -> None:
        if self._request("PUT", f"leases/{lease}", allow=(404,)).ok:
            self._leases[shard] = lease

    # What the registry holds

    def resync(self) -> None:
        """Look at all that the registry holds of this cluster, and have looked at again what may differ."""
        self._registered.clear()
        for view in self._pages("instances", "instances"):
            if view["meta"].get(CLUSTER_META_KEY) == self._cluster:
                self._registered.setdefault(_key(view), {})[view["id"]] = registered_body(view)
        self._settings = dict(self._owned_settings())
        self._rejected.clear()
        self._cache.mark_dirty([*self._registered, *self._settings])
        self._cache.mark_all_dirty()

    def _pages(self, path: str, name: str, **query: str) -> Iterator[Any]:
        """What a list holds under ``name``, page after page."""
        after = ""
        while True:
            given = urlencode({**query, "limit": limits.LIST_LIMIT_MAX} | ({"after": after} if after else {}))
            page = self._request("GET", f"{path}?{given}").json()
            yield from page[name]
            after = page.get("next", "")
            if not after:
                return

    def _owned_settings(self) -> Iterator[tuple[Key, Body]]:
        prefix = f"{self._prefix}service/"
        for item in self._pages(f"kv/{prefix}", "items", prefix="true"):
            self._renew_if_due()
            namespace, _, service = item["key"].removeprefix(prefix).partition("/")
            told = self._request("GET", _service_path((namespace, service)), allow=(404,))
            yield (namespace, service), told.json() if told.ok else {}

    # One Service

    def _reconcile(self, key: Key) -> None:
        service, slices = self._cache.get(key)
        want = DesiredState() if service is None else desired_state(self._cluster, self._answer_mode, service, slices)
        if self._rejected.get(key) == want:
            return
        try:
            self._write(key, want)
        except PermanentError as refusal:
            self._rejected[key] = want
            self._report_once(key, f"{key[0]}/{key[1]}: {refusal}")
        else:
            self._rejected.pop(key, None)
            self._report_once(key, "; ".join(f"{key[0]}/{key[1]}: {oddity}" for oddity in want.warnings))

    def _write(self, key: Key, want: DesiredState) -> None:
        """First what has to go: an external name and instances exclude each other."""
        there = self._registered.get(key, {})
        for id in sorted(there.keys() - want.instances.keys()):
            self._remove(key, id)
        self._write_settings(key, want.settings)
        for id, body in sorted(want.instances.items()):
            if there.get(id) != body:
                self._put(key, id, body)

    def _remove(self, key: Key, id: str) -> None:
        """Another holder's registration of that id is not ours to remove (409)."""
        self._renew_if_due()
        lease = self._leases.get(_shard(key))
        query = f"?lease={lease}" if lease else ""
        self._request("DELETE", f"{_service_path(key)}/instances/{quote(id, safe='')}{query}", allow=(409,))
        held = self._registered.get(key, {})
        held.pop(id, None)
        if not held:
            self._registered.pop(key, None)

    def _put(self, key: Key, id: str, body: Body) -> None:
        self._renew_if_due()
        lease = self._lease(key)
        sent = {name: value for name, value in body.items() if value is not None} | {"lease": lease}
        path = f"{_service_path(key)}/instances/{quote(id, safe='')}"
        if self._request("PUT", f"{path}?lease={lease}", sent, allow=(404,)).status == 404:
            self._on_lease_lost(_shard(key))
            raise TemporaryError(f"lease {lease} ended while {key[0]}/{key[1]} was written")
        self._registered.setdefault(key, {})[id] = body

    def _write_settings(self, key: Key, settings: Body | None) -> None:
        """The service's settings. Those that somebody else made are left alone."""
        ours = key in self._settings
        mark = f"kv/{self._prefix}service/{key[0]}/{key[1]}"
        if settings is None:
            if ours:
                if self._request("DELETE", _service_path(key), allow=(404, 409)).status == 409:
                    self._request("PUT", _service_path(key), {"type": "headless"})
                self._request("DELETE", mark)
                del self._settings[key]
            return
        if ours and all(_same(self._settings[key].get(name), value) for name, value in settings.items()):
            return
        if not ours and self._has_foreign_settings(key):
            raise PermanentError("has settings that were not made here; remove them, or leave the Service out")
        self._request("PUT", mark, b"")  # first the mark: what is set and not marked would stay for ever
        self._settings.setdefault(key, {})
        self._request("PUT", _service_path(key), settings)
        self._settings[key] = settings

    def _has_foreign_settings(self, key: Key) -> bool:
        there = self._request("GET", _service_path(key), allow=(404,))
        if not there.ok:
            return False
        told = there.json()
        return told["type"] != "headless" or bool(told.get("publish_not_ready"))

    # Requests

    def _request(self, method: str, path: str, body: object = None, *, allow: tuple[int, ...] = ()) -> Response:
        """One request. Raises :class:`TemporaryError` or :class:`PermanentError` unless it succeeds or its status is allowed."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        answer = self._client.send(method, _API + path, data, timeout_s=REQUEST_S_MAX)
        if answer.ok or answer.status in allow:
            return answer
        text = f"{method} {path.partition('?')[0]}: {answer.status} {_detail(answer)}"
        raise (
            TemporaryError(text)
            if answer.status >= 500 or answer.status in _RETRYABLE_STATUSES
            else PermanentError(text)
        )

    def _report_once(self, key: Key | None, text: str) -> None:
        """Say it, but not the same again and again."""
        if text and self._last_messages.get(key) != text:
            self._report(text)
        if text:
            self._last_messages[key] = text
        else:
            self._last_messages.pop(key, None)


def _shard(key: Key) -> int:
    return zlib.crc32("/".join(key).encode()) % LEASES


def _key(view: Mapping[str, Any]) -> Key:
    return view["namespace"], view["service"]


def _service_path(key: Key) -> str:
    return f"namespaces/{quote(key[0], safe='')}/services/{quote(key[1], safe='')}"


def _same(told: Any, wanted: Any) -> bool:
    """Whether the API shows ``wanted``; a port without a name has ``null`` there."""
    if isinstance(told, list) and isinstance(wanted, list):
        return len(told) == len(wanted) and all(map(_same, told, wanted))
    if isinstance(told, dict) and isinstance(wanted, dict):
        return all(told.get(name) == wanted.get(name) for name in told.keys() | wanted.keys())
    return bool(told == wanted)


def _detail(answer: Response) -> str:
    """What a problem document says (RFC 9457), with the fields at fault."""
    try:
        told = answer.json()
        faults = "; ".join(f"{one['field']} {one['rule']}" for one in told.get("errors", ()))
        return f"{told.get('detail', '')} {faults}".strip()
    except (ValueError, AttributeError, TypeError, KeyError):
        return answer.body[:200].decode(errors="replace")
