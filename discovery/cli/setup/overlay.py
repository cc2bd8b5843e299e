"""Add the overlay to this host, for ``--overlay`` and ``discovery overlay add``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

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
from discovery.cli.setup.container_network import NetworkOptions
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


@dataclass(frozen=True)
class OverlayOptions:
    """The command line.

    Args:
        range: an empty one stands for that of the cluster, or else the default.
        network: ``None`` leaves the container network as it is.
    """

    range: str = ""
    allows_public: bool = False
    network: NetworkOptions | None = None


def _error(condition: Condition) -> SetupError:
    return SetupError(f"this host {condition.what}", condition.remedy)


def check(wanted: OverlayOptions, address: str, has_engines: bool, is_new_host: bool = False) -> None:
    """Check that a host with this address can have the overlay, and change nothing."""
    if not has_engines:
        hint = "add --containers to `discovery init` or `discovery join`"
        raise SetupError("the overlay needs a host that registers its containers", hint)
    preflight.require_root("the overlay")
    if missing := control.missing_program():
        raise _error(missing)
    if obstacle := plan.obstacle(control.observe(), wanted.range, address, wanted.allows_public, is_new_host):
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
    if wanted.network is not None:
        values["private_projects"] = wanted.network.is_on
        values["environment"] = wanted.network.environment_after(current)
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
    cidr = _choose_range(daemon, wanted.range)
    wanted = OverlayOptions(cidr, wanted.allows_public or current.overlay_public, wanted.network)
    check(wanted, daemon.address(), bool(engines or current.engines))
    with daemon.client() as client:
        check_bridges(client, daemon.config.id, wanted.range)
    if wanted.network is None:
        return wanted

    if rules is None:
        rules = daemon.read("whoami").get("allow", ())
    container_network.check_rules(rules, wanted.network.environment_after(current), current.environment)
    container_network.confirm(daemon, current, wanted.network, list(dict.fromkeys([*current.engines, *engines])))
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
    if wanted.network is not None and wanted.network.is_on:
        container_network.finish(daemon)

    runner = runners.installed(layout, daemon.is_edge)
    progress.label = "starting the overlay"
    overlay_runner.restart(layout, isinstance(runner, runners.Systemd))
    if layout.overlay_marker.exists():
        daemon = daemon.reconfigured(runner)
        layout.overlay_marker.unlink()
        daemon.wait_until_ready()
    _wait_for_tunnel(daemon)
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
    """Return what the user must know about a host that has the overlay."""
    saved = StateFile(overlay_runner.directory_of(daemon.layout) / overlay_files.MEMBERSHIP, Membership()).value
    if saved.own is None:
        return ""
    addresses = f"Registered containers get cluster addresses in {saved.own.block}."
    tunnel = f"The tunnel uses UDP port {plan.PORT}, and is not encrypted."
    if daemon.config.containers.private_projects:
        paragraphs = ["\n".join([f"{addresses} {tunnel}", *container_network.summary(daemon)])]
    else:
        access = "All hosts with the overlay, and their\ncontainers, reach their labeled or exposed ports."
        paragraphs = [f"{addresses} {access} {tunnel}"]
    if not overlay_runner.DROP_IN.exists():
        paragraphs.append("After a reboot, start the daemon, and then the overlay with `discovery overlay add`.")
    return "\n\n".join(paragraphs)
