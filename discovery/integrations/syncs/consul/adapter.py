"""Follow Consul's catalog.

One blocking query waits for any change, and returns a summary of each service. The adapter then reads the index of each
selected service, and the services that have changed. If the whole catalog costs less than those requests, the query
returns it instead. A query for each service would need a connection each, and Consul allows 200 for each client.
"""

import re
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.base import model
from discovery.base.reserved_keys import catalog_names
from discovery.integrations.syncs.consul import convert, objects
from discovery.integrations.syncs.consul.catalog import CatalogCopy, Version
from discovery.integrations.syncs.consul.client import PROBE_TIMEOUT_S, QUERY_GAP_S, ConsulClient, Params, Response
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.consul.objects import HealthEntry, Summary
from discovery.integrations.syncs.engine.adapter import Record, Sink
from discovery.integrations.syncs.engine.model import Coverage, Key, SourceIdentity, SourceUnavailable

REQUEST_COST_BYTES: Final = 16 * 1024  # a request takes as much CPU, on both sides, as this much of the catalog
CONNECTIONS: Final = 4  # for the requests about single services
_NO_INSTANCE: Final = {"tag": "discovery-sync-index"}  # unlike a filter, it spares Consul the nodes and checks
_DIGEST_SUFFIX: Final = re.compile(r"-[0-9a-f]{8}$")
_SERVICE_NAMES: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_REMEDY: Final = 'allow "read" on node_prefix "" and service_prefix "", or use --service or --exclude'


class ConsulAdapter:
    """The catalog of one Consul datacenter."""

    has_health = True

    def __init__(self, client: ConsulClient, selection: CopiedServices) -> None:
        self._client = client
        self._selection = selection
        self._copy = CatalogCopy(selection)

    def coverage(self) -> Coverage:
        """Return the only namespace that the Consul API shows."""
        return Coverage((catalog_names.NAMESPACE,))

    def scopes(self) -> Sequence[str]:
        """Return the only scope."""
        return ("the Consul catalog",)

    def identity(self) -> SourceIdentity | None:
        """Return the datacenter and the node IDs of its servers, with the selection."""
        identity, selection = self._client.identity, self._selection
        return identity and identity.filtered(service=selection.names, exclude=selection.excluded, tag=selection.tags)

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Report the catalog and its changes until ``stopped`` is set. Raises SourceUnavailable."""
        is_first = True
        while not stopped.is_set():
            catalog_bytes = self._follow_catalog(sink, stopped, is_first)
            self._follow_services(sink, stopped, catalog_bytes)
            is_first = False
            stopped.wait(QUERY_GAP_S)

    def _follow_catalog(self, sink: Sink, stopped: threading.Event, is_first: bool) -> int:
        """Report the whole catalog until single services cost less, and return its size in bytes."""
        for response in self._client.watch(objects.DUMP_PATH, stopped):
            entries = self._parse(response)
            changed = self._copy.replace(entries)
            if is_first:
                self._confirm_missing()
                sink.replace(map(convert.record, self._copy.entries.values()))
            else:
                self._report(changed, sink)
            is_first = False
            names = {entry.service.service.lower() for entry in entries}
            if _can_read_singly(list(filter(self._selection.includes_name, names)), len(response.body)):
                return len(response.body)
            del entries  # or a second catalog stays in memory while the query waits
        return 0

    def _follow_services(self, sink: Sink, stopped: threading.Event, catalog_bytes: int) -> None:
        """Report the changes until the whole catalog must be read again."""
        identity = self.identity()
        with ThreadPoolExecutor(CONNECTIONS, "consul-read") as pool:
            for response in self._client.watch(objects.SUMMARIES_PATH, stopped, _filter(self._selection)):
                self._require_unfiltered(response)
                services = self._copy.selected(response.decode(objects.SUMMARIES))
                if self.identity() != identity or not _can_read_singly(services, catalog_bytes):
                    return
                self._report(self._read_changes(pool, services, response.index), sink)

    def _read_changes(
        self, pool: ThreadPoolExecutor, services: Mapping[str, Sequence[Summary]], index: int
    ) -> list[HealthEntry]:
        """Bring the copy up to the ``index`` of some summaries, and return what has changed."""

        def get_all(names: Collection[str], params: Params) -> Iterator[tuple[str, Response]]:
            return zip(names, pool.map(lambda name: self._get_service(name, params), names), strict=True)

        versions = {name: Version(services[name], found.index) for name, found in get_all(services, _NO_INSTANCE)}
        read = {name: found.decode(objects.HEALTH) for name, found in get_all(self._copy.outdated(versions), {})}
        return self._copy.update(read, versions, index)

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

    def _parse(self, response: Response) -> list[HealthEntry]:
        self._require_unfiltered(response)
        nodes = response.decode(objects.DUMP)
        if not nodes:
            raise SourceUnavailable(f"Consul lists no node, not even a server; check the token, and {_REMEDY}")
        return [entry for node in nodes for entry in node.entries()]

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


def _filter(selection: CopiedServices) -> Params:
    """Return the parameters that make Consul leave out most of the services that ``--service`` does not name."""
    if not (labels := sorted(set(map(convert.label, selection.names)))):
        return {}
    terms = [f'Service.Service matches "(?i)^({"|".join(labels)})$"']
    if any(map(_DIGEST_SUFFIX.search, labels)):  # Consul cannot compute the label of a name
        terms.append(f'Service.Service not matches "(?i)^{model.LABEL.pattern}$"')
    return {"filter": " or ".join(terms)}


def _can_read_singly(names: Collection[str], catalog_bytes: int) -> bool:
    """Return whether a request for each service is possible, and costs less than the whole catalog."""
    return len(names) * REQUEST_COST_BYTES < catalog_bytes and all(map(_fits_in_path, names))


def _fits_in_path(name: str) -> bool:
    """Return whether a URL can name a service. Consul redirects or rejects the others."""
    return name.isprintable() and {"", ".", ".."}.isdisjoint(name.split("/"))
