"""The repair of an edge by a repeated ``discovery join``: it gets the current nodes and a new token.

Each step leaves the edge no worse off, so a repeated command finishes an interrupted one.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery import limits
from discovery.access.join_token import JoinToken
from discovery.cli.common.progress import Progress
from discovery.cli.setup import remote, runners, toml_edit
from discovery.cli.setup.configuration import Cluster, Host
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import rewrite
from discovery.cli.setup.local import PROBE_TIMEOUT_S, LocalDaemon
from discovery.client.http import Client, Unreachable
from discovery.config.loader import load
from discovery.edge import removal
from discovery.keys import agents
from discovery.system import user_files

CONNECT_S: Final = 5.0  # the time that an edge gets to find a node by itself
REFUSED_S: Final = agents.TTL_MS / 1000 + 3  # the cluster refuses an ID until its lease has expired


def repair(daemon: LocalDaemon, token: JoinToken, ca: str, progress: Progress) -> LocalDaemon:
    """Enroll a running edge again unless it works, and return it. An edge that works needs no valid join token."""
    if daemon.wait(daemon.is_connected, CONNECT_S):
        return daemon
    progress.label = f"repairing {daemon.config.id}"
    if (cluster := _enroll(daemon, remote.Remote(token, ca))) is None:
        return daemon
    rewrite(daemon.token_file, cluster.token + "\n")
    members, layout = [member.http for member in cluster.members if member.http], daemon.layout
    if not members or any(url in members or _is_ready(url, ca) for url in daemon.config.edge.follow):
        return daemon
    _set_follow(layout.config, members)
    daemon = LocalDaemon(layout, load(layout.config, {}, {}), runners.installed(layout, is_edge=True), daemon.timeout_s)
    daemon.runner.restart()
    daemon.wait_until_listening()
    return daemon


def readmit(daemon: LocalDaemon, token: JoinToken) -> str | None:
    """Give a removed edge a token and the CAs, which may have been rotated since. Return the CA that ``token`` pins."""
    if not (daemon.layout.data_dir / removal.FILE).exists():
        return None
    cluster = remote.Remote(token, *remote.fetch_pinned_ca(token)).enroll(_host(daemon))
    rewrite(daemon.token_file, cluster.token + "\n")
    return daemon.trust_again(token)


def _host(daemon: LocalDaemon) -> Host:
    return Host(daemon.config.id, "", 0, 0, 0)  # an edge enrolls with its ID alone


def _enroll(daemon: LocalDaemon, nodes: remote.Remote) -> Cluster | None:
    """Return the cluster's nodes and a new token, or ``None`` if the edge has connected meanwhile."""
    deadline = time.monotonic() + min(REFUSED_S, daemon.timeout_s)
    while True:
        try:
            return nodes.enroll(_host(daemon))
        except SetupError:
            if daemon.wait(daemon.is_connected, 1.0):
                return None
            if time.monotonic() >= deadline:
                raise


def _is_ready(url: str, ca: str) -> bool:
    """Return whether a server that is not a member works, such as a load balancer."""
    context = remote.trusting(ca)
    with contextlib.suppress(Unreachable), Client([url], "", PROBE_TIMEOUT_S, tls_context=lambda: context) as node:
        return node.get("/readyz").ok
    return False


def _set_follow(file: Path, urls: Sequence[str]) -> None:
    """Replace the URLs in ``edge.follow``, and keep the rest of the file as it is."""
    pending = list(urls[: limits.EDGE_NODES_MAX])

    def change(key: toml_edit.Key, value: str) -> list[str]:
        if key != ("edge", "follow"):
            return [value]
        values, pending[:] = pending[:], []
        return values

    text = toml_edit.map_strings(user_files.read_text(file), change)
    if pending:
        raise SetupError(f"cannot change edge.follow in {file}", f"set it to {list(urls)}, and run this command again")
    rewrite(file, text)
