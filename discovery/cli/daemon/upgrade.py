"""``discovery upgrade``: switch the daemon on this host to the installed version, and report its progress.

The daemon is a supervisor process and its children: the node process and the DNS workers. This command signals the
supervisor and polls its progress file.
"""

from __future__ import annotations

import base64
import contextlib
import json
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import click
import msgspec

from discovery.cli.common import options, output
from discovery.cli.common.command import Command
from discovery.cli.daemon import health_target
from discovery.cli.daemon.upgrade_losses import Baseline, Losses
from discovery.cli.setup import live_upgrade, overlay_runner, runners
from discovery.cli.setup.errors import SetupError
from discovery.client.http import API, Client, Response, Unreachable
from discovery.errors import ConfigError, RegistryError, Unavailable
from discovery.reserved_keys.agents import LIVENESS_CHECK
from discovery.security.tokens import FILE
from discovery.supervisor import upgrade_status
from discovery.supervisor.upgrade_status import Daemon, Progress
from discovery.text import printable

EPILOG: Final = """\b
After installing another version (pip install …), run on one node at a time:
  discovery upgrade --data-dir /var/lib/discovery && discovery status

The command sends SIGUSR2 to the supervisor, which first runs a preflight check of the installed version's modules and
the configuration. It then re-executes itself with the same process id, and loads a new node process and container
tracker while the old ones serve. If a step fails so far, the old processes keep running. Otherwise they stop, and the
new ones take over. The DNS workers are then replaced one at a time, each new worker starting before the old one stops,
so that no query is lost. A warning names the instances and sessions that this host has lost meanwhile.

Exit codes: 0 all processes were replaced; 1 the upgrade was rejected, failed or timed out (after a timeout it may still
complete; check the log); 2 usage or configuration error."""
SESSION_LOSING_RELEASE: Final = "0.1.0"
SESSION_TIMEOUT_S: Final = 15.0  # includes the start of the new node process
_SESSIONS: Final = f"{API}kv/consul/session/"
_SESSION_FAILURES: Final = (OSError, ValueError, KeyError, Unreachable, Unavailable)


@click.command(cls=Command, epilog=EPILOG)
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="TOML configuration file of the node")
@click.option("--data-dir", metavar="DIR", help=health_target.DATA_DIR_HELP)
@click.option(
    "--wait",
    "wait_s",
    type=options.Duration(),
    default=120.0,
    show_default=True,
    metavar="TIME",
    help="Time to wait for the upgrade to complete",
)
@options.json_flag
def upgrade(config: Path | None, data_dir: str | None, wait_s: float, as_json: bool) -> None:
    """Switch the running daemon to the installed version.

    DNS stays available throughout. The daemon is found through its data directory. Run this as the daemon's user or as
    root.
    """
    try:
        directory = health_target.data_directory(config, data_dir)
    except ConfigError as error:
        output.fail(error.detail, code=2)
    report: Callable[[str], None] = (lambda text: None) if as_json else click.echo
    started = time.monotonic()
    try:
        before, after, losses = _upgrade(directory, started + wait_s, report)
    except RegistryError as error:
        output.fail(error.detail)
    elapsed_s = time.monotonic() - started
    text = f"done in {elapsed_s:.1f} s: switched from version {before.version} to {after.version}"
    output.show(_to_json(before, after, elapsed_s) | {"losses": msgspec.to_builtins(losses)}, text, as_json)
    for warning in losses.warnings():
        output.warn(printable(warning))
    if losses.has_evictions:
        output.hint("see `discovery events`; before you upgrade the next host, lower its load or raise short TTLs")


def _upgrade(directory: Path, deadline: float, report: Callable[[str], None]) -> tuple[Progress, Progress, Losses]:
    """Upgrade, and return the progress before and after it, and the losses. Raises RegistryError if it fails."""
    daemon = live_upgrade.find_daemon(directory)
    baseline = Baseline(daemon, directory)
    before = upgrade_status.read(daemon)
    loses_sessions = before.version == SESSION_LOSING_RELEASE and not daemon.is_edge
    with kept_sessions(daemon, directory, output.warn) if loses_sessions else contextlib.nullcontext():
        after = live_upgrade.replace(daemon, before, deadline, report)
    try:
        runners.complete_upgrade(daemon.supervisor)
    except (SetupError, ConfigError, OSError) as error:
        hint = error.hint if isinstance(error, SetupError) else "fix the cause, then run this command again"
        output.warn(f"the daemon cannot update the clients' CA file: {error}; {hint}")
    try:
        overlay_runner.upgrade(directory)
    except OSError as error:
        output.warn(f"the overlay process keeps its version: {error}; run `discovery overlay add` as root")
    return before, after, baseline.losses()


def _to_json(before: Progress, after: Progress, elapsed_s: float) -> dict[str, Any]:
    return {
        "from": before.version,
        "to": after.version,
        "node": [before.node, after.node],
        "workers": [list(before.workers), list(after.workers)],
        "seconds": round(elapsed_s, 3),
    }


@contextlib.contextmanager
def kept_sessions(daemon: Daemon, data_dir: Path, warn: Callable[[str], None]) -> Iterator[None]:
    """Keep the sessions of the daemon's node within the block. A failure is only reported.

    A leader of release 0.1.0 ends a Consul session as soon as its node's Raft connection closes, if the session lists
    the check ``serfHealth``. The check is therefore taken out of the stored session until the node is back. If this
    process is killed in between, the session keeps its locks until it expires or is destroyed.
    """
    detached: dict[str, list[str]] = {}  # the node checks of each session, by ID
    try:
        try:
            with _connect(daemon, data_dir) as client:
                for id, checks in _bound_sessions(client):
                    detached[id] = checks
                    _set_checks(client, id, [check for check in checks if check != LIVENESS_CHECK])
        except _SESSION_FAILURES as error:
            warn(f"Consul sessions that name this node may end during the upgrade: {error}")
        yield
    finally:
        for id, checks in detached.items():
            try:
                with _connect(daemon, data_dir) as client:
                    _set_checks(client, id, checks)
            except _SESSION_FAILURES as error:
                warn(f"Consul session {id} no longer ends when this node fails; let its client create another: {error}")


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
