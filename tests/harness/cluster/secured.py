"""A cluster on loopback that ``discovery init`` and ``discovery join`` have set up, with TLS, tokens and an edge.

The commands run in this process, and the daemons are its children. Each therefore starts only once, and a test can read
its log or kill it like any :class:`~harness.cluster.nodes.Node`.
"""

import contextlib
import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from discovery.cli.setup import runners
from discovery.cli.setup.layout import Layout
from harness.cluster.cli import run_cli
from harness.cluster.clocks import HostClocks
from harness.cluster.installations import EdgeHost, Host
from harness.cluster.nodes import Cluster
from harness.cluster.setup_hosts import join_commands

_CLIENT_VARIABLES: Final = ("DISCOVERY_PROFILE", "DISCOVERY_SERVER", "DISCOVERY_TOKEN_FILE", "DISCOVERY_CA_FILE")


class SecuredCluster:
    """The nodes n1, n2, ... and the edge e1. Their :meth:`~Host.request` sends the operator's token.

    Args:
        workers: the number of DNS workers per node.
        options: options of the nodes' daemons, which override their configuration.
        init: options of ``discovery init``.
        clocks: gives each daemon a wall clock of its own.
    """

    def __init__(
        self,
        folder: Path,
        size: int = 1,
        workers: int = 1,
        options: Sequence[str] = (),
        init: Sequence[str] = (),
        clocks: HostClocks | None = None,
    ) -> None:
        self._clocks = clocks
        self.prefixes: dict[str, Sequence[str]] = {}
        """By host ID, a command that starts its daemon, such as ``LogPipe.prefix``. Set it before the host joins."""
        self._folder, self._init, self._stack = folder, init, contextlib.ExitStack()
        self.nodes = [Host(f"n{number + 1}", folder, workers=workers, options=options) for number in range(size)]
        self.node, self.cluster = self.nodes[0], Cluster.of(self.nodes)
        self.token_file = self.node.home / "operator.token"

    def start(self) -> SecuredCluster:
        """Set up the nodes, and wait until all serve."""
        output = self._set_up(self.node, "init", *self._init)
        self.join_node, self.join_edge = (line.split()[1:] for line in join_commands(output)[:2])
        for node in self.nodes[1:]:
            self._set_up(node, *self.join_node)
        return self

    @functools.cached_property
    def edge(self) -> EdgeHost:
        """The edge e1. It joins at its first use, so that it costs other tests nothing."""
        return self.join()

    def join(
        self, *arguments: str, id: str = "e1", options: Sequence[str] = (), folder: Path | None = None, **fields: Any
    ) -> EdgeHost:
        """Add an edge. ``arguments`` are for ``discovery join``, and ``options`` for its daemon.

        A second machine with one ID needs its own ``folder``.
        """
        edge = EdgeHost(id, folder or self._folder, options=options, **fields)
        self._set_up(edge, *self.join_edge, *arguments)
        return edge

    def add_node(self, *arguments: str, id: str, folder: Path) -> Host:
        """Add a node, with ``arguments`` for ``discovery join``."""
        node = Host(id, folder)
        self._set_up(node, *self.join_node, *arguments)
        return node

    def rejoin(self, edge: EdgeHost, *arguments: str) -> None:
        """Repeat ``discovery join`` on an edge that runs."""
        run_cli(*self.join_edge, *arguments, *edge.set_up_flags(), env={"DISCOVERY_PROFILE": str(edge.profile)})

    def _set_up(self, host: Host, *arguments: str) -> str:
        def check(_: object) -> None:
            assert host.process is None or host.process.poll() is None, host.log()

        is_edge = isinstance(host, EdgeHost)
        command = runners.command(Layout(host.home, host.data), is_edge)
        host.start_command = [*command, "--dns-workers", str(host.workers)]
        host.prefix = ("env", *(f"--unset={name}" for name in _CLIENT_VARIABLES), "DISCOVERY_PROFILE=")
        if self._clocks is not None:
            host.prefix = (*host.prefix, *self._clocks[host.id].prefix)
        host.prefix = (*host.prefix, *self.prefixes.get(host.id, ()))
        self._stack.callback(host.close)
        with patch.multiple(runners.Detached, start=lambda _: host.start(), check=check):
            environment = dict.fromkeys(_CLIENT_VARIABLES) | {"DISCOVERY_PROFILE": str(host.profile)}
            output = run_cli(*arguments, *host.set_up_flags(), env=environment).stdout
        host.token = self.token_file.read_text().strip()
        host.tls = None if is_edge else host.new_tls_context()
        host.wait_ready()
        return output

    def environment(self, host: Host) -> dict[str, str]:
        """Return the variables of an operator's shell on a host: its profile, and on an edge a token that may write."""
        token = {"DISCOVERY_TOKEN_FILE": str(self.token_file)} if isinstance(host, EdgeHost) else {}
        return {"DISCOVERY_PROFILE": str(host.profile), **token}

    def close(self) -> None:
        """Kill all daemons."""
        self._stack.close()


@contextlib.contextmanager
def secured_cluster(folder: Path, **settings: Any) -> Iterator[SecuredCluster]:
    """Run a cluster during the block. Commands, clients and new processes then use the profile of its first node."""
    with contextlib.closing(SecuredCluster(folder, **settings)) as cluster:
        cluster.start()
        with patch.dict(os.environ, cluster.environment(cluster.node)):
            yield cluster
