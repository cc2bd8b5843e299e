"""Maintenance, deregistration and the brake of an edge's services, in DNS and both APIs of real processes."""

from contextlib import closing

import pytest

from harness.cluster.cli import run_cli
from harness.waiting import eventually


def cli(agent, *arguments):
    return run_cli(*arguments, "--server", agent.url, env={"DISCOVERY_TOKEN": agent.token}).stdout


def put(agent, path, body=None):
    response = agent.request("PUT", path, body)
    assert response.status in (200, 201), response.body
    return response


def served(agent, name):
    """Return how many instances DNS and the Consul API offer."""
    passing = agent.request("GET", f"/v1/health/service/{name}?passing").json()
    return len(agent.query(f"{name}.service.consul.").addresses), len(passing)


def test_operator_commands_reach_the_consul_clients_of_an_edge(secured, node):
    service = {"Name": "m", "Address": "10.0.0.7", "Check": {"TTL": "10m", "Status": "passing"}}
    with closing(secured.join()) as edge:
        eventually(lambda: edge.request("PUT", "/v1/agent/service/register", service).status == 200)
        cli(edge, "maintenance", "on", "--address", "10.0.0.7")
        put(edge, "/v1/agent/service/register", service)
        eventually(lambda: served(edge, "m") == served(node, "m") == (0, 0))
        put(edge, "/v1/agent/service/maintenance/m?enable=true")
        assert "consul maint -disable" in cli(edge, "maintenance", "off", "m", "m")
        put(edge, "/v1/agent/service/maintenance/m?enable=false")
        eventually(lambda: served(edge, "m") == served(node, "m") == (1, 1))
        cli(edge, "deregister", "m", "m")
        assert edge.request("PUT", "/v1/agent/check/pass/service:m").status == 404
        eventually(lambda: node.request("GET", "/api/v1/kv/consul/service/m/m").status == 404)


@pytest.mark.long
def test_brake_keeps_one_service_of_a_dead_host_until_it_times_out(secured, node):
    put(node, "/api/v1/namespaces/default/services/only", {"min_healthy": 0.5, "brake_timeout": 15})
    with closing(secured.join(id="e2")) as edge:
        eventually(lambda: edge.request("PUT", "/v1/agent/service/register", {"Name": "only"}).status == 200)
        put(edge, "/v1/agent/service/register", {"Name": "other"})
        session = put(edge, "/v1/session/create").json()["ID"]
        assert put(edge, f"/v1/kv/lock?acquire={session}").json() is True
        edge.kill()
    eventually(lambda: "Session" not in node.request("GET", "/v1/kv/lock").json()[0], 60)
    eventually(lambda: (served(node, "only"), served(node, "other")) == ((1, 1), (0, 0)))
    eventually(lambda: served(node, "only") == (0, 0), 60)
    assert node.request("GET", "/api/v1/namespaces/default/services/only").json()["braked"] == 0
