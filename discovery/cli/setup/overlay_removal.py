"""Take this host out of the overlay, for ``discovery overlay remove``.

An operator may need this command because nothing else works. It therefore gives the host its network back even if the
configuration is invalid, the disk is full or the daemon hangs, and then says what is left to do.
"""

import contextlib
import dataclasses
import shutil
import socket
import time
import tomllib
from pathlib import Path
from typing import Final

from discovery.api.schema.responses.calls import Calls
from discovery.api.schema.responses.instances import Instances
from discovery.api.schema.responses.projects import ProjectList
from discovery.base.errors import RegistryError
from discovery.base.system import user_files
from discovery.base.traffic import reach
from discovery.cli.common import confirmation, output
from discovery.cli.common.progress import Progress
from discovery.cli.setup import containers, overlay, overlay_losses, overlay_runner, preflight, runners, steps
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.cli.setup.local import LocalDaemon
from discovery.client.http import Unreachable, path, with_query
from discovery.client.problem import format_problem
from discovery.client.service_names import Service
from discovery.containers.model.overlay_files import REPORT
from discovery.containers.network.kernel import control, nftables
from discovery.containers.network.model.host import INTERFACE

DRAIN_S_MAX: Final = 30
_PROJECTS: Final = "projects?consistency=strong"
_FAILURES: Final = (SetupError, RegistryError, Unreachable, user_files.InvalidFile, OSError)


def remove(layout: Layout, timeout_s: float, progress: Progress, *, is_confirmed: bool) -> LocalDaemon:
    """Ask the user, remove the overlay, and return the daemon. Only ``layout.config_dir`` is used."""
    preflight.require_root("the overlay")
    reader = _readable_daemon(layout, timeout_s)
    if reader is None or reader.config.containers.overlay or _has_tunnel():  # a repeat takes nothing more away
        confirmation.ask(_losses(reader), "remove the container network", is_confirmed)
    # The user may have taken long. Later, the restarted daemon may not have reported its containers yet.
    keeps_fence = _may_have_inactive_copy(reader)

    try:
        daemon = _withdraw_addresses(steps.local_daemon(layout, timeout_s), progress)
    except _FAILURES as error:
        layout = _with_data_dir(layout)
        _close(layout, keeps_fence)  # nothing renews the containers' leases then, so their addresses leave DNS
        with contextlib.suppress(OSError):  # a later process must not take those addresses for installed
            (overlay_runner.directory_of(layout) / REPORT).unlink()
        cause = error.detail if isinstance(error, RegistryError) else error
        hint = (
            "fix the cause, then run this command again, so that the containers return to DNS "
            "and the other hosts stop trusting this one"
        )
        raise SetupError(f"removed the tunnel and the rules, but could not update the daemon: {cause}", hint) from error

    # The peers must stop trusting this host before it stops filtering its containers' packets.
    failure = _release_block(daemon)
    _close(daemon.layout, keeps_fence)
    shutil.rmtree(overlay_runner.directory_of(daemon.layout), ignore_errors=True)
    if failure:
        hint = "unless this host has left the cluster, run this command again when the daemon reaches a quorum"
        if not runners.running_pid(daemon.layout):
            failure = "the daemon does not run"
            hint = f"start it with `{dict(daemon.runner.instructions())['start']}`, then run this command again"
        message = "removed the overlay from this host, but could not tell the cluster, which still lists the host"
        raise SetupError(f"{message}. The request to release its block failed: {failure}", hint)
    return daemon


def _readable_daemon(layout: Layout, timeout_s: float) -> LocalDaemon | None:
    """Return the daemon, or ``None`` if its configuration is broken."""
    try:
        return steps.local_daemon(layout, timeout_s)
    except _FAILURES:
        if not layout.config.exists():  # the directory may be mistyped
            raise
        return None


def _has_tunnel() -> bool:
    return any(name == INTERFACE for _, name in socket.if_nameindex())


def _read[Body](daemon: LocalDaemon, route: str, type: type[Body]) -> Body | None:
    with contextlib.suppress(*_FAILURES):
        return daemon.read(route, type)
    return None


def _losses(daemon: LocalDaemon | None) -> list[str]:
    if daemon is None:
        return overlay_losses.UNKNOWN
    projects = _read(daemon, _PROJECTS, ProjectList)
    if projects is None:
        return overlay_losses.UNKNOWN
    services = _services_on_network(daemon)
    if services is None:
        return overlay_losses.UNKNOWN
    return overlay_losses.describe(daemon.config.id, services, projects, _read(daemon, "calls", Calls))


def _services_on_network(daemon: LocalDaemon) -> set[Service] | None:
    """Return the services that have an instance with a cluster address on this host, or ``None`` in doubt."""
    services = set()
    query = {"host": daemon.config.id}
    while page := _read(daemon, with_query("instances", query), Instances):
        containers = [each for each in page.instances if reach.CLUSTER_ADDRESS in each.meta]
        services |= {Service(each.namespace, each.service) for each in containers}
        if not page.next:
            return services
        query["after"] = page.next
    return None


def _may_have_inactive_copy(daemon: LocalDaemon | None) -> bool:
    """Return False only if a leader says that this host has none."""
    if daemon is None:
        return True
    projects = _read(daemon, _PROJECTS, ProjectList)
    return projects is None or bool(overlay_losses.inactive_copies(daemon.config.id, projects))


def _withdraw_addresses(daemon: LocalDaemon, progress: Progress) -> LocalDaemon:
    """Make the daemon register its containers without cluster addresses, and wait for cached answers to expire."""
    layout = daemon.layout
    overlay.configure(layout, overlay.OverlayOptions())
    is_pending = layout.restart_marker.exists() or runners.OVERLAY_ENGINE_DROP_IN.exists()
    if not (is_pending and daemon.config.containers.engines):
        return daemon
    overlay_runner.uninstall(layout)  # the daemon's tracker needs its port. The rules stay
    containers.share_sockets(layout, daemon.runner)
    if runners.running_pid(layout):
        progress.label = f"restarting {daemon.config.id}"
        daemon = daemon.restarted()
        progress.label = "waiting for cached answers to expire"
        daemon.wait(lambda: containers.has_tracker_started(daemon), DRAIN_S_MAX)
        time.sleep(min(daemon.config.dns.ttl + 1, DRAIN_S_MAX))
    layout.restart_marker.unlink(missing_ok=True)
    return daemon


def _release_block(daemon: LocalDaemon) -> str:
    """Give this host's block back. Return why that failed, or an empty string."""
    try:
        with daemon.client() as client:
            response = client.write("DELETE", path("agents", daemon.config.id, "overlay"))
    except _FAILURES as error:
        return str(error)
    return "" if response.ok else format_problem(response)


def _close(layout: Layout, keeps_fence: bool) -> None:
    try:
        overlay_runner.uninstall(layout)
    finally:
        control.remove()
        if not keeps_fence:
            nftables.delete_fence()
        elif nftables.has_fence():
            output.warn(overlay_losses.FENCE_STAYS)


def _with_data_dir(layout: Layout) -> Layout:
    """Return the layout with the data directory of a configuration file that may have errors in other lines."""
    with contextlib.suppress(user_files.InvalidFile):
        for line in user_files.read_text(layout.config, errors="replace").splitlines():
            with contextlib.suppress(tomllib.TOMLDecodeError):
                if isinstance(data_dir := tomllib.loads(line).get("data_dir"), str):
                    return dataclasses.replace(layout, data_dir=Path(data_dir))
    return layout
