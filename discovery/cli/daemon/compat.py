"""Keep the Consul sessions of a node while it is upgraded from release 0.1.0."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from discovery.cli.common import output
from discovery.client.http import API, Client, Response, Unreachable
from discovery.errors import Unavailable
from discovery.reserved_keys.agents import LIVENESS_CHECK
from discovery.security.tokens import FILE
from discovery.supervisor.upgrade_status import Daemon

SESSION_TIMEOUT_S: Final = 15.0  # includes the start of the new node process
_SESSIONS: Final = f"{API}kv/consul/session/"
_SESSION_FAILURES: Final = (OSError, ValueError, KeyError, Unreachable, Unavailable)


@contextlib.contextmanager
def kept_sessions(daemon: Daemon, version: str, data_dir: Path) -> Iterator[None]:
    """Keep the sessions of the daemon's node within the block. A failure is only reported.

    A leader of release 0.1.0 ends a Consul session as soon as its node's Raft connection closes, if the session lists
    the check ``serfHealth``. The check is therefore taken out of the stored session until the node is back. If this
    process is killed in between, the session keeps its locks until it expires or is destroyed.
    """
    if version != "0.1.0" or daemon.is_edge:
        yield
        return

    detached: dict[str, list[str]] = {}  # the node checks of each session, by ID
    try:
        try:
            with _connect(daemon, data_dir) as client:
                for id, checks in _bound_sessions(client):
                    detached[id] = checks
                    _set_checks(client, id, [check for check in checks if check != LIVENESS_CHECK])
        except _SESSION_FAILURES as error:
            output.warn(f"Consul sessions that name this node may end during the upgrade: {error}")
        yield
    finally:
        for id, checks in detached.items():
            try:
                with _connect(daemon, data_dir) as client:
                    _set_checks(client, id, checks)
            except _SESSION_FAILURES as error:
                output.warn(
                    f"Consul session {id} no longer ends when this node fails; let its client create another: {error}"
                )


def _connect(daemon: Daemon, data_dir: Path) -> Client:
    urls = [url for url in dict.fromkeys((daemon.http, daemon.advertised_http)) if url]
    file = data_dir / FILE  # that release writes none if the API is open
    return Client(urls, file.read_text("ascii").strip() if file.exists() else "", SESSION_TIMEOUT_S)


def _bound_sessions(client: Client) -> Iterator[tuple[str, list[str]]]:
    """Yield the ID and the node checks of each session that ends with the node."""
    node = _checked(client.get(f"{API}cluster")).json()["node"]
    for session in _checked(client.get(f"/v1/session/node/{quote(node, safe='')}")).json():
        if LIVENESS_CHECK in (checks := session["NodeChecks"] or []):
            yield session["ID"], checks


def _set_checks(client: Client, id: str, checks: list[str]) -> None:
    """Replace the node checks of a session, unless it has ended."""
    while items := _checked(client.get(f"{_SESSIONS}{id}?prefix=true&consistency=strong")).json()["items"]:
        item = items[0]
        session: dict[str, Any] = json.loads(base64.b64decode(item["value_base64"]))
        query = f"if_revision={item['revision']}" + (f"&lease={item['lease']}" if item["lease"] else "")
        response = client.write("PUT", f"{_SESSIONS}{id}?{query}", session | {"node_checks": checks})
        if response.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.PRECONDITION_FAILED):
            _checked(response)
            return


def _checked(response: Response) -> Response:
    if not response.ok:
        raise Unavailable(f"{response.status} {response.body[:200].decode(errors='replace')}")
    return response
