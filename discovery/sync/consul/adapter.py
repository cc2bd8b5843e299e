"""Follow Consul's catalog.

One blocking query returns the whole catalog. Consul's documented routes would need a connection for each service,
because none of them says which service has changed, and Consul allows 200 connections for each client.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Collection, Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.core import consul_names
from discovery.sync.consul import convert, objects
from discovery.sync.consul.client import ConsulClient, Response
from discovery.sync.consul.convert import Selection
from discovery.sync.consul.objects import HealthEntry
from discovery.sync.engine.adapter import Record, Sink
from discovery.sync.engine.model import Coverage, Key, SourceIdentity, SourceUnavailable

_DIGEST_SUFFIX: Final = re.compile(r"-[0-9a-f]{8}$")
_SERVICE_NAMES: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_REMEDY: Final = 'allow "read" on node_prefix "" and service_prefix "", or use --service or --exclude'


class ConsulAdapter:
    """The catalog of one Consul datacenter."""

    def __init__(self, client: ConsulClient, selection: Selection) -> None:
        self._client = client
        self._selection = selection
        self._entries: dict[str, HealthEntry] = {}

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
        for response in self._client.watch(objects.DUMP_PATH, stopped):
            previous, entries = self._entries, self._parse(response)
            deleted = previous.keys() - entries.keys()
            if is_first or deleted:
                self._require_access([previous[path] for path in deleted])
            if is_first:
                sink.replace(map(convert.record, entries.values()))
            else:
                changed = [entry for path, entry in entries.items() if previous.get(path) != entry]
                sink.update(map(convert.record, changed), deleted)
            self._entries, is_first = entries, False

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Return the records of a service from a consistent read. Raises SourceUnavailable."""
        if not self._selection.includes_name(key[1]):
            return []
        names = self._names(key[1], timeout_s)
        entries: dict[str, HealthEntry] = {}
        for name in names:
            response = self._client.get(f"/v1/health/service/{quote(name, safe='')}", timeout_s=timeout_s)
            self._require_unfiltered(response)
            entries |= {entry.path: entry for entry in response.decode(objects.HEALTH)}
        spelled = [name for name in self._selection.names if convert.label(name) == key[1]]
        self._require_readable([] if entries else spelled or ["", *names], [""], timeout_s)
        return [convert.record(entry) for entry in entries.values() if self._selection.mirrors(entry)]

    def _names(self, label: str, timeout_s: float) -> list[str]:
        """Return the names in Consul that have this name in the registry."""
        if not _DIGEST_SUFFIX.search(label):
            return [label]  # Consul ignores case
        names = self._client.get("/v1/catalog/services", timeout_s=timeout_s).decode(_SERVICE_NAMES)
        return [name for name in names if convert.label(name) == label]

    def _parse(self, response: Response) -> dict[str, HealthEntry]:
        self._require_unfiltered(response)
        nodes = response.decode(objects.DUMP)
        if not nodes:
            raise SourceUnavailable(f"Consul lists no node, not even a server; check the token, and {_REMEDY}")
        return {entry.path: entry for node in nodes for entry in node.entries() if self._selection.mirrors(entry)}

    def _require_unfiltered(self, response: Response) -> None:
        if response.filtered and not (self._selection.names or self._selection.excluded):
            raise SourceUnavailable(f"Consul's ACLs hide part of the catalog; {_REMEDY}")

    def _require_access(self, missing: Collection[HealthEntry]) -> None:
        """Check that the token may read the selected services, and that ``missing`` instances are not just hidden."""
        services = {*(self._selection.names or ("",)), *(entry.service.service for entry in missing)}
        self._require_readable(services, {"", *(entry.node.node for entry in missing)})

    def _require_readable(self, services: Collection[str], nodes: Collection[str], timeout_s: float = 5.0) -> None:
        resources = [*(("service", name) for name in sorted(services)), *(("node", name) for name in sorted(nodes))]
        for resource, name in self._client.unreadable(resources, timeout_s):
            subject = f"the {resource} {name!r}" if name else f"all {resource}s"
            raise SourceUnavailable(f"the Consul token may not read {subject}; {_REMEDY}")
