"""Commands let the server filter instances, and select the same ones if it cannot."""

from __future__ import annotations

import json

import pytest

UNKNOWN = (400, {"errors": [{"field": "host", "rule": "is unknown"}]})
NO_HOLDS = (404, {})


def instance(id, host):
    names = {"namespace": "default", "service": "web", "id": id}
    return names | {"host": host, "addresses": ["10.0.0.1"], "status": "ready", "lease": None}


MINE, OTHER = instance("mine", "h1"), instance("other", "h2")


@pytest.mark.parametrize(
    ("arguments", "query"),
    [
        ("--host h1", "host=h1"),
        ("--namespace shop", "namespace=shop"),
        ("--status critical", "impaired=true"),
        ("--meta a=b", "meta=a%3Db"),
        ("--address 10.0.0.1", "address=10.0.0.1"),
        ("web mine", "id=mine"),
    ],
)
def test_instances_sends_its_filter_in_one_request(server, cli, arguments, query):
    server.respond_with((200, {"instances": []}))
    assert cli("instances", "--json", *arguments.split()).exit_code == 0
    [request] = server.requests
    assert set(request.path.partition("/instances?")[2].split("&")) == {query, "service_address=true"}


def test_instances_filters_for_an_old_server(server, cli):
    server.respond_with(UNKNOWN, (200, {"instances": [MINE, OTHER]}))
    assert json.loads(cli("instances", "--json", "--host", "h1").stdout)["instances"] == [MINE]


def test_drain_spares_other_hosts_when_an_old_server_serves_the_second_page(server, cli):
    first_page = (200, {"instances": [MINE], "next": "default/web/mine"})
    second_page = (200, {"instances": [OTHER]})
    server.respond_with(NO_HOLDS, first_page, UNKNOWN, second_page, (200, MINE | {"status": "draining"}))

    assert cli("drain", "--host", "h1").exit_code == 0

    assert "host=h1" in server.requests[1].path
    [write] = [request for request in server.requests if request.method == "PUT"]
    assert "/instances/mine/" in write.path
