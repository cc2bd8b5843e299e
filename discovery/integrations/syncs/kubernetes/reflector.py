"""Mirror one Kubernetes resource: list it, then watch it from the version of the list.

A watch is resumed only if it ran for its full time. After any interruption the resource is listed again: the server's
etcd may have been restored, and a watch from a version that it has not reached yet stays silent ("Unavailable resource
versions" in the Kubernetes API concepts). Cached objects are kept while the API server is unreachable, because that
implies nothing about the pods.
"""

import contextlib
import random
import threading
import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Any, Final, Protocol

import msgspec

from discovery.base.kubernetes.transport import ApiConfig, ApiServerError, InvalidResponse
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.text import printable
from discovery.integrations.syncs.engine.model import Outage
from discovery.integrations.syncs.kubernetes.client import Item, ResourceClient
from discovery.integrations.syncs.kubernetes.objects import (
    CUSTOM_RESOURCES,
    SERVICE_NAME_LABEL,
    TYPES,
    EndpointSlice,
    ReflectorStatus,
    Resource,
    Service,
)

WATCH_S: Final = 60  # the API server then ends the watch
RELIST_S: Final = 300.0
RETRY_S_MAX: Final = 1.0  # after a list request that was refused, which costs the server little
RELIST_DELAY_S_MAX: Final = 10.0  # after a list that was transferred in vain
REPORT_INTERVAL_S: Final = 5.0
READ_S_MAX: Final = 5.0
MISSING_RETRY_S: Final = 10.0  # between attempts to list a resource whose CRD is not installed


class Sink[T](Protocol):
    """The receiver of a reflector's objects. A scope is a namespace, or ``""`` for all."""

    def replace(self, resource: Resource, scope: str, objects: Sequence[T]) -> None:
        """Replace all objects of a resource in a scope."""

    def put(self, obj: T) -> None:
        """Add or update an object."""

    def delete(self, obj: T) -> None:
        """Remove an object."""


class Backoff:
    """The delay before the next list. It is short while the server is away, so that its return is noticed soon."""

    def __init__(self) -> None:
        self._refusals = 0
        self._wasted_lists = 0

    def after_refusal(self) -> float:
        """Return the delay after a list request that the server did not receive or did not serve."""
        self._refusals, self._wasted_lists = self._refusals + 1, 0
        return retry_delay_s(self._refusals, RETRY_S_MAX)

    def after_list(self, watched_s: float) -> float:
        """Return the delay after a list whose watch lasted this long. It grows while watches end at once."""
        self._refusals = 0
        self._wasted_lists = 0 if watched_s >= RETRY_S_MAX else self._wasted_lists + 1
        return retry_delay_s(self._wasted_lists + 1, RELIST_DELAY_S_MAX)


class Reflector(threading.Thread):
    """A thread that mirrors one resource in one namespace into ``sink``.

    Args:
        report: logs one line. Each request error is reported once per outage, and so is the recovery.
        namespace: ``""`` for all.
        selector: a label selector, or ``""`` for all objects.
        convert: converts an object for the sink, by default to a :class:`Service` or an :class:`EndpointSlice`.

    Attributes:
        status: replaced as a whole on each change, so any thread may read it.
    """

    def __init__(
        self,
        config: ApiConfig,
        resource: Resource,
        sink: Sink[Any],
        report: Callable[[str], None],
        *,
        namespace: str = "",
        selector: str = "",
        convert: Callable[[Item], object] | None = None,
    ) -> None:
        super().__init__(name=f"reflector-{resource}", daemon=True)
        self.status = ReflectorStatus(resource, namespace)
        self._resource: Resource = resource
        self._scope = namespace
        self._sink = sink
        self._convert = convert or (lambda item: msgspec.convert(item, TYPES[resource]))
        self._report = report
        self._client = ResourceClient(config, resource, namespace, selector, on_watch=self._record_connected)
        self._backoff = Backoff()
        self._stopped = threading.Event()
        self._outage = Outage()
        self._reported_at = 0.0

    def stop(self) -> None:
        """Stop after the current request or event. The thread is a daemon, so it need not be joined."""
        self._stopped.set()

    def run(self) -> None:
        """List and watch until stopped, retrying after errors."""
        try:
            while not self._stopped.is_set():
                delay_s = self._list_and_watch()
                self._stopped.wait(delay_s * random.uniform(0.75, 1))  # noqa: S311 - jitter
        finally:
            self._update(connected=False)  # also after an internal error, so that health checks show it

    def _list_and_watch(self) -> float:
        """Mirror the resource until it must be listed again. Return the delay before that."""
        try:
            version = self._list()
        except ApiServerError as error:
            if error.status == HTTPStatus.NOT_FOUND and self._resource in CUSTOM_RESOURCES:
                self._sink.replace(self._resource, self._scope, [])
                self._update(connected=False, forbidden=False, missing=True, error="")
                return MISSING_RETRY_S
            self._record_failure(error, forbidden=error.status == HTTPStatus.FORBIDDEN)
            return self._backoff.after_list(0) if isinstance(error, InvalidResponse) else self._backoff.after_refusal()
        listed_at = time.monotonic()
        try:
            while version and not self._stopped.is_set() and time.monotonic() - listed_at < RELIST_S:
                version = self._watch(version)
        except ApiServerError as error:
            if error.status != HTTPStatus.GONE:  # an expired version is routine
                self._record_failure(error)
        return self._backoff.after_list(time.monotonic() - listed_at)

    def _list(self) -> str:
        """List all objects into the sink. Return the version to watch from."""
        objects, version = self._client.list(self._decode)
        self._sink.replace(self._resource, self._scope, objects)
        self._update(lists=self.status.lists + 1, forbidden=False, missing=False, last_success=time.time())
        return version

    def _watch(self, version: str) -> str:
        """Pass the changes after ``version`` to the sink. Return the version to resume from, or ``""`` to list."""
        started_at = time.monotonic()
        for kind, item in self._client.watch(version, WATCH_S):
            if self._stopped.is_set():
                return ""
            version = item["metadata"].get("resourceVersion") or version
            self._apply(kind, item)
            self._update(last_success=time.time())
        if time.monotonic() - started_at < WATCH_S * 0.99:  # the margin is for the server's clock
            return ""
        self._update(last_success=time.time())
        return version

    def _apply(self, kind: str, item: Item) -> None:
        if kind == "BOOKMARK":  # has a version and nothing else
            return
        obj = None if kind == "DELETED" else self._decode(item)
        if obj is not None:
            self._sink.put(obj)
            return
        # An object that has become invalid is removed too, as it would be by the next list.
        identity = {name: item["metadata"][name] for name in ("name", "namespace") if name in item["metadata"]}
        with contextlib.suppress(msgspec.ValidationError):
            self._sink.delete(self._convert({"metadata": identity}))

    def _decode(self, item: Item) -> object | None:
        """Decode an object. An invalid one is reported and skipped, so that it does not block the others."""
        try:
            return self._convert(item)
        except msgspec.ValidationError as error:
            metadata = item.get("metadata")
            name = f"{metadata.get('namespace')}/{metadata.get('name')}" if isinstance(metadata, dict) else "an object"
            self._update(skipped=self.status.skipped + 1)
            self._log(f"skipping {name}, which cannot be decoded: {error}")
            return None

    def _record_connected(self) -> None:
        """Note that the server has accepted a watch. A list alone does not show that changes will arrive."""
        if self._outage.end():
            self._log("connected again")
        self._update(connected=True, error="")

    def _record_failure(self, error: ApiServerError, forbidden: bool = False) -> None:
        text, now = str(error), time.monotonic()
        self._update(connected=False, forbidden=forbidden, error=text, errors=self.status.errors + 1)
        # The text of one fault may differ each time, for example by a port number.
        is_due = not self._outage.reason or now - self._reported_at >= REPORT_INTERVAL_S
        if is_due and self._outage.failed(text):
            self._reported_at = now
            self._log(f"{text}; keeping the last known state and retrying")

    def _update(self, **changes: Any) -> None:
        self.status = msgspec.structs.replace(self.status, **changes)

    def _log(self, text: str) -> None:
        scope = f" in namespace {self._scope}" if self._scope else ""
        self._report(printable(f"{self._resource}{scope}: {text}"))


def read_service(
    config: ApiConfig, namespace: str, name: str, selector: str = ""
) -> tuple[Service | None, list[EndpointSlice]]:
    """Return the current state of one Service, or ``None`` if none matches, and its slices. Invalid ones are skipped.

    Raises:
        ApiServerError: a request has failed. It is not repeated.
    """

    def read[T](kind: type[T], resource: Resource, labels: str, object_name: str = "") -> list[T]:
        def decode(item: Item) -> T | None:
            with contextlib.suppress(msgspec.ValidationError):
                return msgspec.convert(item, kind)
            return None

        return ResourceClient(config, resource, namespace, labels, page_s_max=READ_S_MAX).list(decode, object_name)[0]

    services = read(Service, "services", selector, name)
    return next(iter(services), None), read(EndpointSlice, "endpointslices", f"{SERVICE_NAME_LABEL}={name}")
