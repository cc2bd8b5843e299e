"""Only a process that serves xDS loads the generated messages."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import sys
import discovery.cli.root, discovery.cli.admin.xds, discovery.client, discovery.edge.main, discovery.node.main
def loaded():
    return [name for name in ("envoy", "google.protobuf", "grpc") if name in sys.modules]
print(loaded())
import discovery.api.xds.server
print(loaded())
"""


def test_only_the_xds_server_imports_protobuf() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True)
    assert result.stdout.splitlines() == ["[]", "['envoy', 'google.protobuf']"]
