"""Real edges on one host, as :mod:`harness.cluster.nodes` has nodes."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.cluster.nodes import Node, eventually


@dataclass
class Edge(Node):
    """One edge: supervisor, its process, DNS workers; ``follow`` are the URLs of nodes."""

    follow: Sequence[str] = ()

    def command(self) -> list[str]:
        """The command line."""
        line = [*self.prefix, str(Path(sys.executable).with_name("discovery")), "edge", "--id", self.id]
        line += ["--data-dir", str(self.data), "--dns-workers", str(self.workers)]
        line += ["--http", f"{self.host}:{self.http_port}", "--dns", f"{self.host}:{self.dns_port}"]
        for url in self.follow:
            line += ["--follow", url]
        return [*line, *self.options]

    def node_process(self) -> int:
        """Process id of its own process, which follows the nodes."""
        return eventually(lambda: self._children("discovery.edge"), what="the process of an edge")[0]

    def followed_url(self) -> str:
        """URL of the node that it follows now, or nothing."""
        found = re.findall(r'edge_following{url="(.+)"} 1', self.request("GET", "/metrics").body.decode())
        return str(found[0]) if found else ""

    def followed_node(self, nodes: Iterable[Node]) -> Node | None:
        """Which of these it follows now, if any."""
        url = self.followed_url()
        return next((node for node in nodes if node.url == url), None)

    def full_syncs(self) -> int:
        """How many whole states it has read since it began."""
        found = re.findall(r"edge_states_total (\d+)", self.request("GET", "/metrics").body.decode())
        return int(found[0]) if found else 0


@contextlib.contextmanager
def running_edge(folder: Path, follow: Sequence[str], id: str = "e1", **settings: Any) -> Iterator[Edge]:
    """A started edge that leaves no process behind."""
    edge = Edge(id, folder, follow=follow, **settings)
    try:
        edge.start().wait_ready()
        yield edge
    finally:
        edge.close()
