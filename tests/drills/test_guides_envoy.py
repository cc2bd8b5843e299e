"""The examples of the guides to Envoy, gRPC and the mesh, at a node and at an edge of a cluster from ``init``."""

import json

import pytest
import yaml

from harness.cluster.requirements import require_client
from harness.cluster.walkthrough import EDGE, Operator
from harness.dev.tree import ROOT
from harness.guides import Page

ENVOY = Page("integrations/envoy/guide.md")
MESH = Page("integrations/mesh/guide.md")
XDS = Page("integrations/envoy/reference.md")
EXAMPLES = ROOT / "docs/examples"


def serve_xds(operator: Operator) -> None:
    [block] = ENVOY.blocks("Start Envoy", "toml")
    operator.write(block.file, block.text)
    operator.run("systemctl restart discovery")


@pytest.mark.parametrize("host", ["n1", pytest.param(EDGE, marks=pytest.mark.long)], ids=["node", "edge"])
def test_envoy_guide(operator: Operator) -> None:
    require_client("envoy")
    *_, response = operator.follow(ENVOY, "Start Envoy")
    assert "Directory listing" in response

    operator.run("kill $!; wait $!; true")
    config = yaml.safe_load((EXAMPLES / "envoy-xds.yaml").read_text())
    token, tls = (yaml.safe_load(block.text) for block in XDS.blocks("TLS and tokens", "yaml"))
    metadata = json.dumps(token["grpc_services"][0]["initial_metadata"])
    metadata = metadata.replace("TOKEN", operator.path("envoy.token").read_text().strip())
    config["dynamic_resources"]["ads_config"]["grpc_services"][0]["initial_metadata"] = json.loads(metadata)
    if not operator.is_edge:
        config["static_resources"]["clusters"][0] |= tls[0]
    operator.write("own.json", json.dumps(config))
    operator.run("envoy -c own.json &")
    operator.expect("curl http://127.0.0.1:8004/", "…Directory listing…")


@pytest.mark.long
def test_envoy_polls_endpoints_over_rest(operator: Operator) -> None:
    require_client("envoy")
    operator.run("discovery run web --port http=8080 -- python3 -m http.server 8080 &")
    token = operator.run("discovery tokens create envoy --allow read:default")
    config = yaml.safe_load((EXAMPLES / "envoy-eds.yaml").read_text().replace("TOKEN", token))
    if not operator.is_edge:
        _, tls = (yaml.safe_load(block.text) for block in XDS.blocks("TLS and tokens", "yaml"))
        del tls[0]["transport_socket"]["typed_config"]["common_tls_context"]["alpn_protocols"]
        config["static_resources"]["clusters"][1]["transport_socket"] = tls[0]["transport_socket"]
    operator.write("eds.json", json.dumps(config))
    operator.run("envoy -c eds.json &")
    operator.expect("curl http://127.0.0.1:8004/", "…Directory listing…")


@pytest.mark.long
def test_grpc_without_a_proxy(operator: Operator) -> None:
    python, server = require_client(), f"{operator.host.address}:9000"
    serve_xds(operator)
    operator.run(f"discovery run web --port grpc=9000 -- {python} {EXAMPLES}/grpc_server.py {server} &")
    operator.follow(ENVOY, "gRPC without a proxy")
    operator.run(f"{python} {EXAMPLES}/grpc_xds_client.py > calls 2>&1 &")
    operator.expect("cat calls", f'…"who": "{server}"…')


def follow_mesh_example(operator: Operator) -> None:
    require_client("envoy")
    operator.follow(MESH, "Start two services", "Allow the call")


@pytest.mark.long
def test_mesh_guide(operator: Operator) -> None:
    follow_mesh_example(operator)
    assert "warning" not in (operator.host.folder / "terminal.log").read_text()


@pytest.mark.long
def test_mesh_call_from_haproxy(operator: Operator, require_tool) -> None:
    operator.replacements["haproxy -W"] = f"{require_tool('haproxy', 'haproxy')} -W"
    follow_mesh_example(operator)
    operator.run(f"kill $!; wait $!; cp {EXAMPLES}/mesh-haproxy.cfg .")
    [step] = MESH.steps("nginx and HAProxy")
    operator.run(f"{step.command} &")
    operator.expect("curl http://127.0.0.1:8001/", "hello")


@pytest.mark.long
def test_mesh_call_from_grpc(operator: Operator) -> None:
    python = require_client()
    serve_xds(operator)
    follow_mesh_example(operator)
    operator.run("kill $(jobs -p); wait")
    server = f"{python} {EXAMPLES}/grpc_server.py 127.0.0.1:50051"
    operator.run(f"discovery run api --token-file api.token --mesh --port grpc=50051 -- {server} &")
    [channel] = MESH.blocks("Call from gRPC", "python")
    call = "print(channel.unary_unary('/example.Web/Who')(b'', timeout=60, wait_for_ready=True).decode())"
    operator.write("web.py", f"import grpc\n{channel.text}{call}\n")
    operator.replacements["./web"] = f"{python} web.py"
    *_, response = operator.follow(MESH, "Call from gRPC")
    assert json.loads(response)["who"] == "127.0.0.1:50051"
