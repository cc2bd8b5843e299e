"""Give this host the container network, for ``init``, ``join`` and ``discovery overlay add``."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from discovery.cli.common import output
from discovery.cli.common.progress import Progress
from discovery.cli.setup import (
    container_network,
    containers,
    join_tokens,
    overlay_runner,
    preflight,
    runners,
    toml_edit,
)
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout, rewrite
from discovery.cli.setup.local import LocalDaemon
from discovery.client.http import Client, path, with_query
from discovery.conditions import Condition
from discovery.config.loader import load
from discovery.containers.model import overlay_files
from discovery.containers.model.overlay_files import Membership, Report
from discovery.network.kernel import control
from discovery.network.model import plan
from discovery.reserved_keys import overlay_blocks
from discovery.system import user_files
from discovery.system.state_file import StateFile

_WITHOUT_NETWORK: Final = """\
This host registers its containers without the container network. A caller that keeps the address of a removed container
can therefore reach another one."""


@dataclass(frozen=True)
class OverlayOptions:
    """The command line.

    Args:
        range: an empty one stands for that of the cluster, or else the default.
        environment: ``None`` keeps that of the host, and an empty string clears it.
        is_confirmed: do not ask before running containers lose access or names.
        is_implied: the user has only passed ``--containers``, so the host may do without the network.
    """

    range: str = ""
    allows_public: bool = False
    environment: str | None = None
    is_confirmed: bool = False
    is_implied: bool = False


def _error(condition: Condition) -> SetupError:
    return SetupError(f"this host {condition.what}", condition.remedy)


def unmet_need(engines: Sequence[str], address: str) -> str:
    """Return what a host lacks to run the network's rules, or an empty string."""
    if os.geteuid() != 0:
        return "root"
    if not any(socket.stat().st_uid == 0 for socket in containers.sockets_of(engines)):
        return "a local engine that runs as root"
    if not plan.is_routable(address):
        return f"an IPv4 address that other hosts reach, not {address}"
    return ""


def check(wanted: OverlayOptions, address: str, has_engines: bool, is_new_host: bool = False) -> None:
    """Check that a host with this address can have the overlay, and change nothing."""
    if not has_engines:
        hint = "repeat its `init` or `join` command with --container-network"
        raise SetupError("this host does not register containers", hint)
    preflight.require_root("the container network")
    if missing := control.missing_program():
        raise _error(missing)
    if obstacle := plan.obstacle(control.observe(), wanted.range, address, is_new_host):
        raise _error(obstacle)


def check_bridges(client: Client, name: str, cidr: str) -> None:
    """Check that a range overlaps no member's container bridge, unless the host ``name`` already has a block."""
    response = client.get(with_query(path("overlay"), {"range": cidr}))
    cluster = msgspec.convert(output.require_success(response).json(), overlay_blocks.OverlayHosts)
    has_block = any(host.name == name for host in cluster.hosts)
    if cluster.overlaps and not has_block:
        raise SetupError(overlay_blocks.describe_overlaps(cidr, cluster.overlaps), overlay_blocks.OVERLAP_REMEDY)


def configure(layout: Layout, wanted: OverlayOptions) -> None:
    """Write the options to the configuration. Here, an empty range turns the overlay off."""
    current = load(layout.config, {}, {}).containers
    values: dict[str, str | bool] = {"overlay": wanted.range, "overlay_public": wanted.allows_public}
    if wanted.range:
        values["private_projects"] = True
    if wanted.environment is not None:
        values["environment"] = wanted.environment
    changes = {key: value for key, value in values.items() if value != getattr(current, key)}

    text = user_files.read_text(layout.config)
    try:
        for key, value in changes.items():
            text = toml_edit.put(text, "containers", key, value)
    except ValueError as error:
        raise SetupError(f"{layout.config}: {error}", "add that line yourself, then run this command again") from error
    if changes.get("private_projects"):
        layout.adoption_marker.touch()
    rewrite(layout.config, text)


def approve(
    daemon: LocalDaemon, wanted: OverlayOptions, engines: Sequence[str] = (), rules: Sequence[str] | None = None
) -> OverlayOptions:
    """Check that a daemon that is ready can have these options, and return them with their defaults. Change nothing.

    If running containers would lose access or names, this asks the user.

    Args:
        engines: the URLs of those that the daemon is about to track.
        rules: those that an edge's token is about to get.
    """
    current = load(daemon.layout.config, {}, {}).containers  # it has what the user has already confirmed
    environment = current.environment if wanted.environment is None else wanted.environment
    all_engines = tuple(dict.fromkeys([*current.engines, *engines]))
    cidr = _choose_range(daemon, wanted.range)
    wanted = dataclasses.replace(wanted, range=cidr, allows_public=wanted.allows_public or current.overlay_public)
    check(wanted, daemon.address(), bool(all_engines))
    with daemon.client() as client:
        check_bridges(client, daemon.config.id, cidr)

    if rules is None:
        rules = daemon.read("whoami").get("allow", ())
    container_network.check_rules(rules, environment, current.environment)
    changed = msgspec.structs.replace(current, engines=all_engines, private_projects=True, environment=environment)
    container_network.confirm(daemon, current, changed, wanted.is_confirmed)
    return wanted


def stage(daemon: LocalDaemon, wanted: OverlayOptions) -> None:
    """Write options that :func:`approve` has returned, and note whether the daemon must get new processes."""
    layout = daemon.layout
    was_pending = layout.overlay_marker.exists()
    layout.overlay_marker.touch()
    configure(layout, wanted)
    is_in_effect = load(layout.config, {}, {}).containers == daemon.config.containers
    if is_in_effect and not was_pending and overlay_runner.directory_of(layout).exists():
        layout.overlay_marker.unlink()


def add(daemon: LocalDaemon, wanted: OverlayOptions, progress: Progress) -> LocalDaemon:
    """Give the overlay to a daemon that is ready, wait until it works, and return the daemon."""
    layout = daemon.layout
    stage(daemon, approve(daemon, wanted))
    container_network.finish(daemon)

    runner = runners.installed(layout, daemon.is_edge)
    progress.label = "starting the container network"
    containers.share_sockets(layout, runner)
    overlay_runner.restart(layout, isinstance(runner, runners.Systemd))
    daemon = apply_settings(daemon, runner)
    daemon.wait_until_ready()
    _wait_for_tunnel(daemon)
    return daemon


def apply_settings(daemon: LocalDaemon, runner: runners.Runner) -> LocalDaemon:
    """Put the pending changes in effect, and return the daemon."""
    layout = daemon.layout
    if layout.restart_marker.exists():  # a process keeps the groups of its start
        daemon = daemon.restarted(runner)
    elif layout.overlay_marker.exists():
        daemon = daemon.reconfigured(runner)
    layout.restart_marker.unlink(missing_ok=True)
    layout.overlay_marker.unlink(missing_ok=True)
    return daemon


def _choose_range(daemon: LocalDaemon, given: str) -> str:
    with daemon.client() as client:
        in_use = join_tokens.overlay_range(client)
    if given and in_use and given != in_use:
        hint = "omit the range. To change it, first run `discovery overlay remove` on every host"
        raise SetupError(f"the cluster's overlay has the range {in_use}, not {given}", hint)
    return given or in_use or daemon.config.containers.overlay or overlay_blocks.DEFAULT_RANGE


def _wait_for_tunnel(daemon: LocalDaemon) -> None:
    report = StateFile(overlay_runner.directory_of(daemon.layout) / overlay_files.REPORT, Report())

    def has_tunnel() -> bool:
        for condition in daemon.conditions() or ():
            if condition.name == overlay_files.BLOCK_REFUSED:
                raise _error(condition)
        if not containers.has_tracker_started(daemon):  # the report may be that of the previous process
            return False
        report.refresh()
        if report.value.conditions and not report.value.block:
            raise _error(report.value.conditions[0])
        return bool(report.value.block)

    if not daemon.wait(has_tunnel):
        hint = f"`discovery status` or {overlay_files.LOG_HINT} shows the cause; fix it, then run this command again"
        raise SetupError(f"the overlay did not start within {daemon.timeout_s:g} s", hint)


def summary(daemon: LocalDaemon) -> str:
    """Return what the user must know about the network of a host that registers its containers."""
    settings = daemon.config.containers
    if not settings.overlay:
        need = unmet_need(settings.engines, daemon.address())
        remedy = f"The network needs {need}." if need else "To add the network, run `discovery overlay add`."
        return f"{_WITHOUT_NETWORK} {remedy}"
    own = StateFile(overlay_runner.directory_of(daemon.layout) / overlay_files.MEMBERSHIP, Membership()).value.own
    if own is None:
        return ""
    tunnel = f"The tunnel uses UDP port {plan.PORT}, and is not encrypted."
    if not plan.may_tunnel(own.address, settings.overlay_public):
        tunnel = "The tunnel to other hosts stays closed, because this host has a public address."
    lines = [f"Registered containers get cluster addresses in {own.block}. {tunnel}"]
    lines += container_network.summary(daemon)
    if not overlay_runner.DROP_IN.exists():
        lines.append("\nAfter a reboot, start the daemon, and then the network with `discovery overlay add`.")
    return "\n".join(lines)
