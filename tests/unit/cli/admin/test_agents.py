"""Agents in ``discovery members`` and ``discovery status``, and ``discovery settings``."""

import json

import pytest

from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.base.access import host_tokens
from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.projects import ContainerService
from discovery.cli.explain.cluster.diagnosis import diagnose
from discovery.cli.explain.cluster.facts import ClusterFacts, NodeReport
from harness.api import cluster_views as views
from harness.api.filled import filled

MEMBER = views.member("n1", role="leader", applied=9)
STATUS = views.cluster(revision=9, members=[MEMBER])
CLUSTER = views.as_json(STATUS)


def agent(name, role="edge", status="alive", lag=0, **more):
    fields = {"address": "10.0.0.4", "version": "0.12.0", "last_contact_ms": 700}
    return views.agent(name, role=role, status=status, lag_revisions=lag, **fields, **more)


def listing(agents):
    return views.as_json(views.agents(*agents))


AGENTS = [agent("n1", "node"), agent("web-1", lag=3), agent("web-2", status="failed", lag=None)]
NO_OUTAGES = (200, views.as_json(views.syncs())), (200, views.as_json(views.outages())), (404, {})


def test_members_lists_edges_with_their_lag(cli, server):
    server.respond_with((200, CLUSTER), (200, listing(AGENTS)))
    assert cli("members").stdout.partition("\n\n")[2].splitlines() == [
        "EDGE   ALIVE  ADDRESS   LAG  LAST CONTACT  VERSION",
        "web-1  yes    10.0.0.4  3    700 ms ago    0.12.0",
        "web-2  no     10.0.0.4  -    700 ms ago    0.12.0",
    ]
    server.respond_with((200, CLUSTER), (200, listing(AGENTS)))
    assert json.loads(cli("members", "--json").stdout) == views.as_json({"members": [MEMBER], "agents": AGENTS})


def test_members_passes_on_the_fields_and_the_roles_of_a_newer_server(cli, server):
    member = views.as_json(MEMBER) | {"role": "witness", "rack": "r1"}
    edge = views.as_json(agent("web-1", status="leaving")) | {"rack": "r2"}
    responses = (200, CLUSTER | {"members": [member]}), (200, listing([]) | {"agents": [edge]})

    server.respond_with(*responses)
    assert "n1      witness  yes" in cli("members").stdout

    server.respond_with(*responses)
    assert json.loads(cli("members", "--json").stdout) == {"members": [member], "agents": [edge]}


def test_members_works_if_the_agents_cannot_be_listed(cli, server):
    server.respond_with((200, CLUSTER), (403, {"detail": "no permission"}))
    result = cli("members")
    assert (result.exit_code, len(result.stdout.splitlines())) == (0, 2)


@pytest.mark.parametrize(
    ("response", "code", "text"),
    [
        ((204, b""), 0, "removed web-2"),
        ((409, {"detail": "web-2 is alive"}), 1, "web-2 is alive"),
        ((404, {"detail": "no such agent"}), 1, "web-2 is not a member"),
    ],
)
def test_members_remove_also_removes_an_edge(cli, server, response, code, text):
    server.respond_with((404, {"detail": "web-2 is not a member"}), (200, listing(AGENTS)), response)
    result = cli("members", "remove", "web-2")
    assert (result.exit_code, server.requests[-1].path) == (code, "/api/v1/agents/web-2")
    assert text in result.output


def test_members_remove_lists_the_services_of_a_running_edge_and_asks(cli, server):
    instances = filled(Instances, {"instances": [filled(InstanceView, {"namespace": "shop", "service": "db"})]})
    server.respond_with((404, {}), (200, listing(AGENTS)), (200, instances | {"next": ""}))
    result = cli("members", "remove", "WEB-1")
    assert result.exit_code == 1
    assert "shop/db" in result.stderr
    assert [request.method for request in server.requests] == ["DELETE", "GET", "GET"]


def test_members_remove_takes_a_running_edge_with_yes(cli, server):
    server.respond_with((404, {}), (204, b""))
    assert "removed web-1" in cli("members", "remove", "web-1", "--yes").stdout


def test_status_lists_edges(cli, server):
    probe = (200, {}), (200, CLUSTER), (200, b"")
    server.respond_with((200, CLUSTER), *probe, (200, listing(AGENTS)), *NO_OUTAGES)
    result = cli("status")
    assert result.exit_code == 1, result.output
    assert "web-1  yes    10.0.0.4  3" in result.stdout
    assert "If its host is gone, run `discovery members remove web-2`" in result.stdout
    assert "failed hosts: web-2\n-> `discovery events --since 1h`" in result.stdout


def test_status_names_the_containers_of_a_failed_host_whose_instances_have_expired(cli, server):
    network = HostNetwork(container_services=(ContainerService("shop", "db"), ContainerService("shop", "web")))
    agents = [*AGENTS[:2], agent("web-2", status="failed", lag=None, network=network)]
    probe = (200, {}), (200, CLUSTER), (200, b"")
    server.respond_with((200, CLUSTER), *probe, (200, listing(agents)), *NO_OUTAGES)

    assert "failed hosts: web-2\nweb-2 had containers of shop/db, shop/web\n" in cli("status").stdout


def test_status_lists_the_tokens_of_hosts_that_are_gone(cli, server, monkeypatch):
    monkeypatch.setenv("DISCOVERY_TOKEN", "operator-n1.secret")
    rules = dict.fromkeys(("operator-n1", "operator-n9"), host_tokens.NODE_RULES)
    rules |= dict.fromkeys(("joined-edge-web-1", "joined-edge-web-9"), host_tokens.EDGE_RULES)
    tokens = views.tokens(*(views.token(name, allow=allow) for name, allow in rules.items()))
    probe = (200, {}), (200, CLUSTER), (200, b"")
    server.respond_with((200, CLUSTER), *probe, (200, listing(AGENTS[:2])), (200, views.as_json(tokens)), *NO_OUTAGES)
    result = cli("status")
    assert result.exit_code == 0, result.output
    assert "2 valid tokens of hosts that are gone: joined-edge-web-9, operator-n9" in result.stdout


def test_failed_edge_is_a_problem_and_a_lagging_one_is_advice():
    view = ClusterFacts(STATUS, [NodeReport("n1", cluster=STATUS)], [*AGENTS, agent("web-3", lag=5_000)])
    findings = [(finding.kind, finding.node) for finding in diagnose(view) if finding.node.startswith("web")]
    assert findings == [("problem", "web-2"), ("advice", "web-3")]


@pytest.mark.parametrize(
    ("contacted", "earlier", "cause"),
    [
        ([], [], "follows only nodes that are gone (all were replaced"),
        (["n1"], [], "has stopped contacting"),
        ([], ["n1"], "has stopped contacting"),
    ],
)
def test_cause_of_a_failed_edge(contacted, earlier, cause):
    edge = agent("e", status="failed", contacted_nodes=contacted, earlier_nodes=earlier)
    view = ClusterFacts(STATUS, [NodeReport("n1", cluster=STATUS)], [edge])
    assert [finding.what[: len(cause)] for finding in diagnose(view) if finding.node == "e"] == [cause]


def test_settings_refuses_cluster_wide_ids_without_a_request(cli, server):
    result = cli("settings", "--consul-ids", "cluster")
    assert result.exit_code == 2
    assert "cluster-wide Consul IDs are no longer supported" in result.stderr
    assert server.requests == []


def test_settings_sends_only_the_given_options(cli, server):
    server.respond_with((200, {"consul_ids": "agent", "consul_zone": False}))
    assert cli("settings").stdout == "consul_ids   agent\nconsul_zone  false\n"
    assert cli("settings", "--consul-ids", "Agent").exit_code == 0
    assert cli("settings", "--no-consul-zone").exit_code == 0
    assert [request.method for request in server.requests] == ["GET", "PUT", "PUT"]
    assert [request.json() for request in server.requests[1:]] == [{"consul_ids": "agent"}, {"consul_zone": False}]
