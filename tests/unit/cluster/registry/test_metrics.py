"""``/metrics``: Prometheus naming, bounded labels and consistent histograms."""

from types import SimpleNamespace
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from discovery.cluster.feed.frames import Sample
from discovery.cluster.raft.protocol.types import CertificateStatus, DiskStatus
from discovery.cluster.registry.metrics import BUCKETS_S, Exposition, HttpCounters, ReadCounts
from discovery.cluster.store import Totals
from discovery.cluster.store.apply.quotas import Usage

WORKER = (
    Sample("dns_queries_total", (), 5),
    Sample("dns_responses_total", (("rcode", "NXDOMAIN"),), 3),
    Sample("dns_stale", (), 1),
)


def scrape(
    http: HttpCounters,
    certificate: CertificateStatus | None = None,
    served: CertificateStatus | None = None,
    **overrides: Any,
) -> dict[str, list[Any]]:
    member = SimpleNamespace(id="n2", alive=False, applied=None, level=2)
    disk = DiskStatus("the disk is full: log", 4096, 512, 20, 1.5, 2)
    status = SimpleNamespace(
        term=7, leader=None, commit=12, applied=11, members=[member], disk=disk, certificate=certificate, level=1
    )
    registry = SimpleNamespace(
        node_id="n1",
        store=SimpleNamespace(
            revision=44,
            held_hosts={"e1": None},
            suspect_hosts={"e2": 0},
            suspects={("default", "web", "a"), ("default", "web", "b")},
            floor=3,
            serial=9,
            totals=lambda: Totals(5, 4, 3, 2, 1),
            mirrored_counts=lambda: {"east": 2},
            stale_sites=frozenset({"east"}),
            braked_leases=lambda: {7, 8},
            usage=lambda now_ms, level: [Usage("keys", 30, 100, "team-a", 10, 40)],
        ),
        staleness_ms=lambda: 1_500,
        status=lambda: status,
        fleet_samples=[],
        samples=[lambda: [Sample("checks_tried_total", (("type", "tcp"),), 8)]],
        conditions=[],
        lead=SimpleNamespace(stalls=4, evicted=6),
        hub=SimpleNamespace(killed=1, stats=lambda: {0: WORKER, 1: WORKER[:1]}, children=[("dns-0", 4, 0.8)]),
        **overrides,
    )
    reads = ReadCounts(waiting=4, queued=1, shared=2, rejected=3, watches=3, watches_ended={"slow_reader": 2})
    connections = SimpleNamespace(connection_count=5, refused=2, certificate=lambda: served)
    text = Exposition(registry, http, connections, lambda: reads).text().decode()
    return {family.name: family.samples for family in text_string_to_metric_families(text)}


def test_node_metrics_are_exported() -> None:
    families = scrape(HttpCounters())
    values = {name: samples[0].value for name, samples in families.items() if samples}
    assert values["discovery_registry_revision"] == 44
    assert values["discovery_feature_level"] == 1
    assert values["discovery_feature_level_known"] == 2
    assert values["discovery_process_starts"] == 4
    assert values["discovery_process_held_seconds"] == 0.8
    assert values["discovery_disk_full"] == 1
    assert values["discovery_disk_full_batches"] == 2
    assert values["discovery_disk_log_bytes"] == 4096
    assert values["discovery_disk_snapshot_bytes"] == 512
    assert values["discovery_disk_sync_seconds"] == 1.5
    assert values["discovery_registry_floor_revision"] == 3
    assert values["discovery_registry_staleness_seconds"] == 1.5
    resources = ("instances", "services", "keys", "keys_bytes", "leases")
    assert [values[f"discovery_registry_{resource}"] for resource in resources] == [5, 4, 3, 2, 1]
    assert values["discovery_raft_term"] == 7
    assert values["discovery_raft_applied_index"] == 11
    assert values["discovery_lease_evictions"] == 6
    assert values["discovery_lease_clock_stalls"] == 4
    assert values["discovery_lease_braked"] == 2
    assert values["discovery_registry_suspect_instances"] == 2
    assert values["discovery_host_suspect"] == 1
    assert [values[f"discovery_quota_{resource}"] for resource in ("used", "limit", "token_usage_ratio")] == [
        30,
        100,
        0.25,
    ]
    assert [values[f"discovery_http_reads_{resource}"] for resource in ("queued", "shared", "rejected")] == [1, 2, 3]
    [checks] = families["discovery_checks_tried"]
    assert (checks.labels, checks.value) == ({"type": "tcp"}, 8)
    assert values["discovery_raft_leader_known"] == 0
    assert values["discovery_raft_leader"] == 0
    assert values["discovery_http_connections"] == 5
    assert values["discovery_http_connections_refused"] == 2
    assert values["discovery_http_followers"] == 4
    assert values["discovery_http_watches"] == 3
    assert families["discovery_http_watches_ended"][0].labels == {"reason": "slow_reader"}
    assert families["discovery_raft_member_alive"][0].labels == {"member": "n2"}


def test_certificate_metrics_exist_only_with_certificate() -> None:
    assert not [name for name in scrape(HttpCounters()) if "certificate" in name]
    peers, clients = CertificateStatus(1_800_000_000.0, "n1.pem is not the key of"), CertificateStatus(1_900_000_000.0)
    families = scrape(HttpCounters(), peers, clients)
    values = {
        (name.removeprefix("discovery_tls_certificate_"), sample.labels["shown_to"]): sample.value
        for name in families
        for sample in families[name]
        if "certificate" in name
    }
    assert values == {
        ("expiry_timestamp_seconds", "peers"): 1_800_000_000,
        ("expiry_timestamp_seconds", "clients"): 1_900_000_000,
        ("unfit", "peers"): 1,
        ("unfit", "clients"): 0,
    }


def test_worker_metrics_are_labeled_by_index() -> None:
    families = scrape(HttpCounters())
    assert families["discovery_dns_workers_killed"][0].value == 1
    queries = {sample.labels["worker"]: sample.value for sample in families["discovery_dns_queries"]}
    assert queries == {"0": 5, "1": 5}
    [responses] = families["discovery_dns_responses"]
    assert (responses.labels, responses.value) == ({"worker": "0", "rcode": "NXDOMAIN"}, 3)
    assert families["discovery_dns_stale"][0].value == 1


def test_request_counts_match_duration_histogram() -> None:
    http = HttpCounters()
    for seconds in (0.0001, 0.003, 100.0):
        http.count("instance", "PUT", 200, seconds)
    http.count("instance", "SPY", 405, 0.1)
    families = scrape(http)
    requests = {(s.labels["method"], s.labels["status"]): s.value for s in families["discovery_http_requests"]}
    assert requests == {("PUT", "200"): 3, ("other", "405"): 1}
    samples = families["discovery_http_request_duration_seconds"]
    buckets = [s.value for s in samples if s.name.endswith("_bucket")]
    assert len(buckets) == len(BUCKETS_S) + 1
    assert buckets == sorted(buckets)
    assert (buckets[0], buckets[-1]) == (1, 4)
    [total] = [s.value for s in samples if s.name.endswith("_sum")]
    assert round(total, 4) == 100.1031


def test_metric_names_follow_prometheus_conventions() -> None:
    names = [name for name in scrape(HttpCounters()) if name.startswith("discovery_")]
    assert names
    assert all(name == name.lower() and not name.endswith(("_ms", "_millis", "_count")) for name in names)


def test_host_in_maintenance_is_exported():
    [sample] = scrape(HttpCounters())["discovery_host_maintenance"]
    assert sample.labels == {"host": "e1"}
    assert sample.value == 1
