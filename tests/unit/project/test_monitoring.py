"""The alert rules and the dashboard, checked with promtool against healthy and failing clusters."""

import json
import re
import subprocess
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import pytest

ROOT: Final = Path(__file__).parents[3]
RULES: Final = ROOT / "deploy/prometheus/alerts.yml"
DASHBOARD: Final = ROOT / "deploy/grafana/discovery.json"
NODES: Final = ("n1", "n2", "n3")
DAY_S: Final = 86_400
BUILD: Final = 'discovery_build_info{version="1.0"}'
EXPIRY: Final = 'discovery_tls_certificate_expiry_timestamp_seconds{shown_to="peers"}'
SERVFAIL: Final = 'discovery_dns_responses_total{rcode="SERVFAIL",worker="0"}'
UPSTREAM: Final = 'discovery_dns_upstream_up{upstream="10.0.0.53:53",worker="0"}'
QUOTA_USED: Final = 'discovery_quota_used{resource="keys"}'
SHARE_USED: Final = 'discovery_quota_token_usage_ratio{resource="keys"}'
STARTED: Final = "process_start_time_seconds"
FAILED: Final = 'discovery_http_requests_total{route="instance",method="PUT",status="503"}'

# Each node's series, in promtool's notation (start+step x count). There is one value per minute or hour.
HEALTHY: Final = {
    BUILD: "1x30",
    "discovery_raft_leader_known": "1x30",
    'discovery_raft_member_alive{member="n1"}': "1x30",
    'discovery_raft_member_alive{member="n2"}': "1x30",
    'discovery_raft_member_alive{member="n3"}': "1x30",
    "discovery_raft_term": "3x30",
    "discovery_raft_commit_index": "5000+60x30",
    "discovery_raft_applied_index": "4990+60x30",
    "discovery_disk_full": "0x30",
    "discovery_disk_write_waiting_seconds": "0x30",
    "discovery_disk_syncs_total": "0+600x30",
    "discovery_disk_sync_seconds_total": "0+3x30",
    EXPIRY: f"{90 * DAY_S}x30",
    'discovery_tls_certificate_unfit{shown_to="clients"}': "0x30",
    "discovery_registry_instances": "100x30",
    QUOTA_USED: "79x30",
    'discovery_quota_limit{resource="keys"}': "100x30",
    SHARE_USED: "0.79x30",
    "discovery_lease_evictions_total": "0+1x30",
    "discovery_lease_braked": "0x30",
    'discovery_dns_responses_total{rcode="NOERROR",worker="0"}': "0+6000x30",
    SERVFAIL: "0+6x30",
    "discovery_dns_errors_total": "0x30",
    "discovery_backup_failing": "0x30",
    "discovery_backup_overdue_seconds": "0x30",
    UPSTREAM: "1x30",
    'discovery_process_starts_total{process="dns-0"}': "1x30",
    'discovery_http_requests_total{route="instance",method="PUT",status="200"}': "0+600x30",
    'discovery_http_requests_total{route="readyz",method="GET",status="503"}': "0+600x30",
    'discovery_services{state="down"}': "0x30",
    'discovery_services_omitted{state="ok"}': "500x30",
    STARTED: "1000x30",
    "process_open_fds": "60x30",
    "process_max_fds": "65536x30",
}
GONE: Final = dict.fromkeys(HEALTHY, "_x30")


def on(nodes: Iterable[str], series: Mapping[str, str]) -> dict[str, Mapping[str, str]]:
    """Return the same series for several nodes."""
    return dict.fromkeys(nodes, series)


CONDITION: Final = 'discovery_host_condition{{condition="{}",host="e1",kind="{}"}}'
WEB: Final = 'discovery_service_{}{{namespace="default",service="web",{}}}'
DOWN: Final = {WEB.format("state", 'state="down"'): "1x30"}
LOOP: Final = {WEB.format("crashes", 'impact="down"'): "3+1x30"}
PARTIAL_LOOP: Final = {WEB.format("crashes", 'impact="degraded"'): "3+1x30"}
FAILED_AGENT: Final = 'discovery_agent_failed{{host="e1",role="{}"}}'
MAINTENANCE: Final = {'discovery_host_maintenance{host="e1"}': "1x30"}
CUT_OFF: Final = {"discovery_raft_applied_index": "4000x30", "discovery_raft_commit_index": "4000x30"}


def degraded(ready: int, status: str = "lost") -> dict[str, str]:
    """Return the series of a service with one failed instance."""
    return {
        WEB.format("state", 'state="degraded"'): "1x30",
        WEB.format("instances", 'status="ready"'): f"{ready}x30",
        WEB.format("instances", f'status="{status}"'): "1x30",
    }


# For each case: the series that differ from a healthy cluster, by node, and exactly the alerts that must fire.
CASES: Final[dict[str, tuple[dict[str, Mapping[str, str]], set[str]]]] = {
    "healthy": ({}, set()),
    "service is down": (on(NODES, DOWN), {"ServiceDown"}),
    "service is down on a stale node only": ({"n1": DOWN | CUT_OFF}, set()),
    "service is down except on a stale node": (on(NODES, DOWN) | {"n1": CUT_OFF}, {"ServiceDown"}),
    "a third has failed": (on(NODES, degraded(ready=2)), {"ServiceDegraded"}),
    "a third is suspect": (on(NODES, degraded(ready=2, status="suspect")), {"ServiceDegraded"}),
    "crash loop": (on(NODES, DOWN | LOOP), {"ServiceCrashLoop"}),
    "crash loop of one replica": (on(NODES, degraded(ready=2) | PARTIAL_LOOP), {"ServiceCrashLoop"}),
    "outage during that loop": (on(NODES, DOWN | PARTIAL_LOOP), {"ServiceCrashLoop", "ServiceDown"}),
    "a tenth has failed": (on(NODES, degraded(ready=9)), set()),
    "too many outages": (on(NODES, {'discovery_services_omitted{state="down"}': "3x30"}), {"ServicesOmitted"}),
    "edge has failed": (on(NODES, {FAILED_AGENT.format("edge"): "1x30"}), {"HostFailed"}),
    "agent of a node has failed": (on(NODES, {FAILED_AGENT.format("node"): "1x30"}), set()),
    "problem of an edge": ({"n1": {CONDITION.format("engine", "problem"): "1x30"}}, {"HostProblem"}),
    "edge fails in maintenance": (on(NODES, {FAILED_AGENT.format("edge"): "1x30"} | MAINTENANCE), set()),
    "problem in maintenance": ({"n1": {CONDITION.format("engine", "problem"): "1x30"} | MAINTENANCE}, set()),
    "advice for an edge": ({"n1": {CONDITION.format("container_labels", "advice"): "1x30"}}, set()),
    "stale sync": ({"n1": {"discovery_sync_stale": "1x30"}}, {"SyncStale"}),
    "sync is rejected": ({"n1": {"discovery_sync_failing_services": "2x30"}}, {"SyncIncomplete"}),
    "export is down": ({"n1": {"discovery_sync_export_up": "0x30"}}, {"SyncIncomplete"}),
    "no leader": (on(NODES, {"discovery_raft_leader_known": "0x30"}), {"NoLeader"}),
    "backup fails": ({"n2": {"discovery_backup_failing": "1x30"}}, {"BackupFails"}),
    "backup copy fails": ({"n2": {"discovery_backup_copy_failing": "1x30"}}, {"BackupCopyFails"}),
    "backup hangs": ({"n2": {"discovery_backup_overdue_seconds": "600+60x30"}}, {"BackupFails"}),
    "one node has no leader": ({"n2": {"discovery_raft_leader_known": "0x30"}}, {"NodeWithoutLeader"}),
    "one is gone": (
        on(("n1", "n2"), {'discovery_raft_member_alive{member="n3"}': "0x30"}) | {"n3": GONE},
        {"MemberAway", "NextLossStopsWrites"},
    ),
    "one node cannot reach another": ({"n1": {'discovery_raft_member_alive{member="n3"}': "0x30"}}, {"MemberAway"}),
    "elections": ({"n1": {"discovery_raft_term": "3+1x30"}}, {"ElectionsAgainAndAgain"}),
    "behind": ({"n1": {"discovery_raft_applied_index": "10+60x30"}}, {"NodeBehind"}),
    "full": ({"n1": {"discovery_disk_full": "1x30"}}, {"DiskFull"}),
    "hangs": ({"n1": {"discovery_disk_write_waiting_seconds": "5+60x30"}}, {"DiskHangs"}),
    "slow": ({"n1": {"discovery_disk_sync_seconds_total": "0+90x30"}}, {"DiskSlow"}),
    "certificate expires soon": ({"n1": {EXPIRY: f"{29 * DAY_S}x30"}}, {"CertificateEndsSoon"}),
    "certificate expires": ({"n1": {EXPIRY: f"{2 * DAY_S}x30"}}, {"CertificateEndsSoon", "CertificateEnds"}),
    "invalid certificate": (
        {"n1": {'discovery_tls_certificate_unfit{shown_to="clients"}': "1x30"}},
        {"CertificateUnfit"},
    ),
    "token expires": (on(NODES, {"discovery_tokens_expiring": "1x30"}), {"TokenExpiresSoon"}),
    "old secret": ({"n2": {"discovery_token_old_secrets_in_use": "1x30"}}, {"OldSecretInUse"}),
    "quota": (on(NODES, {QUOTA_USED: "80x30"}), {"QuotaNearlyFull"}),
    "token quota": (on(NODES, {SHARE_USED: "0.8x30"}), {"TokenQuotaNearlyFull"}),
    "many expired": ({"n1": {"discovery_lease_evictions_total": "0+10x30"}}, {"ManyExpired"}),
    "held back": (on(NODES, {"discovery_lease_braked": "7x30"}), {"HeldBack"}),
    "servfail": ({"n1": {SERVFAIL: "0+600x30"}}, {"DnsFails"}),
    "upstream": ({"n1": {UPSTREAM: "0x30"}}, {"UpstreamAway"}),
    "internal DNS error": ({"n1": {"discovery_dns_errors_total": "0+1x30"}}, {"DnsDefect"}),
    "all nodes are down": (on(NODES, GONE), {"NotScraped"}),
    "another cluster is down": ({}, {"NotScraped"}),
    "restarts": ({"n1": {'discovery_process_starts_total{process="dns-0"}': "1+1x30"}}, {"ProcessEndsAgainAndAgain"}),
    "the whole daemon restarts": ({"n1": {STARTED: "1000+60x30"}}, {"ProcessEndsAgainAndAgain"}),
    "files": ({"n1": {"process_open_fds": "60000x30"}}, {"FilesRunOut"}),
    "http": ({"n1": {FAILED: "0+60x30"}}, {"HttpFails"}),
    "versions": ({"n1": {BUILD: "_x30", BUILD.replace("1.0", "1.1"): "1x30"}}, {"VersionsMixed"}),
}

OTHERS_GONE: Final = "another cluster is down"
AWAY: Final = {BUILD: "1x5 _x25", "up": "1x5 0x25"}
"""The series of that cluster's only node."""

SLOW: Final = {"versions"}
"""Cases that take a day."""


@pytest.fixture
def promtool(require_tool: Callable[[str, str], str], tmp_path: Path) -> Callable[..., str]:
    """Return a function that runs promtool, asserts success and returns its output."""
    path = require_tool("promtool", "prometheus")

    def run(*arguments: str, file: object) -> str:
        place = tmp_path / "file.yml"
        place.write_text(json.dumps(file))  # JSON is YAML
        done = subprocess.run([path, *arguments, str(place)], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def case_of(name: str, interval: str) -> dict[str, Any]:
    """Return a case for ``promtool test rules``: after 27 intervals, exactly the expected alerts fire."""
    others, expected = CASES[name]
    series = [
        {"series": labelled(metric, node), "values": values}
        for node in NODES
        for metric, values in (HEALTHY | dict(others.get(node, {}))).items()
    ]
    if name == OTHERS_GONE:
        series += [{"series": labelled(metric, "m1", "gone"), "values": values} for metric, values in AWAY.items()]
    return {
        "name": name,
        "interval": interval,
        "input_series": series,
        "promql_expr_test": [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": interval.replace("1", "27"),
                "exp_samples": [{"labels": f'{{alertname="Discovery{alert}"}}', "value": 1} for alert in expected],
            }
        ],
    }


def labelled(metric: str, node: str, job: str = "discovery") -> str:
    """``metric`` with the labels that a scrape adds."""
    name, _, labels = metric.removesuffix("}").partition("{")
    return f'{name}{{{labels + "," if labels else ""}job="{job}",instance="{node}:8500"}}'


@pytest.mark.parametrize("interval", ["1m", "1h"])
def test_each_case_fires_exactly_its_alerts(promtool: Callable[..., str], interval: str) -> None:
    cases = [case_of(name, interval) for name in CASES if (name in SLOW) == (interval == "1h")]
    promtool("test", "rules", file={"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": cases})


def test_every_alert_has_a_case() -> None:
    alerts = set(re.findall(r"- alert: Discovery(\w+)", RULES.read_text()))
    assert alerts == set().union(*(expected for _, expected in CASES.values())), "a case in CASES for each alert"


def test_prometheus_accepts_documented_configuration(require_tool: Callable[[str, str], str], tmp_path: Path) -> None:
    [text] = re.findall(r"```yaml\n(rule_files.*?)```", (ROOT / "docs/operations.md").read_text(), re.S)
    config = tmp_path / "prometheus.yml"
    config.write_text(text)
    (tmp_path / RULES.name).write_text(RULES.read_text())
    for name in ("ca.pem", "prometheus.token"):
        (tmp_path / name).touch()
    line = [require_tool("promtool", "prometheus"), "check", "config", str(config)]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_prometheus_accepts_dashboard_queries(promtool: Callable[..., str]) -> None:
    queries = [target["expr"].replace("$__rate_interval", "5m") for panel in panels() for target in panel["targets"]]
    assert len(queries) >= 20
    rules = [{"record": f"panel:query:{number}", "expr": query} for number, query in enumerate(queries)]
    promtool("check", "rules", "--lint=none", file={"groups": [{"name": "dashboard", "rules": rules}]})


def panels() -> list[dict[str, Any]]:
    """Return the panels that have a query."""
    return [panel for panel in json.loads(DASHBOARD.read_text())["panels"] if panel["type"] != "row"]


def test_dashboard_panels_do_not_overlap() -> None:
    taken = [
        (column, line)
        for place in (panel["gridPos"] for panel in json.loads(DASHBOARD.read_text())["panels"])
        for column in range(place["x"], place["x"] + place["w"])
        for line in range(place["y"], place["y"] + place["h"])
    ]
    assert len(set(taken)) == len(taken)
    assert max(column for column, _ in taken) < 24


def test_every_alert_names_a_page() -> None:
    assert len(re.findall(r"^ +page: docs/\S+$", RULES.read_text(), re.M)) == RULES.read_text().count("- alert:")
