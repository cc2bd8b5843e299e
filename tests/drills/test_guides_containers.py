"""The example of the guide to containers, at a node and at an edge, on Debian hosts with systemd and Docker."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.cluster.debian_hosts import BUSYBOX, ENGINES, Host, code_blocks, debian_hosts
from harness.cluster.setup_hosts import join_commands
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
PAGE = "guides/containers.md"


def build_image(host: Host) -> None:
    host.import_busybox()
    host.output(f"docker commit --change 'CMD httpd -f -p 8080' $(docker create {BUSYBOX} true) my/web")


def test_containers_guide(tmp_path: Path) -> None:
    init, start, query = code_blocks(PAGE, "Example")[0].splitlines()
    with debian_hosts(tmp_path, ["n1", "worker"], [ENGINES]) as (node, edge):
        for host in (node, edge):
            host.install()
            build_image(host)
        _, join_edge = join_commands(node.output(init))
        node.output(start)
        eventually(lambda: node.output(query).split() == [node.address], 60, "the node's container")

        edge.output(join_edge)
        edge.output(start)
        both = [node.address, edge.address]
        eventually(lambda: sorted(edge.output(query).split()) == both, 60, "the edge's container")
