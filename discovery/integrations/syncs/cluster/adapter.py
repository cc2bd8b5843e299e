"""The adapter that mirrors namespaces of another site."""

import functools
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from discovery.base.naming import sites
from discovery.integrations.syncs.cluster import convert
from discovery.integrations.syncs.cluster.follower import Follower
from discovery.integrations.syncs.cluster.remote import Identity, Remote, parsing
from discovery.integrations.syncs.engine.adapter import Record, Sink
from discovery.integrations.syncs.engine.model import Coverage, Key, SourceIdentity, SourceUnavailable, excerpt

logger: Final = logging.getLogger(__name__)


class ClusterAdapter:
    """The namespaces of one site. Each is a scope."""

    has_health = True

    def __init__(self, remote: Remote, site: str, namespaces: Sequence[str]) -> None:
        self._remote = remote
        self._site = site
        self._convert = functools.partial(convert.entry, site=site)
        self._followers = {namespace: Follower(remote, namespace, self._convert) for namespace in namespaces}

    def coverage(self) -> Coverage:
        """Return the mirror namespaces."""
        return Coverage(tuple(sites.mirror_namespace(namespace, self._site) for namespace in self._followers))

    def scopes(self) -> Sequence[str]:
        """Return the namespaces of the source."""
        return tuple(self._followers)

    def identity(self) -> SourceIdentity | None:
        """Return the datacenter and the history of the source."""
        source = self._remote.verified
        urls = self._remote.servers.configured
        return None if source is None else SourceIdentity.of(source.site, [source.history], urls)

    def follow(self, scope: str, sink: Sink, stopped: threading.Event) -> None:
        """Follow a namespace until ``stopped`` is set. Raises SourceUnavailable."""
        self._followers[scope].follow(sink, stopped)

    def read(self, key: Key, timeout_s: float) -> Sequence[Record]:
        """Return a service's records from a strong read. Raises SourceUnavailable."""
        views = self._remote.instances(sites.split(key[0])[0], key[1], timeout_s)
        with parsing(self._site):
            return [entry for entry in map(self._convert, views) if isinstance(entry, Record)]


def conflict(site: str, source: Identity | None, local: Identity | None) -> str:
    """Return why a source must not be mirrored under the name ``site``, or an empty string. ``None`` is unknown."""
    if source is not None and local is not None and source.history == local.history:
        return "cannot mirror a cluster into itself; --source must name another cluster than --server"
    if local is not None and site == local.site:
        return (
            f"cannot mirror a site under the name of the local one, {site}; "
            "give each cluster its own --datacenter, or name the source with --site"
        )
    return ""


def disagreement(identities: Mapping[str, Identity]) -> str:
    """Return why the servers with these URLs are not of one site, or an empty string."""
    histories = {identity.history for identity in identities.values()}
    datacenters = {identity.site for identity in identities.values()}
    if len(histories) <= 1 and len(datacenters) <= 1:
        return ""
    servers = ", ".join(
        f"{url} (datacenter {identity.site!r}, history {identity.history!r})"
        for url, identity in sorted(identities.items())
    )
    return f"the servers in --source belong to different sites: {servers}; run one sync for each site"


class SourceCheck:
    """The check of each source server before it is used. Either cluster may have been down when the sync started.

    Any thread may call it.

    Args:
        read_local: returns the identity of the local cluster, or raises SourceUnavailable.
        datacenter: that of the source, if it is known. Otherwise the first server that passes sets it.
    """

    def __init__(self, site: str, read_local: Callable[[], Identity], datacenter: str = "") -> None:
        self._site = site
        self._read_local = read_local
        self._datacenter = datacenter
        self._histories: set[str] = set()  # those that have passed; each restore adds one
        self._lock = threading.Lock()

    def __call__(self, source: Identity) -> None:
        """Raise SourceUnavailable if the server is of the local cluster, or of another site than the first one."""
        if source.history not in self._histories:
            try:
                local = self._read_local()
            except SourceUnavailable as error:
                raise SourceUnavailable(f"cannot compare the source with the local cluster: {error}") from None
            if reason := conflict(self._site, source, local):
                raise SourceUnavailable(reason)
        with self._lock:
            self._admit(source)

    def _admit(self, source: Identity) -> None:
        if self._datacenter and source.site != self._datacenter:
            raise SourceUnavailable(
                f"a source server is in the datacenter {source.site!r} instead of {self._datacenter!r}; "
                "check --source, or restart the sync if the site was renamed"
            )
        if not self._histories and source.site != self._site:
            logger.warning("mirroring the datacenter %s as site %s", excerpt(source.site), self._site)
        if self._histories and source.history not in self._histories:
            logger.warning("the source was restored or replaced; the mirror takes its new state")
        self._datacenter = self._datacenter or source.site
        self._histories.add(source.history)
