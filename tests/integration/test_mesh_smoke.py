"""``discovery run --mesh`` with a real node. The drills in ``tests/drills/test_mesh*.py`` cover the rest."""

import subprocess
import sys

import pytest

from harness.cluster.mesh import get, mesh_cluster
from harness.waiting import eventually


@pytest.mark.system
def test_call_is_refused_until_the_caller_is_allowed(tmp_path):
    with mesh_cluster(tmp_path) as mesh:
        (host,) = mesh.nodes
        api = mesh.serve(host, "api")
        web = mesh.run(host, "web", "--upstream api=9191", reads=["api"])
        api.wait_ready(), web.wait_ready()
        assert [port["name"] for port in api.instance()["ports"]] == ["mesh-http", "mesh-echo"]
        eventually(lambda: "reset" in get(host, 9191).text, what="a refusal by the sidecar of api")
        mesh.allow("api", "web")
        eventually(lambda: get(host, 9191).who == "api")
        assert "warning" not in api.log + web.log
        assert "envoy:" not in api.log + web.log
        mesh.stop_runs()


def test_cluster_without_a_ca_is_an_error_before_the_command_starts(open_node, tmp_path):
    command = ["run", "web", "--mesh", "--mesh-dir", str(tmp_path), "--server", open_node.url, "--", "echo", "started"]
    result = subprocess.run([sys.executable, "-m", "discovery", *command], capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (1, "")
    assert "discovery init" in result.stderr
