"""A cluster of container hosts that the manual's commands set up from the package."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from harness.cluster.container_site import TIMEOUT_S, Site
from harness.cluster.debian_hosts import Host, boot_all, code_blocks, debian_hosts
from harness.cluster.requirements import require
from harness.cluster.setup_hosts import join_commands
from harness.containers import workloads
from harness.dev.tree import ROOT
from harness.waiting import eventually


@contextlib.contextmanager
def packaged_hosts(folder: Path, layers: Mapping[str, Sequence[str]]) -> Iterator[list[Host]]:
    """Boot hosts, by name and layers, that have the package of ``make dist`` and the images of ``workloads``."""
    require(any((ROOT / "dist").glob("*.deb")), "the package: make dist")
    with debian_hosts(folder, list(layers), layers, boot=False) as hosts:
        for host in hosts:
            host.mounts["/dist"] = ROOT / "dist"
        boot_all(hosts)
        for host in hosts:
            host.output(f"cd /dist\n{code_blocks('install.md', 'Install the package')[0]}")
            workloads.import_images(host)
        yield hosts


def set_up(init: str, nodes: Sequence[Host], edges: Sequence[Host] = ()) -> None:
    """Run ``init`` on the first node and its ``join`` commands on the others, and apply the printed settings."""
    printed = {nodes[0]: nodes[0].output(init)}
    join_node, join_edge = join_commands(printed[nodes[0]])
    printed |= {node: node.output(join_node) for node in nodes[1:]}
    printed |= {edge: edge.output(join_edge) for edge in edges}
    for host, text in printed.items():
        Site(host.engine, [host]).apply_engine_setting(host, text)
    eventually(lambda: nodes[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")
