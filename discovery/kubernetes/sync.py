"""Reconcile the registry with a Kubernetes cluster, one Service at a time.

All instances are attached to a few leases that this process renews, so they expire if it dies. The lease IDs are stored
in keys attached to those leases, and every sync process renews all leases that it finds there. A restarted or second
process therefore continues with the same leases without a gap, and two processes write identical data. Service settings
cannot have a lease, so marker keys record which of them the sync owns.

Nothing is removed while the API server is unreachable, because that implies nothing about the pods.
"""

from __future__ import annotations

import base64
import json
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

from discovery import limits
from discovery.client.protocol import API, HEARTBEATS_PER_TTL, Response, retry_delay_s
from discovery.client.runner import Sender
from discovery.core import feature_levels
from discovery.kubernetes.cache import Key, ObjectCache
from discovery.kubernetes.convert import (
    CLUSTER_META_KEY,
    AnswerMode,
    Body,
    DesiredState,
    desired_state,
    registered_body,
)

LEASES: Final = 16  # Services are sharded over leases, because one holds at most limits.LEASE_ATTACHMENTS_MAX instances
REQUEST_S_MAX: Final = 5.0  # timeout per server, after which the next one is tried
RETRY_S_MAX: Final = 5.0
RESYNC_INTERVAL_S: Final = 300.0  # time between full comparisons with the registry
# The request itself is valid, and may succeed with a new token or after a pause.
_RETRYABLE_STATUSES: Final = frozenset({401, 429})


class TemporaryError(Exception):
    """The registry cannot handle the request now (5xx, 401 or 429). A retry may succeed."""


class PermanentError(Exception):
    """The registry rejected the request (4xx). A retry would be rejected too."""


class Sync:
    """The reconciler that makes the registry match ``cache``. Not thread-safe.

    Args:
        cluster: the name of the Kubernetes cluster, an RFC 1123 label. It is part of every instance ID.
        ttl_s: the TTL of the leases.
        report: logs a message.
        unreachable: the exception that ``client`` raises when no server responds.
    """

    def __init__(
        self,
        client: Sender,
        cache: ObjectCache,
        cluster: str,
        answer_mode: AnswerMode,
        ttl_s: float,
        report: Callable[[str], None],
        *,
        unreachable: type[Exception],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._cache = cache
        self._cluster = cluster
        self._answer_mode: AnswerMode = answer_mode
        self._ttl_s = ttl_s
        self._report = report
        self._unreachable = unreachable
        self._clock = clock
        self._prefix = f"sync/kubernetes/{cluster}/"
        self._leases: dict[int, str] = {}
        self._registered: dict[Key, dict[str, Body]] = {}
        self._settings: dict[Key, Body] = {}
        self._rejected: dict[Key, DesiredState] = {}
        self._long_port_names = False  # whether the registry accepts them
        self._failures = 0
        self._last_messages: dict[Key | None, str] = {}
        self._renew_at = self._resync_at = clock()

    def run(self, stopped: Callable[[], bool]) -> None:
        """Reconcile until ``stopped()`` returns true."""
        while not stopped():
            try:
                self.step()
                self._failures = 0
                self._last_messages.pop(None, None)
            except (TemporaryError, PermanentError, self._unreachable) as error:
                self._report_once(None, f"{error}; retrying")
                self._failures += 1
                time.sleep(retry_delay_s(self._failures, RETRY_S_MAX))

    def step(self, wait_s: float = 1.0) -> bool:
        """Renew the leases if due, then reconcile one Service. Return whether one was queued.

        Raises:
            TemporaryError: if the registry is unavailable. It is safe to retry.
            PermanentError: if the registry rejects a lease renewal or a list request.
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
        """Renew the leases if due. Long operations call this too, since a thousand requests can outlast a lease."""
        now = self._clock()
        if now >= self._renew_at:
            self._renew_at = now + self._renew() / HEARTBEATS_PER_TTL

    def _renew(self) -> float:
        """Renew all leases, including those of other processes.

        Return the shortest TTL. A lease keeps the TTL that it was granted with, which may differ from ``ttl_s``.
        """
        prefix = f"{self._prefix}lease/"
        for item in self._pages(f"kv/{prefix}", "items", prefix="true"):
            lease = base64.b64decode(item["value_base64"]).decode("ascii")
            self._leases.setdefault(int(item["key"].removeprefix(prefix)), lease)
        shortest_s = self._ttl_s
        for shard, lease in list(self._leases.items()):
            response = self._request("PUT", f"leases/{lease}", allow=(404,))
            if response.ok:
                shortest_s = min(shortest_s, response.json()["ttl"])
            else:
                self._on_lease_lost(shard)
        return shortest_s

    def _on_lease_lost(self, shard: int) -> None:
        """Queue the Services of an expired lease again, including rejected ones, which may have been partly written."""
        self._report(f"lease {self._leases.pop(shard)} has expired; registering again")
        for key in [key for key in self._registered.keys() | self._rejected.keys() if _shard(key) == shard]:
            self._registered.pop(key, None)
            self._rejected.pop(key, None)
            self._cache.mark_dirty([key])

    def _lease(self, key: Key) -> str:
        """Return the lease for a Service: the one stored in the registry for its shard, or else a new one."""
        shard = _shard(key)
        while shard not in self._leases:
            path = f"kv/{self._prefix}lease/{shard}"
            response = self._request("GET", path, allow=(404,))
            if response.ok:
                self._adopt(shard, response.body.decode("ascii"))
                continue
            lease = self._request("POST", "leases", {"ttl": self._ttl_s}).json()["id"]
            query = urlencode({"lease": lease, "if_revision": 0})
            if self._request("PUT", f"{path}?{query}", lease.encode(), allow=(412,)).ok:
                self._leases[shard] = lease
            else:  # another process stored its lease first
                self._request("DELETE", f"leases/{lease}")
        return self._leases[shard]

    def _adopt(self, shard: int, lease: str) -> None:
        if self._request("PUT", f"leases/{lease}", allow=(404,)).ok:
            self._leases[shard] = lease

    # Full resync

    def resync(self) -> None:
        """Read everything that the registry holds for this cluster, and queue all Services for reconciliation."""
        cluster = self._request("GET", "cluster", allow=(403,))
        self._long_port_names = cluster.ok and cluster.json().get("level", 0) >= feature_levels.NAMES
        self._registered.clear()
        for view in self._pages("instances", "instances"):
            if view["meta"].get(CLUSTER_META_KEY) == self._cluster:
                self._registered.setdefault(_key(view), {})[view["id"]] = registered_body(view)
        self._settings = dict(self._owned_settings())
        self._rejected.clear()
        self._cache.mark_dirty([*self._registered, *self._settings])
        self._cache.mark_all_dirty()

    def _pages(self, path: str, name: str, **query: str) -> Iterator[Any]:
        """Yield the items of a paginated list from the field ``name`` of each page."""
        after = ""
        while True:
            encoded = urlencode({**query, "limit": limits.LIST_LIMIT_MAX} | ({"after": after} if after else {}))
            page = self._request("GET", f"{path}?{encoded}").json()
            yield from page[name]
            after = page.get("next", "")
            if not after:
                return

    def _owned_settings(self) -> Iterator[tuple[Key, Body]]:
        prefix = f"{self._prefix}service/"
        for item in self._pages(f"kv/{prefix}", "items", prefix="true"):
            self._renew_if_due()
            namespace, _, service = item["key"].removeprefix(prefix).partition("/")
            response = self._request("GET", _service_path((namespace, service)), allow=(404,))
            yield (namespace, service), response.json() if response.ok else {}

    # One Service

    def _reconcile(self, key: Key) -> None:
        service, slices = self._cache.get(key)
        desired = DesiredState()
        if service is not None:
            desired = desired_state(self._cluster, self._answer_mode, service, slices, self._long_port_names)
        if self._rejected.get(key) == desired:
            return
        try:
            self._write(key, desired)
        except PermanentError as error:
            self._rejected[key] = desired
            self._report_once(key, f"{key[0]}/{key[1]}: {error}")
        else:
            self._rejected.pop(key, None)
            self._report_once(key, "; ".join(f"{key[0]}/{key[1]}: {warning}" for warning in desired.warnings))

    def _write(self, key: Key, desired: DesiredState) -> None:
        """Write the differences. Removals come first, because an external service cannot have instances."""
        registered = self._registered.get(key, {})
        for id in sorted(registered.keys() - desired.instances.keys()):
            self._remove(key, id)
        self._write_settings(key, desired.settings)
        for id, body in sorted(desired.instances.items()):
            if registered.get(id) != body:
                self._put(key, id, body)

    def _remove(self, key: Key, id: str) -> None:
        """Deregister an instance, unless another lease now holds its ID (409)."""
        self._renew_if_due()
        lease = self._leases.get(_shard(key))
        query = f"?lease={lease}" if lease else ""
        self._request("DELETE", f"{_service_path(key)}/instances/{quote(id, safe='')}{query}", allow=(409,))
        registered = self._registered.get(key, {})
        registered.pop(id, None)
        if not registered:
            self._registered.pop(key, None)

    def _put(self, key: Key, id: str, body: Body) -> None:
        self._renew_if_due()
        lease = self._lease(key)
        payload = {name: value for name, value in body.items() if value is not None} | {"lease": lease}
        path = f"{_service_path(key)}/instances/{quote(id, safe='')}"
        if self._request("PUT", f"{path}?lease={lease}", payload, allow=(404,)).status == 404:
            self._on_lease_lost(_shard(key))
            raise TemporaryError(f"lease {lease} expired while writing {key[0]}/{key[1]}")
        self._registered.setdefault(key, {})[id] = body

    def _write_settings(self, key: Key, settings: Body | None) -> None:
        """Write or remove the service settings. Settings that the sync did not create are left alone."""
        owned = key in self._settings
        marker = f"kv/{self._prefix}service/{key[0]}/{key[1]}"
        if settings is None:
            if owned:
                if self._request("DELETE", _service_path(key), allow=(404, 409)).status == 409:
                    self._request("PUT", _service_path(key), {"type": "headless"})
                self._request("DELETE", marker)
                del self._settings[key]
            return
        if owned and all(_same(self._settings[key].get(name), value) for name, value in settings.items()):
            return
        if not owned and self._has_foreign_settings(key):
            raise PermanentError("has settings that the sync did not create; remove them or exclude the Service")
        self._request("PUT", marker, b"")  # the marker comes first: settings without one would never be removed
        self._settings.setdefault(key, {})
        self._request("PUT", _service_path(key), settings)
        self._settings[key] = settings

    def _has_foreign_settings(self, key: Key) -> bool:
        response = self._request("GET", _service_path(key), allow=(404,))
        if not response.ok:
            return False
        settings = response.json()
        return settings["type"] != "headless" or bool(settings.get("publish_not_ready"))

    # Requests

    def _request(self, method: str, path: str, body: object = None, *, allow: tuple[int, ...] = ()) -> Response:
        """Send a request. Raises TemporaryError or PermanentError unless it succeeds or its status is in ``allow``."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        response = self._client.send(method, API + path, data, timeout_s=REQUEST_S_MAX)
        if response.ok or response.status in allow:
            return response
        text = f"{method} {path.partition('?')[0]}: {response.status} {_detail(response)}"
        if response.status >= 500 or response.status in _RETRYABLE_STATUSES:
            raise TemporaryError(text)
        raise PermanentError(text)

    def _report_once(self, key: Key | None, text: str) -> None:
        """Report a message unless it is the same as the last one for this Service."""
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


def _same(actual: Any, desired: Any) -> bool:
    """Return whether a value from the API equals the desired one. A missing field equals ``null``."""
    if isinstance(actual, list) and isinstance(desired, list):
        return len(actual) == len(desired) and all(map(_same, actual, desired))
    if isinstance(actual, dict) and isinstance(desired, dict):
        return all(actual.get(name) == desired.get(name) for name in actual.keys() | desired.keys())
    return bool(actual == desired)


def _detail(response: Response) -> str:
    """Return the detail and the field errors of a problem document (RFC 9457)."""
    try:
        problem = response.json()
        fields = "; ".join(f"{error['field']} {error['rule']}" for error in problem.get("errors", ()))
        return f"{problem.get('detail', '')} {fields}".strip()
    except (ValueError, AttributeError, TypeError, KeyError):
        return response.body[:200].decode(errors="replace")
