"""The pure parts of ``discovery explain``: name parsing, diagnosis and formatting."""

import random
import socket
import threading
from dataclasses import replace

import pytest

from discovery.api.schema.responses.check_results import ConsulNames
from discovery.api.schema.responses.holds import InstanceHolds
from discovery.api.schema.responses.instances import CheckView
from discovery.api.schema.responses.leases import LeaseView
from discovery.api.schema.responses.resolve import Resolved, ResolvedRecord
from discovery.api.schema.responses.services import PortView
from discovery.base.conditions import Condition
from discovery.base.model import STATUSES
from discovery.base.syntax import resolv_conf
from discovery.base.system import netlink
from discovery.base.traffic import marks
from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.name_servers import NameServer
from discovery.cli.explain import collect, instances, target
from discovery.cli.explain.diagnosis import diagnose
from discovery.cli.explain.facts import Facts, Gap, HostResolver, Lookup
from discovery.cli.explain.instances import why
from discovery.cli.services import explain_text
from harness.api import cluster_views, service_views
from harness.api.service_views import event, instance_results

ZONE = "cluster.local"
WEB = f"web.default.svc.{ZONE}"
NODES = f"discovery.system.svc.{ZONE}."
SEARCH = (f"default.svc.{ZONE}", f"svc.{ZONE}")


def parse(name):
    return target.parse(
        target.host_of(name), namespace="default", zone=ZONE, namespaces=["default", "prod"], consul_zone="consul"
    )


CHECK = CheckView(type="http", interval=1, timeout=1, success_threshold=1, failure_threshold=1, on_failure="not_ready")
LEADERLESS = cluster_views.cluster(leader=None)


def instance(id="a", status="ready", **fields):
    return service_views.instance(id, status=status, **{"addresses": ("10.0.0.7",)} | fields)


def check(type="http", status="critical", output="status 500", **fields):
    return service_views.check_result(type=type, status=status, output=output, agent="n2", **fields)


def facts_of(*members, name=WEB, port=53, **fields):
    ready = [member for member in members if member.status == "ready"]
    answers = [ResolvedRecord(f"{WEB}.", "A", 5, member.addresses[0]) for member in ready]
    node = instance("n1", addresses=("10.0.0.1",), ports=(PortView("dns", port, "udp"),))
    return Facts(
        parse(name),
        ZONE,
        responses={"A": Resolved("NOERROR" if answers else "NXDOMAIN", answers, stale=False)},
        service=service_views.service(instances=len(members), ready=len(ready)),
        instances=list(members),
        nodes=[node],
        **fields,
    )


def codes(facts):
    return [finding.code for finding in diagnose(facts).findings]


@pytest.mark.parametrize(
    "name", ["web", " Web ", "web.default", "default/web", "web.default.svc", WEB, f"{WEB}.", "web:80", "http://web/x"]
)
def test_spellings_of_a_service_name(name):
    assert replace(parse(name), typed="") == target.Target("service", WEB, namespace="default", service="web")


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.web.prod", {"host": "a", "service": "web", "namespace": "prod"}),
        ("default/web/A:1", {"instance": "A:1"}),
        ("_http._tcp.web", {"port": "http", "protocol": "tcp", "types": ("SRV",), "name": f"_http._tcp.{WEB}"}),
        ("web.defualt", {"kind": "service", "namespace": "defualt"}),
        ("example.com", {"kind": "outside"}),
        ("web.default.", {"kind": "outside"}),
        ("10.0.0.7", {"name": "7.0.0.10.in-addr.arpa", "types": ("PTR",)}),
        ("v1.2.web.service.dc1.consul", {"service": "web", "tags": ("v1.2",), "datacenter": "dc1"}),
        ("_web._v1.consul", {"service": "web", "tags": ("v1",), "types": ("SRV",)}),
        ("_web._tcp.service.dc2.dc.consul", {"service": "web", "tags": (), "datacenter": "dc2"}),
        ("v1.web.service.admin.port.consul", {"service": "web", "tags": ("v1",), "port": "admin", "datacenter": ""}),
        ("web.service.admin.port.dc2.dc.consul", {"service": "web", "port": "admin", "datacenter": "dc2"}),
        ("web.service", {"name": "web.service.consul"}),
        ("consul.service.consul", {"namespace": "system", "service": "discovery"}),
        ("h.example.node.consul", {"kind": "node", "subject": "h.example"}),
        ("shop.query.consul", {"kind": "query", "subject": "shop"}),
        ("web.consul", {"kind": "other"}),
    ],
)
def test_other_names(name, expected):
    assert {field: getattr(parse(name), field) for field in expected} == expected


@pytest.mark.parametrize(
    ("member", "checks", "code", "phrase"),
    [
        (instance(status="draining"), [], "draining", "is draining"),
        (instance(status="maintenance"), [], "maintenance", "in maintenance"),
        (instance(status="maintenance"), [check("maintenance", notes="disk")], "consul_maintenance", "disk"),
        (instance(status="maintenance"), [check("maintenance", scope="node")], "node_maintenance", "node"),
        (instance(status="not_ready"), [], "not_ready", "was set"),
        (instance(status="not_ready", meta={"error": "bad rule"}), [], "reported_error", "reports: bad rule"),
        (instance(status="not_ready"), [check()], "check_failing", "status 500"),
        (instance(status="not_ready"), [check("ttl", output="TTL expired")], "ttl_check_expired", "TTL expired"),
        (instance(status="not_ready", node="e1"), [check(), check("agent")], "agent_failed", "e1"),
        (instance(status="not_ready", checks=(CHECK,)), [check(status="unknown")], "check_pending", "n2"),
    ],
)
def test_verdict_names_why_the_only_instance_is_out_of_dns(member, checks, code, phrase):
    explanation = diagnose(facts_of(member, results={"a": instance_results(*checks)}))
    (finding,) = explanation.findings
    assert (explanation.resolves, finding.severity, finding.code) == (False, "error", code)
    assert phrase in explanation.verdict


def test_remedy_of_a_consul_maintenance_has_the_quoted_service_id():
    result = instance_results(check("maintenance"), consul=ConsulNames("web", "web {1}", "n1"))

    [finding] = diagnose(facts_of(instance(status="maintenance"), results={"a": result})).findings

    assert finding.remedy == "On its host, run: consul maint -disable -service='web {1}'"


@pytest.mark.parametrize(
    ("type", "text"),
    [("ttl", "no output"), ("script", "no output"), ("external", "no output"), ("http", "no result yet")],
)
def test_empty_output_means_no_result_only_for_a_probe(type, text):
    _, reason = why(instance(status="not_ready"), instance_results(check(type, output="")), [])

    assert reason == f"fails a check: c: {text}"


def test_failure_of_a_check_at_another_agent_outlasts_a_drain():
    events = [
        event("check_failed", detail="status 503"),
        event("updated", detail="status not_ready -> draining"),
        event("updated", detail="status draining -> not_ready"),
    ]
    member = instance(status="not_ready", checks=(CHECK,))

    _, reason = why(member, instance_results(check(status="unknown")), events)

    assert reason == "fails a check: status 503"


def test_check_below_its_failure_threshold_is_shown_as_failing():
    name = "http 10.0.0.1:80/"
    probed = check(status="passing", output=f"{name}: timed out", id="checks[0]", name=name)
    explanation = diagnose(facts_of(instance(), results={"a": instance_results(probed)}))
    [finding] = explanation.findings
    assert (explanation.resolves, finding.severity, finding.code) == (True, "warning", "probe_failed")
    assert f"failed its last probe, but is still ready: {name}: timed out" in finding.message
    assert explanation.verdict.endswith(finding.message)
    assert "check passing" not in explain_text.render(explanation)


def test_braked_instance_is_a_warning():
    facts = facts_of(instance(lease=LeaseView("1", 10, 0)), results={"a": instance_results(braked=True)})
    facts.service.braked = 1
    assert (diagnose(facts).resolves, codes(facts)) == (True, ["brake"])
    assert "expired lease" in explain_text.render(diagnose(facts))


def test_last_heartbeat_follows_from_the_time_left():
    facts = facts_of(instance(lease=LeaseView("1", 10, 7.5)))
    assert "last heartbeat 2.5 s ago, 7.5 s left" in explain_text.render(diagnose(facts))


def test_stale_data_is_reported():
    assert codes(facts_of(instance(), cluster=LEADERLESS)) == ["stale"]


def test_verdict_from_stale_data_says_so():
    explanation = diagnose(facts_of(staleness_ms=60_000))
    assert explanation.verdict.endswith("or lags behind it. Its data may be 60 s old.")


def test_verdict_is_open_without_permission_to_resolve():
    explanation = diagnose(Facts(parse("web"), ZONE, gaps=[Gap("the DNS answer", 403, "no permission")]))
    assert explanation.resolves is None
    assert "read:default/web" in explanation.findings[0].remedy


def test_text_of_users_is_escaped():
    results = {"a": instance_results(check(output="\x1b[31mZürich\nerror: forged"))}
    rendered = explain_text.render(diagnose(facts_of(instance(status="not_ready"), results=results)))
    assert r"\x1b[31mZürich\nerror: forged" in rendered
    assert "\x1b" not in rendered


FAILED, FOUND = Lookup(NODES, error="not known"), Lookup(NODES, ("10.0.0.1",))
OURS, OTHER = Lookup(WEB, ("10.0.0.7",)), Lookup(WEB, ("192.0.2.9",))


@pytest.mark.parametrize(
    ("resolver", "port", "expected"),
    [
        (HostResolver(("10.0.0.1",), name=OURS, control=FOUND), 53, ["resolver_ok"]),
        (HostResolver(("10.0.0.1",), name=FAILED, control=FAILED), 8600, ["resolver_port"]),
        (HostResolver(("10.0.0.1",), name=FAILED, control=FAILED), 53, ["resolver_failing"]),
        (HostResolver(("127.0.0.53",), name=FAILED, control=FAILED), 8600, ["resolver_systemd"]),
        (HostResolver(("127.0.0.11",), name=FAILED, control=FAILED), 53, ["resolver_docker"]),
        (HostResolver(("192.0.2.1",), name=FAILED, control=FAILED), 53, ["resolver_elsewhere"]),
        (HostResolver(("192.0.2.1",), name=OTHER, control=OTHER), 53, ["resolver_elsewhere", "resolver_differs"]),
        (HostResolver(("10.0.0.1",), name=OTHER, control=FOUND), 53, ["resolver_differs"]),
        (HostResolver(name=OURS, control=FOUND, short=FAILED), 53, ["search_domain", "resolver_ok"]),
        (HostResolver((), SEARCH, 1, OURS, OTHER, FOUND), 53, ["ndots", "resolver_ok"]),
        (HostResolver((), SEARCH, 4, OURS, OTHER, FOUND), 53, ["search_order", "resolver_ok"]),
        (HostResolver((), SEARCH, 1, OURS, OURS, FOUND), 53, ["resolver_ok"]),
    ],
)
def test_findings_about_the_resolver(resolver, port, expected):
    facts = facts_of(instance(), name="web.default", port=port, host=resolver)
    assert (diagnose(facts).resolves, codes(facts)) == (True, expected)


PODS = cluster_views.cluster(
    members=[cluster_views.member("n1", raft="blue-0.blue-peers.infra.svc.cluster.local:8300")]
)
UNCONNECTED = {"nameservers": ("127.0.0.53",), "name": FAILED, "control": FAILED}


@pytest.mark.parametrize(
    ("cluster", "resolver", "remedy"),
    [
        (PODS, {"is_in_pod": True, "dns_service": Lookup("", ("10.96.0.53",))}, '"forward . 10.96.0.53"'),
        (PODS, {"is_in_pod": True, "dns_service": FAILED}, "`kubectl -n infra get service blue-dns`"),
        (PODS, {}, f"`kubectl -n infra exec -i blue-0 -- discovery explain {WEB}`"),
        (PODS, {"own_edge": (NameServer("e1", "192.0.2.4", 53, is_local=True),)}, "`discovery setup-resolver`"),
        (None, {"is_in_pod": True}, '"forward . 10.0.0.1:53"'),
    ],
    ids=["pod", "pod of another cluster", "laptop", "host with an edge", "pod of nodes on hosts"],
)
def test_remedy_fits_where_the_caller_and_the_nodes_run(cluster, resolver, remedy):
    facts = facts_of(instance(), cluster=cluster, host=HostResolver(**UNCONNECTED, **resolver))
    [finding] = diagnose(facts).findings
    assert remedy in finding.remedy


def test_remedy_for_systemd_resolved_is_the_setup_command():
    facts = facts_of(instance(), host=HostResolver(("127.0.0.53",), name=FAILED, control=FAILED))
    [finding] = diagnose(facts).findings
    assert "`discovery setup-resolver`" in finding.remedy
    assert "`--zone cluster.local --name-server 10.0.0.1:53`" in finding.remedy


def test_cname_that_the_resolver_does_not_follow_is_reported():
    facts = facts_of(instance(), host=HostResolver(("10.0.0.1",), name=FAILED, control=FOUND))
    facts.responses["A"].answers = [ResolvedRecord(f"{WEB}.", "CNAME", 5, "db.example.")]
    assert codes(facts) == ["resolver_cname"]


def test_resolv_conf_is_parsed_as_the_c_library_does():
    conf = "# c\nnameserver 10.0.0.1 # x\r\ndomain old\nsearch A.example. b\noptions rotate ndots:99\nnameserver\n"
    assert resolv_conf.parse(conf, {}) == resolv_conf.ResolvConf(("10.0.0.1",), ("a.example", "b"), 15)
    assert resolv_conf.parse(conf, {"LOCALDOMAIN": "c", "RES_OPTIONS": "ndots:2"}) == resolv_conf.ResolvConf(
        ("10.0.0.1",), ("c",), 2
    )


def test_lookup_that_hangs_times_out(monkeypatch, tmp_path):
    monkeypatch.setattr(collect, "RESOLV_CONF", tmp_path / "absent")
    release = threading.Event()
    try:
        result = collect.inspect_host(facts_of(name="web"), lambda name: release.wait(60) and [], timeout_s=0.01)
    finally:
        release.set()
    assert [(lookup.name, lookup.timed_out) for lookup in (result.name, result.short, result.control)] == [
        (WEB, True),
        ("web", True),
        (NODES, True),
    ]


@pytest.mark.parametrize("seed", range(5))
def test_any_name_gets_a_bounded_explanation_with_a_cause_and_remedies(seed):
    chance = random.Random(seed)
    labels = ["web", "i1", "default", "svc", "_http", "_tcp", "service", "node", "query", "dc", "consul", ZONE]
    for _ in range(300):
        count = chance.choice([0, 1, 3, 50])
        members = [instance(f"i{n}", chance.choice(STATUSES[chance.randrange(2) :])) for n in range(count)]
        name = ".".join(chance.choices(labels, k=chance.randint(1, 5)))
        explanation = diagnose(facts_of(*members, name=name))
        assert len(explanation.instances) <= instances.LISTED_MAX
        assert explain_text.render(explanation).count("\n") < 100
        assert any(finding.severity == "error" for finding in explanation.findings) == (explanation.resolves is False)
        assert all(finding.remedy for finding in explanation.findings if finding.severity != "note"), name


def test_instance_with_a_warning_is_not_in_dns_under_only_passing():
    facts = facts_of(instance(warning=True), name="web.service.consul")
    assert [report.in_dns for report in diagnose(facts).instances] == [True]
    facts.responses["A"] = Resolved("NXDOMAIN", [], stale=False, only_passing=True)
    assert [report.in_dns for report in diagnose(facts).instances] == [False]
    assert codes(facts) == ["only_passing"]


def test_servfail_from_a_loaded_zone_is_a_cname_loop():
    facts = facts_of(instance(addresses=[WEB]))
    facts.responses["A"] = Resolved("SERVFAIL", [], stale=False, zone=ZONE)
    assert codes(facts) == ["cname_loop"]


def test_label_error_of_another_container_is_replaced_by_a_pointer_to_the_log():
    condition = Condition("container_labels", "refuses db-1", "correct it", "advice")

    explanation = diagnose(facts_of(conditions={"e1": [condition, condition]}))

    missing, refused = explanation.findings
    assert "db-1" not in explanation.verdict + refused.message
    assert "log on e1" in refused.remedy
    assert missing.remedy.startswith("If it is a container")


def test_expiry_behind_a_service_address_is_named_before_another_instance_is_advised():
    expiry = event("expired", "db-1", time="12:00")
    answer = ResolvedRecord(f"{WEB}.", "A", 1, "10.210.255.1")
    facts = facts_of(events=[expiry])
    facts.service = service_views.service(address=answer.data, service_address=True)
    facts.responses["A"] = Resolved("NOERROR", [answer], stale=False)

    explanation = diagnose(facts)

    assert "db-1, expired" in explanation.verdict
    assert "discovery status" in explanation.findings[0].remedy


def test_rejection_of_another_container_is_not_given_as_the_cause():
    condition = Condition("registration", "refuses db-1", "correct it", "problem")

    _, refused = diagnose(facts_of(conditions={"e1": [condition]})).findings

    assert refused.message.startswith("This may concern only other services")


def test_unready_container_is_named_with_its_host_and_log():
    meta = {"container.id": "a", "container.name": "web-1", "container.engine": "/run/docker.sock"}

    [finding] = diagnose(facts_of(instance(status="not_ready", host="e1", meta=meta))).findings

    assert finding.code == "not_ready"
    assert "container web-1 on e1" in finding.message
    assert "HEALTHCHECK" in finding.remedy
    assert "journalctl -u 'discovery*'" in finding.remedy


def test_condition_of_a_host_is_shown_if_it_can_concern_the_name():
    conditions = {"e1": [Condition("engine", "has no engine", "start it", "problem")]}

    assert "host_condition" in codes(facts_of(conditions=conditions))
    assert "host_condition" in codes(facts_of(instance(host="e1"), conditions=conditions))
    assert "host_condition" not in codes(facts_of(instance(host="e2"), conditions=conditions))


@pytest.mark.parametrize("status", ["ready", "draining"])
def test_verdict_says_that_the_nodes_refuse_the_token_of_the_edge(status):
    condition = Condition("token", "has a revoked token", "join again", "problem")
    cluster = cluster_views.cluster(node="e1", leader=None, conditions=[condition])

    explanation = diagnose(facts_of(instance(status=status), cluster=cluster, conditions={"e1": [condition]}))

    assert "has a revoked token" in explanation.verdict
    assert [finding.code for finding in explanation.findings if "revoked" in finding.message] == ["edge_token"]


def test_remedy_ends_each_hold_of_an_instance():
    held = instance(status="maintenance", host="e1", holds=("drain", "host_maintenance"))
    [finding] = diagnose(facts_of(held)).findings
    assert finding.code == "host_maintenance"
    assert finding.remedy == "Run: discovery undrain default/web/a && discovery maintenance off --host e1"


@pytest.mark.parametrize(
    ("place", "argument"), [({"node": "rack 1;$x"}, "'rack 1;$x'"), ({"addresses": ["10.0.0.9"]}, "10.0.0.9")]
)
def test_remedy_for_a_host_drain_can_be_pasted_into_a_shell(place, argument):
    held = instance(status="draining", holds=("host_drain",), **place)
    [finding] = diagnose(facts_of(held)).findings
    assert finding.remedy == f"Run: discovery undrain --host {argument}"


def test_hold_without_an_instance_is_shown():
    absent = InstanceHolds(
        "default", "web", "b", ("maintenance",), None, None, is_registered=False, host="", addresses=()
    )
    [finding] = diagnose(facts_of(instance(), holds=[absent])).findings
    assert finding.message == "Instance b is not registered, but has an operator's hold: maintenance."


@pytest.mark.parametrize(
    ("planned", "cause", "remedy"),
    [(False, "a, was lost (exit status 3) at", "Read its log"), (True, "a, was deregistered at", "Register it again")],
)
def test_failed_command_is_told_from_a_planned_stop(planned, cause, remedy):
    removal = event("deregistered", time="2026-01-01T00:00:00Z", detail="exit status 3", planned=planned)
    [finding] = diagnose(facts_of(events=[removal])).findings
    assert cause in finding.message
    assert finding.remedy.startswith(remedy)


def test_service_that_left_with_its_agent_has_failed_no_check():
    removal = event("check_failed", detail="its agent was removed or replaced")
    [finding] = diagnose(facts_of(events=[removal])).findings
    assert "its agent left the cluster" in finding.message
    assert "start it" in finding.remedy


@pytest.mark.parametrize("status", ["draining", "maintenance"])
def test_only_the_client_ends_a_status_that_it_has_set(status):
    [finding] = diagnose(facts_of(instance(status=status, status_reported=True))).findings
    assert "Run:" not in finding.remedy
    assert "set the status ready" in finding.remedy


def test_crash_loop_is_reported_while_the_name_resolves():
    crash = event("container_died", time="2026-01-01T00:00:00Z", detail="exit 1", planned=False)
    [finding] = diagnose(facts_of(instance(), events=[crash], crashes=8)).findings
    assert finding.code == "crash_loop"
    assert "8 times" in finding.message
    assert "exit 1" in finding.message


def test_verdict_separates_its_reasons_with_periods():
    facts = facts_of(instance(status="not_ready"), cluster=LEADERLESS)
    assert "not_ready. " in diagnose(facts).verdict


def test_failed_lookup_names_the_silent_name_server(monkeypatch):
    monkeypatch.setattr(netlink, "addresses", list)
    facts = facts_of(instance("i1"))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        network = HostNetwork(name_servers=(f"127.0.0.1:{silent.getsockname()[1]}",))
        facts.agents = [cluster_views.agent("e1", network=network)]
        facts.host = collect.inspect_host(facts, lambda name: [], timeout_s=0.05)
    assert "resolver_unanswered" in [finding.code for finding in diagnose(facts).findings]


def test_host_behind_a_load_balancer_is_told_to_use_its_edge(monkeypatch, tmp_path):
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.53\n")
    monkeypatch.setattr(collect, "RESOLV_CONF", tmp_path / "resolv.conf")
    monkeypatch.setattr(netlink, "addresses", list)
    monkeypatch.setattr(collect.dns_probe, "failures", lambda servers, _: dict.fromkeys(servers, "no response"))
    member = cluster_views.member(external_url="https://lb.example:443")
    facts = facts_of(instance("i1"), cluster=cluster_views.cluster(members=[member]))
    facts.nodes = [instance("n1")]
    facts.agents = [
        cluster_views.agent("e1", network=HostNetwork(name_servers=("127.0.0.1:8600",))),
        cluster_views.agent("n1", network=HostNetwork(("192.0.2.1",), name_servers=("192.0.2.1:53",))),
    ]

    facts.host = collect.inspect_host(facts, lambda name: [])

    assert [server.host for server, _ in facts.host.dns_failures] == ["e1"]
    assert "Run `discovery setup-resolver` as root." in [finding.remedy for finding in diagnose(facts).findings]


@pytest.mark.parametrize(("mark", "reason"), marks.REASONS.items())
def test_each_mark_is_in_the_verdict_and_has_a_remedy(mark, reason):
    explanation = diagnose(facts_of(instance(suspect=mark)))
    [finding] = explanation.findings
    assert f"Instance a is suspect, because {reason}" in explanation.verdict
    assert finding.code == f"suspect_{mark}"
    assert "ready, 1 of them suspect" in explain_text.render(explanation)
    assert finding.remedy


def test_maintenance_of_a_host_does_not_hide_another_cause():
    assert codes(facts_of(maintenance_hosts=["w1"])) == ["no_service", "host_maintenance"]


def test_text_starts_with_the_cause_and_leaves_the_resolver_to_verbose():
    resolver = HostResolver(("192.0.2.1",), name=FAILED, short=FAILED, control=FAILED)
    explanation = diagnose(facts_of(instance(status="draining"), name="web", host=resolver))

    text = explain_text.render(explanation)

    assert text.split("\n\n")[1].startswith("Findings:\n  error: Instance a is draining\n    Run: discovery undrain")
    assert "192.0.2.1" not in text
    assert "--verbose" in text
    assert "/etc/resolv.conf has 192.0.2.1" in explain_text.render(explanation, verbose=True)


def test_resolver_keeps_its_finding_if_it_is_the_cause():
    resolver = HostResolver(("192.0.2.1",), name=FAILED, short=FAILED, control=FAILED)
    text = explain_text.render(diagnose(facts_of(instance(), name="web", host=resolver)))
    assert "/etc/resolv.conf has 192.0.2.1" in text
    assert "search domain" not in text


def test_resolver_gets_little_time_if_the_cluster_has_no_answer():
    without_answer = collect.lookup_timeout_s(facts_of(), is_thorough=False)
    with_answer = collect.lookup_timeout_s(facts_of(instance()), is_thorough=False)
    assert without_answer < with_answer < collect.lookup_timeout_s(facts_of(), is_thorough=True)
