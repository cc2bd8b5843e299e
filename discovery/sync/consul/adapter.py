"""Follow Consul's catalog.

One blocking query waits for any change. A query for each service would need a connection each, and Consul allows 200
for each client. After a change, the adapter reads the index of each selected service, and then the services whose index
has changed. If the whole catalog costs less than those requests, the blocking query returns it instead.
"""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.core import consul_names
from discovery.sync.consul import convert, objects
from discovery.sync.consul.catalog import CatalogCopy
from discovery.sync.consul.client import PROBE_TIMEOUT_S, QUERY_GAP_S, ConsulClient, Params, Response
from discovery.sync.consul.convert import Selection
from discovery.sync.consul.objects import HealthEntry
from discovery.sync.engine.adapter import Record, Sink
from discovery.sync.engine.model import Coverage, Key, SourceIdentity, SourceUnavailable

REQUEST_COST_BYTES: Final = 16 * 1024  # a request takes as much CPU, on both sides, as this much of the catalog
RELOAD_S: Final = 30.0  # between reads of the whole catalog, which find what changes no index, such as a new ACL rule
CONNECTIONS: Final = 4  # for the requests about single services
_NO_NODE: Final = {"filter": 'Node == ""'}
_NO_INSTANCE: Final = {"tag": "discovery-sync-index"}  # unlike a filter, it spares Consul the nodes and checks
_DIGEST_SUFFIX: Final = re.compile(r"-[0-9a-f]{8}$")
_SERVICE_NAMES: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_REMEDY: Final = 'allow "read" on node_prefix "" and service_prefix "", or use --service or --exclude'


class ConsulAdapter:
    """The catalog of one Consul datacenter."""

    def __init__(self, client: ConsulClient, selection: Selection) -> None:
        self._client = client
        self._selection = selection
        self._copy = CatalogCopy(selection)

    def coverage(self) -> Coverage:
        """Return the only namespace that the Consul API shows."""
        return Coverage((consul_names.NAMESPACE,))

    def scopes(self) -> Sequence[str]:
        """Return the only scope."""
        return ("the Consul catalog",)

    def identity(self) -> SourceIdentity | None:
        """Return the datacenter and the node IDs of its servers."""
        return self._client.identity

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Report the catalog and its changes until ``stopped`` is set. Raises SourceUnavailable."""
        is_first = True
        while not stopped.is_set():
            for response in self._client.watch(objects.DUMP_PATH, stopped):
                changed = self._copy.replace(self._parse(response), response.index)
                if is_first:
                    self._confirm_missing()
                    sink.replace(map(convert.record, self._copy.entries()))
                else:
                    self._report(changed, sink)
                is_first = False
                if len(self._copy.selected(self._copy.names)) * REQUEST_COST_BYTES < len(response.body):
                    break
            self._follow_services(sink, stopped)
            stopped.wait(QUERY_GAP_S)

    def _follow_services(self, sink: Sink, stopped: threading.Event) -> None:
        """Report the changes until the whole catalog must be read again."""
        identity, reload_at = self.identity(), time.monotonic() + RELOAD_S
        with ThreadPoolExecutor(CONNECTIONS, "consul-read") as pool:
            for response in self._client.watch(objects.DUMP_PATH, stopped, _NO_NODE):
                if response.index < self._copy.index or self.identity() != identity or time.monotonic() >= reload_at:
                    return
                if response.index > self._copy.index:
                    if (changed := self._read_changes(pool, response.index)) is None:
                        return
                    self._report(changed, sink)

    def _read_changes(self, pool: ThreadPoolExecutor, index: int) -> list[HealthEntry] | None:
        """Bring the copy up to an index and return what has changed, or ``None`` if that takes the whole catalog."""

        def get_all(names: Sequence[str], params: Params) -> dict[str, Response]:
            return dict(zip(names, pool.map(lambda name: self._get_service(name, params), names), strict=True))

        listing = self._client.get("/v1/catalog/services", timeout_s=PROBE_TIMEOUT_S)
        self._require_unfiltered(listing)
        names = {name.lower() for name in listing.decode(_SERVICE_NAMES)}
        if not (names and all(map(_fits_in_path, names))):
            return None
        indexes = {name: found.index for name, found in get_all(self._copy.selected(names), _NO_INSTANCE).items()}
        responses = get_all(self._copy.outdated(names, indexes), {})
        read = {name: response.decode(objects.HEALTH) for name, response in responses.items()}
        if self._copy.has_moves(itertools.chain.from_iterable(read.values())):
            return None
        return self._copy.update(names, read, indexes, index)

    def _get_service(self, name: str, params: Params, timeout_s: float = PROBE_TIMEOUT_S) -> Response:
        response = self._client.get(f"/v1/health/service/{quote(name, safe='')}", params, timeout_s=timeout_s)
        self._require_unfiltered(response)
        return response

    def _report(self, changed: Sequence[HealthEntry], sink: Sink) -> None:
        sink.update(map(convert.record, changed), self._confirm_missing() if self._copy.missing else ())

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Return the records of a service from a consistent read. Raises SourceUnavailable."""
        if not self._selection.includes_name(key[1]):
            return []
        names = self._names(key[1], timeout_s)
        entries: dict[str, HealthEntry] = {}
        for name in names:
            entries |= {entry.path: entry for entry in self._get_service(name, {}, timeout_s).decode(objects.HEALTH)}
        spelled = [name for name in self._selection.names if convert.label(name) == key[1]]
        self._require_readable([] if entries else spelled or ["", *names], [""], timeout_s)
        return [convert.record(entry) for entry in entries.values() if self._selection.mirrors(entry)]

    def _names(self, label: str, timeout_s: float) -> list[str]:
        """Return the names in Consul that have this name in the registry."""
        if not _DIGEST_SUFFIX.search(label):
            return [label]  # Consul ignores case
        names = self._client.get("/v1/catalog/services", timeout_s=timeout_s).decode(_SERVICE_NAMES)
        return [name for name in names if convert.label(name) == label]

    def _parse(self, response: Response) -> Iterator[HealthEntry]:
        self._require_unfiltered(response)
        nodes = response.decode(objects.DUMP)
        if not nodes:
            raise SourceUnavailable(f"Consul lists no node, not even a server; check the token, and {_REMEDY}")
        return (entry for node in nodes for entry in node.entries())

    def _require_unfiltered(self, response: Response) -> None:
        if response.filtered and not (self._selection.names or self._selection.excluded):
            raise SourceUnavailable(f"Consul's ACLs hide part of the catalog; {_REMEDY}")

    def _confirm_missing(self) -> list[str]:
        """Return the paths of the missing instances, if the token may read them and the selected services."""
        missing = self._copy.missing.values()
        services = {*(self._selection.names or ("",)), *(entry.service.service for entry in missing)}
        self._require_readable(services, {"", *(entry.node.node for entry in missing)})
        self._copy.missing = {}
        return [entry.path for entry in missing]

    def _require_readable(self, services: Collection[str], nodes: Collection[str], timeout_s: float = 5.0) -> None:
        resources = [*(("service", name) for name in sorted(services)), *(("node", name) for name in sorted(nodes))]
        for resource, name in self._client.unreadable(resources, timeout_s):
            subject = f"the {resource} {name!r}" if name else f"all {resource}s"
            raise SourceUnavailable(f"the Consul token may not read {subject}; {_REMEDY}")


def _fits_in_path(name: str) -> bool:
    """Return whether a URL can name a service. Consul redirects or rejects the others."""
    return name.isprintable() and {"", ".", ".."}.isdisjoint(name.split("/"))
