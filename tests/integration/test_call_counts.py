"""The counts of 100 simulated edges, which use three real nodes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from discovery.base.traffic.calls import HEADER
from harness.cluster.nodes import running_cluster
from harness.waiting import eventually

EDGES = 100
SERVICES = 50


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("calls")) as cluster:
        cluster.leader()
        yield list(cluster)


def register(node, name):
    body = {"address": f"10.9.0.{int(name[1:]) + 1}", "network": {"has_overlay": True}}
    response = node.request("PUT", f"/api/v1/agents/{name}", body)
    assert response.status == 200, response.body
    return response.json()["registration"]


def held_version(node, name, registration):
    body = {"registration": registration, "revision": 1}
    return node.request("PUT", f"/api/v1/agents/{name}/heartbeat", body).headers[HEADER.lower()]


def report(node, name):
    caller = {"kind": "service", "namespace": "blog", "service": "web", "project": "blog"}
    tally = {"namespace": "shop", "port": "80/tcp", "caller": caller, "sequence": 1}
    tallies = [tally | {"service": f"s{n}", "connections": 3, "reasons": {"private": 1}} for n in range(SERVICES)]
    body = {"run": "a", "since": 0, "sequence": 1, "tallies": tallies}
    assert node.request("POST", f"/api/v1/agents/{name}/calls", body).status == 204


def test_any_node_adds_up_the_hosts_and_names_the_silent_one(nodes):
    edges = [(nodes[number % len(nodes)], f"e{number}") for number in range(EDGES)]
    with ThreadPoolExecutor(EDGES) as pool:
        registrations = list(pool.map(register, *zip(*edges, strict=True)))

        def renew_all():
            return set(pool.map(held_version, *zip(*edges, strict=True), registrations))

        def listing():
            if renew_all() != {"a/1", "/0"}:  # a node forgets an edge that has been silent, as on a slow machine
                return None
            return nodes[1].request("GET", "/api/v1/calls").json()

        def is_complete():
            renew_all()
            list(pool.map(report, *zip(*edges[1:], strict=True)))
            found = listing()
            return found if found and found["silent_hosts"] == ["e0"] else None

        found = eventually(is_complete, what="the counts of all hosts but one")

    assert len(found["calls"]) == SERVICES
    assert {(each["connections"], each["refused"], len(each["hosts"])) for each in found["calls"]} == {(297, 99, 99)}
    assert found["uncounted_hosts"] == ["n1", "n2", "n3"]
