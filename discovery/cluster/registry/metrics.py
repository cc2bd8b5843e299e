"""The Prometheus metrics at ``/metrics``, all named ``discovery_*``.

Values are read at scrape time from the objects that already hold them; the hot path only updates a dictionary. Label
values are bounded and never chosen by a client: routes come from the route table and methods from a fixed list.
"""

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, NamedTuple, Protocol

from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from discovery import __version__
from discovery.base import conditions, limits
from discovery.base.conditions import Condition
from discovery.cluster.feed.frames import Sample
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.raft.protocol.status import CertificateStatus, DiskStatus, RaftStatus
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store

BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_METHODS: Final = frozenset({"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"})


class HttpServerStats(Protocol):
    """Connection statistics of the HTTP server."""

    connection_count: int
    refused: int
    certificate: Callable[[], CertificateStatus | None]


class ReadCounts(NamedTuple):
    """The reads that are waiting for a change (including watches) or queued, and the totals of the others."""

    waiting: int
    queued: int
    shared: int
    rejected: int
    watches: int
    watches_ended: Mapping[str, int]  # by reason


class XdsStats(Protocol):
    """Statistics of the xDS server."""

    refused: int
    ends: Counter[str]  # of streams, by reason
    responses: Counter[str]  # by type
    rejections: Counter[str]  # of responses, by type

    @property
    def connection_count(self) -> int:
        """Open connections."""

    @property
    def stream_count(self) -> int:
        """Open streams."""


def conditions_of(node: ServedRegistry) -> tuple[Condition, ...]:
    """Return the current conditions of a node or an edge."""
    raised = [condition for source in node.conditions for condition in source()]
    status = node.status()
    if status.disk.problem:
        raised.append(conditions.disk(status.disk.problem))
    samples = chain(*(source() for source in node.samples), *node.hub.stats().values())
    raised += conditions.of_metrics((sample.name, dict(sample.labels), sample.value) for sample in samples)
    return conditions.bounded([*raised, *conditions.of_processes(node.hub.children)])


def condition_samples(host: str, raised: Iterable[Condition]) -> list[Sample]:
    """Return the samples of ``discovery_host_condition`` for one host."""
    distinct = sorted({(condition.name, condition.kind) for condition in raised})
    return [
        Sample("host_condition", (("condition", name), ("host", host), ("kind", kind)), 1) for name, kind in distinct
    ]


class HttpCounters:
    """Request counts by route, method and status, and a duration histogram per route."""

    __slots__ = ("buckets", "requests", "seconds")

    def __init__(self) -> None:
        self.requests: Final[dict[tuple[str, str, int], int]] = {}
        self.buckets: Final[dict[str, list[int]]] = {}
        self.seconds: Final[dict[str, float]] = {}

    def count(self, route: str, method: str, status: int, seconds: float) -> None:
        """Count one completed request.

        Args:
            route: name of a route in the route table.
            method: the request method. Unknown methods are counted as ``other``.
            status: HTTP status of the response.
            seconds: time taken to respond.
        """
        key = (route, method if method in _METHODS else "other", status)
        self.requests[key] = self.requests.get(key, 0) + 1
        buckets = self.buckets.get(route)
        if buckets is None:
            buckets = self.buckets[route] = [0] * (len(BUCKETS_S) + 1)
        buckets[bisect_left(BUCKETS_S, seconds)] += 1
        self.seconds[route] = self.seconds.get(route, 0.0) + seconds


class Exposition:
    """Renderer of the ``/metrics`` response."""

    def __init__(
        self,
        node: ServedRegistry,
        http: HttpCounters,
        connections: HttpServerStats,
        reads: Callable[[], ReadCounts],
        streams: XdsStats | None = None,
    ) -> None:
        self._prometheus: Final = CollectorRegistry(auto_describe=False)
        self._prometheus.register(_Collector(lambda: _node_metrics(node, connections)))
        self._prometheus.register(_Collector(lambda: _worker_metrics(node.hub)))
        self._prometheus.register(_Collector(lambda: _http_metrics(http, connections, reads())))
        if streams is not None:
            self._prometheus.register(_Collector(lambda: _xds_metrics(streams)))
        ProcessCollector(registry=self._prometheus)
        PlatformCollector(registry=self._prometheus)

    def add(self, source: Callable[[], Iterable[Sample]]) -> None:
        """Include further samples."""
        self._prometheus.register(_Collector(lambda: _families(({}, sample) for sample in source())))

    def text(self) -> bytes:
        """Render all metrics in the Prometheus text format, version 0.0.4."""
        return generate_latest(self._prometheus)


class _Collector(Collector):
    """Collector of the metrics that a function returns at each scrape."""

    def __init__(self, source: Callable[[], Iterable[Metric]]) -> None:
        self._source: Final = source

    def collect(self) -> Iterable[Metric]:
        return self._source()


def _http_metrics(http: HttpCounters, connections: HttpServerStats, reads: ReadCounts) -> Iterator[Metric]:
    """Yield the metrics of HTTP requests, connections, reads and watches."""
    requests = CounterMetricFamily(
        "discovery_http_requests", "Completed HTTP requests.", labels=("route", "method", "status")
    )
    for (route, method, status), count in http.requests.items():
        requests.add_metric((route, method, str(status)), count)
    yield requests
    yield _durations(http)
    yield _gauge("discovery_http_connections", "Open HTTP connections.", connections.connection_count)
    text = "HTTP connections closed as too slow or over a limit."
    yield _counter("discovery_http_connections_refused", text, connections.refused)
    yield _gauge("discovery_http_followers", "Open blocking queries and watches.", reads.waiting)
    yield _gauge("discovery_http_reads_queued", "Reads waiting in the queue.", reads.queued)
    yield _counter("discovery_http_reads_shared", "Reads that shared a response.", reads.shared)
    yield _counter("discovery_http_reads_rejected", "Reads rejected under load.", reads.rejected)
    yield _gauge("discovery_http_watches", "Open watches.", reads.watches)
    yield _counters("discovery_http_watches_ended", "Watches that ended, by reason.", "reason", reads.watches_ended)


def _durations(http: HttpCounters) -> Metric:
    family = HistogramMetricFamily(
        "discovery_http_request_duration_seconds", "Time from parsed headers to the response.", labels=("route",)
    )
    for route, counts in http.buckets.items():
        total = 0
        buckets = []
        for bound, count in zip((*map(str, BUCKETS_S), "+Inf"), counts, strict=True):
            total += count
            buckets.append((bound, total))
        family.add_metric((route,), buckets, http.seconds[route])
    return family


def _xds_metrics(streams: XdsStats) -> Iterator[Metric]:
    yield _gauge("discovery_xds_connections", "Open xDS connections.", streams.connection_count)
    yield _gauge("discovery_xds_streams", "Open xDS streams.", streams.stream_count)
    yield _counter("discovery_xds_refused", "Connections and streams rejected at a limit.", streams.refused)
    yield _counters("discovery_xds_streams_ended", "Streams that ended, by reason.", "reason", streams.ends)
    yield _counters("discovery_xds_responses", "Responses sent, by type.", "type", _by_type(streams.responses))
    text = "Responses rejected by Envoy (NACK), by type."
    yield _counters("discovery_xds_rejections", text, "type", _by_type(streams.rejections))


def _by_type(counts: Mapping[str, int]) -> dict[str, int]:
    """Shorten each type URL of xDS to its last dotted component."""
    return {url.rpartition(".")[2]: count for url, count in counts.items()}


def _node_metrics(node: ServedRegistry, connections: HttpServerStats) -> Iterator[Metric]:
    """Yield the metrics of the registry, Raft, the disk, the certificates and the node's other components."""
    yield _gauges("discovery_build_info", "Version of the daemon.", "version", {__version__: 1})
    yield from _state_metrics(node)
    yield from _lease_metrics(node)
    status = node.status()
    yield from _quota_metrics(node.store, status.level)
    yield from _raft_metrics(node, status)
    yield from _disk_metrics(node, status.disk)
    yield from _certificate_metrics({"peers": status.certificate, "clients": connections.certificate()})
    held_hosts = dict.fromkeys(node.store.held_hosts, 1)
    yield _gauges("discovery_host_maintenance", "1 for a host in maintenance.", "host", held_hosts)
    suspect_hosts = dict.fromkeys(node.store.suspect_hosts, 1)
    yield _gauges("discovery_host_suspect", "1 for a host that does not respond.", "host", suspect_hosts)
    own = condition_samples(node.node_id, conditions_of(node))
    sources = (*node.samples, *node.fleet_samples)
    yield from _families(({}, sample) for sample in chain(own, *(source() for source in sources)))


def _state_metrics(node: ServedRegistry) -> Iterator[Metric]:
    store = node.store
    yield _gauge("discovery_registry_revision", "Revision of the state this node has applied.", store.revision)
    yield _gauge("discovery_registry_floor_revision", "Changes up to this revision were compacted.", store.floor)
    totals = store.totals()
    yield _gauge("discovery_registry_instances", "Instances registered.", totals.instances)
    text = "Instances whose host does not respond, or whose port has closed."
    yield _gauge("discovery_registry_suspect_instances", text, len(store.suspects))
    yield _gauge("discovery_registry_services", "Services with settings or instances.", totals.services)
    yield _gauge("discovery_registry_leases", "Leases granted and neither expired nor revoked.", totals.leases)
    yield _gauge("discovery_registry_keys", "Keys in the key-value store.", totals.keys)
    yield _gauge("discovery_registry_keys_bytes", "Total size of keys (in characters) and values.", totals.key_bytes)
    yield _gauge("discovery_dns_zone_serial", "SOA serial before truncation to 32 bits.", store.serial)
    seconds = node.staleness_ms() / 1000
    yield _gauge("discovery_registry_staleness_seconds", "Time since the state was last current.", seconds)
    counts = store.mirrored_counts()
    sites = sorted({*counts, *store.stale_sites})
    text = "Instances mirrored from the site."
    yield _gauges("discovery_site_instances", text, "site", {site: counts[site] for site in sites})
    text = "1 if its sync cannot reach the site."
    yield _gauges("discovery_site_stale", text, "site", {site: site in store.stale_sites for site in sites})


def _quota_metrics(store: Store, level: int) -> Iterator[Metric]:
    quotas = store.usage(time.time_ns() // 1_000_000, level)
    used = {quota.resource: quota.used for quota in quotas}
    yield _gauges("discovery_quota_used", "Amount of the resource in use.", "resource", used)
    limit = {quota.resource: quota.limit for quota in quotas}
    yield _gauges("discovery_quota_limit", "Limit of the resource.", "resource", limit)
    ratio = {quota.resource: quota.token_used / max(1, quota.token_limit) for quota in quotas}
    text = "Fraction of its share that the token with the highest usage has used."
    yield _gauges("discovery_quota_token_usage_ratio", text, "resource", ratio)


def _lease_metrics(node: ServedRegistry) -> Iterator[Metric]:
    evicted, stalls = node.lead.evicted, node.lead.stalls
    yield _counter("discovery_lease_evictions", "Leases evicted by this node as leader.", evicted)
    braked = len(node.store.braked_leases())
    yield _gauge(
        "discovery_lease_braked", "Expired leases that the eviction brake (min_healthy) is holding back.", braked
    )
    yield _counter("discovery_lease_clock_stalls", "Process pauses that were not counted against leases.", stalls)


def _raft_metrics(node: ServedRegistry, status: RaftStatus) -> Iterator[Metric]:
    yield _gauge("discovery_feature_level", "Feature level in force in the cluster.", status.level)
    yield _gauge("discovery_raft_term", "Raft term.", status.term)
    yield _gauge("discovery_raft_commit_index", "Highest log index known to be committed.", status.commit)
    yield _gauge("discovery_raft_applied_index", "Highest log index applied on this node.", status.applied)
    yield _gauge("discovery_raft_leader", "1 if this node is the leader.", status.leader == node.node_id)
    yield _gauge("discovery_raft_leader_known", "1 when this node knows a leader.", status.leader is not None)
    members = list(status.members)[: limits.PEERS_MAX]
    alive = {member.id: member.alive for member in members}
    yield _gauges("discovery_raft_member_alive", "1 if the member is reachable.", "member", alive)
    applied = {member.id: member.applied or 0 for member in members}
    yield _gauges("discovery_raft_member_applied_index", "Log index applied.", "member", applied)
    text = "Highest feature level that the member supports; 0 before first contact."
    yield _gauges("discovery_feature_level_known", text, "member", {member.id: member.level or 0 for member in members})


def _disk_metrics(node: ServedRegistry, disk: DiskStatus) -> Iterator[Metric]:
    remedies = {condition.remedy for source in node.conditions for condition in source()}
    is_full = bool(disk.full) or conditions.SPACE_REMEDY in remedies
    yield _gauge("discovery_disk_full", "1 if the disk of the data directory is full.", is_full)
    yield _counter("discovery_disk_full_batches", "Log batches that failed on a full disk.", disk.full_count)
    yield _gauge("discovery_disk_log_bytes", "Size of the log files.", disk.log_bytes)
    yield _gauge("discovery_disk_snapshot_bytes", "Size of the newest snapshot.", disk.snapshot_bytes)
    yield _gauge("discovery_disk_write_waiting_seconds", "Age of the log write in progress.", disk.stalled_s)
    yield _counter("discovery_disk_syncs", "Batches that were written to the log.", disk.syncs)
    yield _counter("discovery_disk_sync_seconds", "Time spent writing and syncing log batches.", disk.sync_s)


def _certificate_metrics(certificates: Mapping[str, CertificateStatus | None]) -> Iterator[Metric]:
    """Yield certificate metrics, labeled by whether peers or clients see the certificate."""
    shown = {audience: certificate for audience, certificate in certificates.items() if certificate is not None}
    if not shown:
        return
    expiry = {audience: certificate.expires for audience, certificate in shown.items()}
    text = "Expiry of the certificate in use or of its CA; 0 if there is no valid certificate."
    yield _gauges("discovery_tls_certificate_expiry_timestamp_seconds", text, "shown_to", expiry)
    unfit = {audience: bool(certificate.error) for audience, certificate in shown.items()}
    yield _gauges(
        "discovery_tls_certificate_unfit", "1 if the current certificate files are invalid.", "shown_to", unfit
    )


def _worker_metrics(hub: FeedHub) -> Iterator[Metric]:
    """Yield the metrics of the supervised processes, and those that DNS workers send over the feed, by worker index."""
    starts = {name: count for name, count, _ in hub.children}
    yield _counters("discovery_process_starts", "Starts of the node process and the DNS workers.", "process", starts)
    backoff = {name: seconds for name, _, seconds in hub.children}
    text = "Restart backoff of a process as of its last exit or start; 0 if it is running."
    yield _gauges("discovery_process_held_seconds", text, "process", backoff)
    yield _counter("discovery_dns_workers_killed", "DNS workers killed for lagging behind the feed.", hub.killed)
    worker_samples = ((worker, sample) for worker, samples in sorted(hub.stats().items()) for sample in samples)
    yield from _families(({"worker": str(worker)}, sample) for worker, sample in worker_samples)


def _families(samples: Iterable[tuple[dict[str, str], Sample]]) -> Iterable[Metric]:
    """Group samples and their extra labels by name. Names ending in ``_total`` are counters, the rest gauges."""
    families: dict[str, Metric] = {}
    for labels, sample in samples:
        name = f"discovery_{sample.name}"
        if name not in families:
            text = "Reported by a DNS worker." if labels else "Reported by this node."
            kind = "counter" if name.endswith("_total") else "gauge"
            families[name] = Metric(name.removesuffix("_total"), text, kind)
        families[name].add_sample(name, {**labels, **dict(sample.labels)}, sample.value)
    return families.values()


def _counter(name: str, text: str, value: float) -> Metric:
    return CounterMetricFamily(name, text, value=float(value))


def _counters(name: str, text: str, label: str, counts: Mapping[str, int]) -> Metric:
    """Return a counter with one sample per label value."""
    family = CounterMetricFamily(name, text, labels=(label,))
    for value, count in counts.items():
        family.add_metric((value,), count)
    return family


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=float(value))


def _gauges(name: str, text: str, label: str, amounts: Mapping[str, float]) -> Metric:
    """Return a gauge with one sample per label value."""
    family = GaugeMetricFamily(name, text, labels=(label,))
    for value, amount in amounts.items():
        family.add_metric((value,), amount)
    return family
