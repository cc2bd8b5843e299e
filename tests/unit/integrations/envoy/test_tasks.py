"""A node or an edge has the xDS server only if it is enabled, and imports it before it takes over."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from discovery.daemon.frontend import mounted
for has_xds in (False, True):
    tasks = mounted.load(sys.argv[1], has_xds=has_xds)
    print("google.protobuf" in sys.modules, tasks.xds and tasks.xds.__module__)
print("discovery.cluster.registry.service" in sys.modules)
"""


@pytest.mark.parametrize("role", ["node", "edge"])
def test_loading_the_tasks_imports_the_server_of_the_role(role):
    result = subprocess.run([sys.executable, "-P", "-c", PROGRAM, role], check=True, capture_output=True, text=True)
    disabled, enabled, has_registry = result.stdout.splitlines()
    assert disabled == "False None"
    assert enabled == f"True discovery.integrations.envoy.{role}"
    assert has_registry == str(role == "node")
