"""The advice about tokens of nodes that run in Kubernetes."""

from discovery.base.access.join_token import JoinToken
from discovery.cli.setup.join_tokens import limitation

POD = "https://discovery-0.discovery-peers.discovery.svc.cluster.local:8500"
EXTERNAL = "https://192.0.2.1:30850"


def test_edge_token_for_pods_needs_an_external_url():
    assert "externalURL" in limitation(JoinToken("edge", (POD,), "", ""))
    assert not limitation(JoinToken("edge", (EXTERNAL, POD), "", "", external=EXTERNAL))


def test_node_token_is_only_for_nodes_on_hosts():
    assert "cannot join as another node" in limitation(JoinToken("node", (POD,), "", ""))
    assert not limitation(JoinToken("node", ("https://n-1.example.com:8500",), "", ""))
