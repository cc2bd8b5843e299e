"""``discovery status``: it queries every node and prints its findings as text or JSON."""

import contextlib
import json
import socket
from collections.abc import Callable, Iterator
from email.utils import formatdate
from typing import Any

import pytest
from click.testing import CliRunner, Result

from discovery.api.schema.responses.holds import Holds
from discovery.api.schema.responses.problems import Fault, ProblemView
from discovery.base.conditions import Condition
from discovery.base.feature_levels import REMEDY
from discovery.base.traffic import marks
from discovery.cli.admin import node_probes, status
from discovery.cli.explain.cluster.facts import ClusterFacts
from discovery.cli.root import group
from discovery.cli.setup.firewall import check
from discovery.cli.setup.layout import Layout
from harness.api import cluster_views as views
from harness.fakes import http_server

METRICS = b"""# TYPE discovery_dns_stale gauge
discovery_dns_stale{worker="0"} 0.0
"""
UNLISTED = (404, {})  # for the lists that the command can do without
Cli = Callable[..., Result]


@pytest.fixture
def cluster_status(server: http_server.Server, second_server: http_server.Server) -> dict[str, Any]:
    """Return the cluster status that both fake nodes report. The third node is down."""
    urls = {"n1": "http://127.0.0.1:2", "n2": second_server.url, "n3": "http://127.0.0.1:1"}
    members = [views.member(id, http=url, alive=id != "n3", applied=9, version="1") for id, url in urls.items()]
    upstream = Condition("upstream", "gets no response", "check it", "advice")
    return views.as_json(views.cluster(leader="n2", term=7, revision=44, members=members, conditions=[upstream]))


def not_ready(check: str, reason: str) -> dict[str, Any]:
    """Return the body of a failed ``/readyz``."""
    return views.as_json(ProblemView("about:blank", "Unavailable", 503, "not ready", [Fault(check, reason, None)]))


def queue_probe(server: http_server.Server, cluster_status: dict[str, Any], *ready: Any, first: bool = False) -> None:
    """Queue the responses to a probe. ``ready`` is the status and body of ``/readyz``.

    ``first`` adds the initial request for the cluster status.
    """
    date = {"Date": formatdate()}
    probe = (*(ready or (200, {})), date), (200, cluster_status), (200, METRICS)
    server.respond_with(*[(200, cluster_status)] * first, *probe, UNLISTED)


def test_status_probes_every_node_and_prints_remedies(
    cli: Cli, server: http_server.Server, second_server: http_server.Server, cluster_status: dict[str, Any]
) -> None:
    queue_probe(server, cluster_status, first=True)
    queue_probe(second_server, cluster_status | {"node": "n2"}, 503, not_ready("dns_workers", "worker 1 is behind"))
    result = cli("status")
    assert result.exit_code == 1, result.output
    assert "n1    follower  yes    44" in result.stdout
    assert "problem  n2 is not ready (dns_workers): worker 1 is behind\n" in result.stdout
    assert "problem  n3 is down: http://127.0.0.1:1: Connection refused\n         -> start it" in result.stdout
    assert "advice   n1 gets no response\n         -> check it" in result.stdout
    assert result.stdout.startswith("running, but needs attention: 3 problems\n")
    paths = [request.path for request in second_server.requests]
    assert paths == ["/readyz", "/api/v1/cluster", "/metrics?per_service=false"]


def test_api_on_another_hosts_loopback_is_only_advice(
    cli: Cli, server: http_server.Server, second_server: http_server.Server, cluster_status: dict[str, Any]
) -> None:
    """The same loopback URL reaches a different node on this host."""
    del cluster_status["members"][2]
    queue_probe(server, cluster_status, first=True)
    queue_probe(second_server, cluster_status)
    result = cli("status")
    assert result.exit_code == 0, result.output
    assert (
        "advice   n2 is connected to the cluster, but its HTTP API is not reachable from this host: "
        f"{second_server.url} is a loopback address, reachable only on that node's host"
    ) in result.stdout


def test_status_json_has_the_findings_and_the_cluster(
    cli: Cli, server: http_server.Server, cluster_status: dict[str, Any]
) -> None:
    alone = cluster_status | {"leader": "n1", "members": cluster_status["members"][:1]}
    queue_probe(server, alone, first=True)
    result = cli("status", "--json")
    report = json.loads(result.stdout)
    assert result.exit_code == 0
    assert report["healthy"]
    assert report["verdict"] == "healthy, with 2 pieces of advice"
    assert {finding["kind"] for finding in report["findings"]} == {"advice"}
    assert (report["ready"], report["missing"], report["leader"]) == (True, [], "n1")


def test_status_json_passes_on_the_fields_of_a_newer_server(cli, server, cluster_status):
    new = {"rack": "r1"}
    alone = cluster_status | {"leader": "n1", "members": [cluster_status["members"][0] | new]} | new
    agent = views.as_json(views.agent("n1", role="node")) | new
    outages = views.as_json(views.outages(views.outage("shop", "cart", state="flapping"))) | new
    holds = views.as_json(Holds([], [], is_supported=True)) | new
    probe = [(200, alone), (200, {}), (200, alone), (200, METRICS)]
    agents = views.as_json(views.agents()) | {"agents": [agent]}
    server.respond_with(*probe, (200, agents), UNLISTED, (200, outages), UNLISTED, (200, holds))

    report = json.loads(cli("status", "--json").stdout)

    assert report.items() >= alone.items()
    assert report["agents"] == [agent]
    assert report["outages"] == outages
    assert report["holds"] == holds


@pytest.mark.parametrize("ready", [True, False])
def test_status_checks_an_edge_but_does_not_list_it_as_a_node(
    cli: Cli, server: http_server.Server, second_server: http_server.Server, cluster_status: dict[str, Any], ready: bool
) -> None:
    edge_view = cluster_status | {"node": "e1", "members": cluster_status["members"][1:2]}
    problem = not_ready("nodes", "it follows none")
    queue_probe(second_server, cluster_status | {"node": "n2"})
    queue_probe(server, edge_view, *((200, {}) if ready else (503, problem)), first=True)
    result = cli("status", "--json")
    assert result.exit_code == (not ready), result.output
    assert json.loads(result.stdout)["ready"] is ready
    queue_probe(server, edge_view, first=True)
    table = cli("status").stdout.split("\n\n")[-2]
    assert [line.split()[0] for line in table.splitlines()] == ["NODE", "n2"]


def test_status_escapes_control_characters(
    cli: Cli, server: http_server.Server, cluster_status: dict[str, Any]
) -> None:
    cluster_status["members"] = [cluster_status["members"][0] | {"problem": "\x1b[2Jgone"}]
    queue_probe(server, cluster_status, first=True)
    assert "cannot write: \\x1b[2Jgone" in cli("status").stdout


@pytest.mark.parametrize("command", [("status",), ("leader",), ("members",)])
def test_view_of_a_partitioned_node_is_not_used(
    server: http_server.Server,
    second_server: http_server.Server,
    cluster_status: dict[str, Any],
    command: tuple[str, ...],
) -> None:
    """An operator who trusted that view might start a second cluster next to one that still accepts writes."""
    del cluster_status["members"][2]
    members = [member | {"alive": member["id"] == "n1", "http": ""} for member in cluster_status["members"]]
    queue_probe(server, cluster_status | {"leader": None, "members": members}, first=True)
    if command == ("members",):
        second_server.respond_with((200, cluster_status | {"node": "n2"}), UNLISTED)
    else:
        queue_probe(second_server, cluster_status | {"node": "n2"}, first=True)
    both = {"DISCOVERY_SERVER": f"{server.url},{second_server.url}"}
    result = CliRunner().invoke(group, list(command), env=both)
    assert "n2" in result.stdout
    assert "BROKEN" not in result.stdout
    assert second_server.requests[0].path == "/api/v1/cluster"


def test_status_exits_1_when_no_server_is_reachable(cli: Cli) -> None:
    result = cli("status", "--server", "http://127.0.0.1:1")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "Connection refused" in result.stderr


def test_status_lists_down_services_and_failing_syncs_without_failing(
    cli: Cli, server: http_server.Server, cluster_status: dict[str, Any]
) -> None:
    alone = cluster_status | {"leader": "n1", "members": cluster_status["members"][:1]}
    sync = views.sync("consul/old", reason="cannot write web")
    cart = views.outage("shop", "cart", lost=2, crashes=8)
    date = {"Date": formatdate()}
    probe = [(200, alone), (200, {}, date), (200, alone), (200, METRICS)]
    lists = views.as_json([views.agents(), views.syncs(sync), views.outages(cart, down=1, degraded=3, drained=1)])
    server.respond_with(*probe, *((200, body) for body in lists), UNLISTED)
    result = cli("status")
    assert result.exit_code == 0, result.output
    assert "has a failing sync, consul/old: cannot write web\n         -> run `discovery sync status`" in result.stdout
    verdict, services, *_ = result.stdout.split("\n\n")
    assert verdict.startswith("1 service is down, 3 services are degraded, 1 service is drained; the cluster itself")
    assert "healthy" not in result.stdout
    assert services.startswith("services: 1 down, 3 degraded, 1 drained\n")
    assert "shop/cart  down   0      0        0          2\nand 4 more" in result.stdout
    assert "shop/cart is in a crash loop: it has crashed 8 times" in result.stdout
    assert "`discovery explain shop/cart`" in result.stdout
    assert "`discovery service dismiss shop/cart`" in result.stdout


@pytest.mark.parametrize(
    ("outages", "line"),
    [
        ((404, {}), "services: not checked, because"),
        ((200, views.as_json(views.outages(is_partial=True))), "this token may read"),
    ],
)
def test_status_says_what_it_cannot_check(cli, server, cluster_status, outages, line):
    alone = cluster_status | {"leader": "n1", "members": cluster_status["members"][:1]}
    probe = [(200, alone), (200, {}, {"Date": formatdate()}), (200, alone), (200, METRICS)]
    lists = views.as_json([views.agents(), views.syncs()])
    server.respond_with(*probe, *((200, body) for body in lists), outages, UNLISTED)

    assert line in cli("status").stdout


def test_status_names_a_server_that_is_too_old(cli, server, cluster_status):
    member = cluster_status["members"][0] | {"level": 6, "version": "0.1.0"}
    queue_probe(server, cluster_status | {"leader": "n1", "level": 6, "members": [member]}, first=True)

    result = cli("status")

    assert result.exit_code == 1
    assert "problem  n1 is older than 0.12.0" in result.stdout
    assert f"-> {REMEDY}" in result.stdout


def test_lists_that_do_not_fit_do_not_hide_that_a_server_is_too_old(cli, server, cluster_status):
    old = cluster_status | {"leader": "n1", "members": [cluster_status["members"][0] | {"level": 14}]}
    server.respond_with((200, old), (200, {}), (200, old), (200, METRICS), (200, {"agents": [{"name": "n1"}]}))

    assert "problem  n1 is older than 0.12.0" in cli("status").stdout


@pytest.mark.parametrize(("mark", "reason"), marks.REASONS.items())
def test_suspect_instances_are_listed_and_keep_the_exit_code(cli, server, cluster_status, mark, reason):
    suspect = {"namespace": "shop", "service": "web", "id": "a", "suspect": mark}
    alone = cluster_status | {"leader": "n1", "members": cluster_status["members"][:1]}
    queue_probe(server, alone | {"suspects": {"count": 3, "instances": [suspect]}}, first=True)
    result = cli("status")
    assert result.exit_code == 0
    assert f"shop/web/a  {reason}\nand 2 more\n-> shop/web/a: " in result.stdout


def test_service_that_is_away_with_its_host_is_named(cli, server, cluster_status):
    alone = cluster_status | {"leader": "n1", "members": cluster_status["members"][:1]}
    db = views.outage("default", "db", state="drained", maintenance_hosts=["w1"])
    probe = [(200, alone), (200, {}), (200, alone), (200, METRICS)]
    lists = views.as_json([views.agents(), views.syncs(), views.outages(db, drained=1)])
    server.respond_with(*probe, *((200, body) for body in lists), UNLISTED)

    result = cli("status")

    assert result.exit_code == 0
    assert result.stdout.startswith("1 service is away for maintenance; the cluster itself works")
    assert "default/db is away with the host w1, which is in maintenance" in result.stdout


@pytest.fixture
def silent_url() -> Iterator[str]:
    """Return the URL of a port that drops new connections, because its accept queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        address = listener.getsockname()
        with contextlib.closing(socket.create_connection(address)):
            yield f"http://127.0.0.1:{address[1]}"


def queue_cut_off_edge(
    server: http_server.Server, cluster_status: dict[str, Any], node_url: str, **fields: Any
) -> None:
    members = [cluster_status["members"][0] | {"http": node_url}]
    edge = cluster_status | {"node": "e1", "leader": None, "members": members}
    problem = not_ready("leader", "no contact with a node that has a leader for 9 s")
    probe = [(503, problem), (200, edge), (200, b"discovery_quota_limit 1\n")]
    server.respond_with((200, edge | fields), *probe, (200, views.as_json(Holds([], [], is_supported=True))))


@pytest.mark.parametrize("is_silent", [True, False])
def test_cut_off_edge_is_asked_nothing_that_it_would_forward(
    cli, server, cluster_status, silent_url, monkeypatch, is_silent
):
    monkeypatch.setattr(status, "HANDSHAKE_TIMEOUT_S", 0.1)
    queue_cut_off_edge(server, cluster_status, silent_url if is_silent else "http://127.0.0.1:1")

    result = cli("status")

    assert result.exit_code == 1
    assert result.stdout.startswith("BROKEN as seen from this host, whose edge is cut off")
    paths = {each.path for each in server.requests}
    assert paths == {"/api/v1/cluster", "/readyz", "/metrics?per_service=false", "/api/v1/holds"}


def test_edge_that_restarted_during_a_cut_shows_no_term_level_or_nodes(cli, server, cluster_status):
    queue_cut_off_edge(server, cluster_status, "http://127.0.0.1:1", members=[], term=0, level=0)

    lines = [line.split() for line in cli("status").stdout.splitlines()]

    assert ["term", "-"] in lines
    assert ["level", "-"] in lines
    assert list(status.HEADINGS) not in lines


@pytest.mark.parametrize(
    ("conditions", "probed"), [([], ["e1"]), ([Condition("lag", "is behind", "wait")], ["n1", "e1"])]
)
def test_silent_nodes_get_their_full_timeout_only_behind_a_slow_link(
    cli, server, cluster_status, silent_url, monkeypatch, conditions, probed
):
    ids = []
    probe = node_probes._probe
    monkeypatch.setattr(node_probes, "_probe", lambda id, *rest: ids.append(id) or probe(id, *rest))
    monkeypatch.setattr(status, "HANDSHAKE_TIMEOUT_S", 0.1)
    monkeypatch.setattr("discovery.client.http.CONNECT_TIMEOUT_S", 0.5)
    queue_cut_off_edge(server, cluster_status, silent_url, conditions=views.as_json(conditions))

    cli("status")

    assert ids == probed


def test_root_on_a_host_of_the_cluster_checks_its_firewalls(tmp_path, monkeypatch):
    layout = Layout(tmp_path, tmp_path / "data")
    layout.config.write_text(f'id = "n1"\ndata_dir = "{layout.data_dir}"\n')
    monkeypatch.setattr(status, "default_layout", lambda **_: layout)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(check, "of_host", lambda _, members, agents: [members[0].raft, agents[0].address])
    member, agent = views.member("n1"), views.agent("n1")
    facts = ClusterFacts(views.cluster(members=[member]), [], agents=[agent])

    assert status._check_firewall(facts) == ("n1", [member.raft, agent.address])
