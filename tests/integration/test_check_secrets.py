"""The secrets of a check reach the nodes and the edge that runs it, and no other edge."""

import gzip
from collections.abc import Iterator
from contextlib import closing

import pytest

from discovery.base.feature_levels import FLOOR, LEVEL
from harness.cluster.installations import EdgeHost, Host
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.fakes.guarded_service import GuardedService, files_of, guarded_service
from harness.waiting import eventually

WAIT_S = 60


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    with secured_cluster(tmp_path_factory.mktemp("secrets")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def other(site: SecuredCluster) -> EdgeHost:
    return site.join(id="e2")


@pytest.fixture
def service() -> Iterator[GuardedService]:
    with guarded_service() as running:
        yield running


def token_of(edge: EdgeHost) -> str:
    return (edge.home / "edge.token").read_text().strip()


def wait_saved(site: SecuredCluster, *edges: EdgeHost) -> None:
    """Wait until the edges have saved all earlier writes."""
    revision = site.node.request("GET", "cluster").headers["x-registry-revision"]
    mark = f"mark-{revision}"
    assert site.node.register(mark, "a", "10.0.0.1", ttl=None).status == 201
    for edge in edges:
        eventually(lambda edge=edge: mark.encode() in files_of(edge.data).get("edge.state2", b""), WAIT_S, "a save")


def holders_of(service: GuardedService, edge: EdgeHost) -> set[str]:
    return {name for name, content in files_of(edge.data).items() if service.password.encode() in content}


def state_for(server: Host, token: str, level: int) -> bytes:
    response = server.request("GET", "feed", token=token, headers={"X-Registry-Level": str(level)})
    assert response.status == 200, response.body
    return gzip.decompress(response.body)


def test_only_the_edge_that_runs_a_check_has_its_secrets(site: SecuredCluster, other: EdgeHost, service) -> None:
    service.register(site.edge, "own")
    service.wait_passing(site.node, "own")
    with guarded_service() as of_node:
        of_node.register(site.node, "of-node")
        of_node.wait_passing(other, "of-node")
        wait_saved(site, site.edge, other)
        assert holders_of(of_node, site.edge) == set()
    assert "edge.state2" in holders_of(service, site.edge)
    assert holders_of(service, other) == set()
    assert service.password.encode() not in state_for(site.node, token_of(site.edge), LEVEL)
    assert service.password.encode() not in state_for(site.node, token_of(other), FLOOR)
    assert service.password.encode() not in state_for(site.edge, token_of(other), LEVEL)
    assert service.refused == []


def test_edge_cannot_ask_for_the_secrets_of_another(site: SecuredCluster, other: EdgeHost, service) -> None:
    service.register(site.edge, "asked")
    service.wait_passing(site.node, "asked")
    response = site.node.request("GET", "namespaces/default/services/asked/instances/a")
    wanted = ["default", "asked", "a", response.json()["revision"]]
    body = {"history": response.headers["x-registry-history"], "records": [wanted]}

    def ask(name: str, edge: EdgeHost):
        return site.node.request("POST", f"agents/{name}/checks/secrets", body, token=token_of(edge))

    assert service.password.encode() in ask("e1", site.edge).body
    assert ask("e1", other).status == 403
    assert ask("e2", other).json() == {"definitions": [None]}


def test_secrets_move_with_their_check(site: SecuredCluster, other: EdgeHost, service) -> None:
    service.register_native(site.edge, "moved")
    wait_saved(site, site.edge)
    service.register_native(other, "moved")
    service.wait_probes()
    wait_saved(site, site.edge, other)
    eventually(lambda: not holders_of(service, site.edge), WAIT_S, "the end of the secrets on the first edge")
    assert "edge.state2" in holders_of(service, other)
    assert service.refused == []


def test_edge_restores_its_checks_with_their_secrets_after_a_restore(site, other, service) -> None:
    backup = site.node.request("GET", "snapshot").body
    service.register(site.edge, "restored")
    service.wait_passing(site.node, "restored")
    response = site.node.request("PUT", "snapshot?force=true", backup)
    assert response.status == 200, response.body
    service.wait_passing(site.node, "restored")
    service.wait_probes()
    assert service.refused == []


def test_edge_in_a_chain_gets_its_secrets_past_the_edge_that_it_follows(site, other, service, tmp_path) -> None:
    token = tmp_path / "token"
    token.write_text(site.node.create_token("edges", "read", "register:system/agents"))
    options = ["--token-file", str(token), "--ca-file", str(site.node.home / "ca.pem")]
    with closing(EdgeHost("leaf", tmp_path, follow=[other.url], options=options, token=site.node.token)) as leaf:
        service.register(leaf.start().wait_ready(), "chained")
        service.wait_passing(site.node, "chained")
        wait_saved(site, other)
        assert leaf.followed_url() == other.url
    assert holders_of(service, other) == set()
    assert service.refused == []


def test_edge_runs_its_checks_after_a_restart_without_the_cluster_or_without_its_state(site, service) -> None:
    edge = site.edge
    service.register(edge, "restarted")
    service.wait_passing(site.node, "restarted")
    assert edge.terminate() == 0
    (edge.data / "edge.state2").unlink()
    edge.restart().wait_ready()
    service.wait_probes()

    assert edge.terminate() == 0
    site.node.kill()
    edge.restart()
    service.wait_probes()
    assert service.refused == []
