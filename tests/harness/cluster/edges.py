"""Run real edges on one host, like the nodes of :mod:`harness.cluster.nodes`."""

import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.cluster.nodes import Node
from harness.waiting import eventually


@dataclass
class Edge(Node):
    """One edge: supervisor, edge process and DNS workers.

    ``follow`` lists the URLs of the nodes. With ``workers=0``, it starts the default number.
    """

    follow: Sequence[str] = ()

    def command(self) -> list[str]:
        """Return the ``discovery edge`` command line."""
        argv = [*self.prefix, str(self.program), "edge", "--id", self.id]
        argv += ["--data-dir", str(self.data), *(["--dns-workers", str(self.workers)] if self.workers else [])]
        argv += ["--http", f"{self.host}:{self.http_port}", "--dns", f"{self.host}:{self.dns_port}"]
        for url in self.follow:
            argv += ["--follow", url]
        return [*argv, *self.options]

    def node_process(self) -> int:
        """Return the process ID of the edge process."""
        return eventually(lambda: self._children("discovery.edge"), what="the edge process")[0]

    def followed_url(self) -> str:
        """Return the URL of the node that the edge currently follows, or an empty string."""
        matches = re.findall(r'edge_following{url="(.+)"} 1', self.request("GET", "/metrics").body.decode())
        return str(matches[0]) if matches else ""

    def followed_node(self, nodes: Iterable[Node]) -> Node | None:
        """Return the node among ``nodes`` that the edge currently follows, if any."""
        url = self.followed_url()
        return next((node for node in nodes if node.url == url), None)

    def full_syncs(self) -> int:
        """Return the number of full states that the edge has downloaded since it started."""
        matches = re.findall(r"edge_states_total (\d+)", self.request("GET", "/metrics").body.decode())
        return int(matches[0]) if matches else 0


@contextlib.contextmanager
def running_edge(folder: Path, follow: Sequence[str], id: str = "e1", **settings: Any) -> Iterator[Edge]:
    """Run an edge for the duration of the block."""
    edge = Edge(id, folder, follow=follow, **settings)
    try:
        edge.start().wait_ready()
        yield edge
    finally:
        edge.close()
