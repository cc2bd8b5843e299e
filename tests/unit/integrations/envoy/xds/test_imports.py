"""The generated messages match their source, and only a process that serves xDS loads them."""

import subprocess
import sys
from importlib import resources

from harness.dev import protos

PROGRAM = """
import sys
import discovery.cli.root, discovery.client, discovery.daemon.edge.main, discovery.daemon.node.main
list(discovery.cli.root.group.commands.values())
def loaded():
    return [name for name in ("envoy", "google.protobuf", "grpc") if name in sys.modules]
print(loaded())
import discovery.integrations.envoy.xds.server
print(loaded())
"""


def test_only_the_xds_server_imports_protobuf() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True)
    assert result.stdout.splitlines() == ["[]", "['google.protobuf']"]


def test_descriptors_equal_those_of_the_locked_package() -> None:
    is_current = (
        resources.files("discovery.integrations.envoy.xds") / "envoy.binpb"
    ).read_bytes() == protos.descriptor_set()
    assert is_current, "run `make protos`"
