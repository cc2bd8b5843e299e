"""Give this host the container network, for ``init``, ``join`` and ``discovery overlay add``."""

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from discovery.api.schema.responses.agents import Agents
from discovery.api.schema.responses.settings import SettingsView
from discovery.api.schema.responses.whoami import Whoami
from discovery.base.access import acl, host_tokens
from discovery.base.conditions import Condition
from discovery.base.config.loader import load
from discovery.base.config.schema import Containers
from discovery.base.naming import environments
from discovery.base.reserved_keys import overlay_blocks
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.system import host as this_host
from discovery.base.system.resources import Shortage
from discovery.base.system.state_file import StateFile
from discovery.base.traffic import nat
from discovery.cli.common import confirmation, decoding, output
from discovery.cli.common.progress import Progress
from discovery.cli.explain.obstacles import Fleet
from discovery.cli.setup import adoption, containers, engine_survey, overlay_runner, preflight, runners
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.cli.setup.local import LocalDaemon, set_options
from discovery.client.http import Client, path
from discovery.containers.model import overlay_files
from discovery.containers.model.overlay_files import InstalledNetwork
from discovery.containers.model.selection import Sources
from discovery.containers.network.kernel import control, probes
from discovery.containers.network.model import engine_place, plan

PROBE_ROUNDS: Final = 3  # the peers need a moment to learn of a new host
PROBED_PEERS_MAX: Final = 32
_WITHOUT_NETWORK: Final = """\
This host registers its containers without the container network. A caller that keeps the address of a removed container
can therefore reach another one."""
_ADDRESSES_OFF: Final = (
    "Service addresses are off. To turn them on, run `discovery settings --service-addresses` on a node."
)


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
    if all(engine_survey.place(url) == engine_place.ELSEWHERE for url in engines):
        return "a local engine that runs as root"
    if not plan.is_routable(address):
        return f"an IPv4 address that other hosts reach, not {address}"
    return "nftables and iproute2" if control.missing_program() else ""


def follows_from_containers(wanted: OverlayOptions, engines: Sequence[str], address: str) -> bool:
    """Return whether a bare ``--containers`` gives this host the network. In doubt, ask, or raise SetupError."""
    if unmet_need(engines, address):
        return False
    places = {url: engine_survey.place(url) for url in engines}
    doubts = [f"{url}: {place.doubt}" for url, place in places.items() if place.doubt]
    if engine_place.LOCAL in places.values() or not doubts:
        return True

    message = f"cannot tell whether the engine runs as root on this host ({'; '.join(doubts)})"
    otherwise = "To only register its containers, add --no-container-network"
    if not any(place.is_local for place in places.values()):  # the container process would give them no rules
        raise SetupError(message, f"nothing has changed. If it does, correct that and repeat the command. {otherwise}")
    if confirmation.has_terminal() and not wanted.is_confirmed:
        output.note(f"{message}. Only then can its containers have the container network.")
        if (is_local := confirmation.answer("Does it?")) is not None:
            return is_local
    raise SetupError(message, f"nothing has changed. If it does, add --container-network. {otherwise}")


def check(wanted: OverlayOptions, address: str, is_new_host: bool = False) -> None:
    """Check that a host with this address can have the overlay, and change nothing."""
    preflight.require_root("the container network")
    if missing := control.missing_program():
        raise _error(missing)
    if obstacle := plan.obstacle(control.observe(), wanted.range, address, is_new_host):
        raise _error(obstacle)


def _translated_source(listed: Agents) -> str:
    """Return the address at which a node has seen this host ask for the agents, if that is not one of this host."""
    source = listed.seen_from
    return source if plan.is_routable(source) and not this_host.has_address(source) else ""


def check_new_node(listed: Agents, address: str) -> None:
    """Raise SetupError if this host is behind NAT, given a node's list of agents. A voter is hard to take back."""
    if source := _translated_source(listed):
        message = f"this host {nat.describe(listed.node, source, address)}"
        raise SetupError(message, f"nothing has changed; {nat.REMEDY}")


def behind_nat(daemon: LocalDaemon) -> Condition | None:
    """Return the condition of an edge whose tunnel fails because of NAT. The cluster raises it only later."""
    if not (daemon.is_edge and daemon.config.containers.overlay):
        return None
    listed = daemon.read("agents", Agents)
    if listed is None:
        return None
    source = _translated_source(listed)
    if not source:
        return None
    hosts = _overlay_hosts(daemon)
    peers = [host for host in hosts if host.alive and host.name != daemon.config.id]
    peers.sort(key=lambda peer: peer.name != listed.node)
    with contextlib.suppress(probes.NotPermitted, Shortage):
        silent = asyncio.run(_silent(peers[:PROBED_PEERS_MAX]))
        return nat.condition(listed.node, source, daemon.address(), {peer.name: peer.address for peer in silent})
    return None


async def _silent(peers: Sequence[OverlayHost]) -> Sequence[OverlayHost]:
    for _ in range(PROBE_ROUNDS):
        results = await asyncio.gather(*map(probes.responds, peers))
        peers = [peer for peer, has_responded in zip(peers, results, strict=True) if not has_responded]
    return peers


def check_bridges(client: Client, name: str, cidr: str) -> None:
    """Check that a range overlaps no member's container bridge, unless the host ``name`` already has a block."""
    cluster = _read_overlay(client, cidr)
    has_block = any(host.name == name for host in cluster.hosts)
    if cluster.overlaps and not has_block:
        raise SetupError(overlay_blocks.describe_overlaps(cidr, cluster.overlaps), overlay_blocks.OVERLAP_REMEDY)


def check_rules(rules: Sequence[str], environment: str, previous: str = "") -> None:
    """Raise SetupError if an edge's token has rules for containers, but none that fits the host's environment.

    Args:
        previous: the environment that the host leaves.
    """
    patterns = [rule.removeprefix(acl.CONTAINERS_PREFIX) for rule in host_tokens.container_rules(rules)]
    if not patterns or any(_fits(pattern, environment, previous) for pattern in patterns):
        return
    namespaces = ",".join(pattern.split(environments.SEPARATOR, 1)[-1] for pattern in patterns)
    command = f"discovery tokens join --edge --containers --namespace '{namespaces}'"
    needed = f"this host would leave the environment {previous}"
    if environment:
        command += f" --environment {environment}"
        needed = f"the namespaces of {environment} start with {environments.namespace_in(environment, '')}"
    addition = "" if environment else " with --no-environment"
    message = f"the token of this edge allows containers only in {', '.join(patterns)}, but {needed}"
    raise SetupError(message, f"run `{command}` on a node, and the printed command here{addition}")


def _fits(pattern: str, environment: str, previous: str) -> bool:
    if not environment:
        return not previous or not pattern.startswith(environments.namespace_in(previous, ""))
    prefix = environments.namespace_in(environment, "")
    covers_all = pattern.endswith("*") and prefix.startswith(pattern.removesuffix("*"))
    return covers_all or pattern.startswith(prefix)


def configure(layout: Layout, wanted: OverlayOptions) -> None:
    """Write the options to the configuration. Here, an empty range turns the overlay off."""
    current = load(layout.config, {}, {}).containers
    values: dict[str, str | bool] = {"overlay": wanted.range, "overlay_public": wanted.allows_public}
    if wanted.range:
        values["private_projects"] = True
    if wanted.environment is not None:
        values["environment"] = wanted.environment
    set_options(layout, {f"containers.{key}": value for key, value in values.items() if value != getattr(current, key)})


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
    containers.require_engines(all_engines, daemon.is_edge)
    with daemon.client() as client:
        cluster = _read_overlay(client)
        if wanted.range and cluster.range and wanted.range != cluster.range:
            hint = "omit the range. To change it, first run `discovery overlay remove` on every host"
            raise SetupError(f"the cluster's overlay has the range {cluster.range}, not {wanted.range}", hint)
        cidr = wanted.range or cluster.range or current.overlay or overlay_blocks.DEFAULT_RANGE
        wanted = dataclasses.replace(wanted, range=cidr, allows_public=wanted.allows_public or current.overlay_public)
        check(wanted, daemon.address())
        check_bridges(client, daemon.config.id, cidr)

    if rules is None:
        identity = daemon.read("whoami", Whoami)
        rules = identity.allow if identity else ()
    check_rules(rules, environment, current.environment)
    changed = msgspec.structs.replace(current, engines=all_engines, private_projects=True, environment=environment)
    if lines := _effects(daemon, current, changed, cluster):
        confirmation.ask(lines, "change the container network", wanted.is_confirmed)
    return wanted


def _read_overlay(client: Client, cidr: str | None = None) -> OverlayHosts:
    return decoding.read(client, path("overlay"), OverlayHosts, range=cidr)


def _overlay_hosts(daemon: LocalDaemon) -> Sequence[OverlayHost]:
    overlay = daemon.read("overlay", OverlayHosts)
    return overlay.hosts if overlay else ()


def _has_service_addresses(daemon: LocalDaemon) -> bool:
    settings = daemon.read("settings", SettingsView)
    return settings is not None and settings.service_addresses


def _effects(daemon: LocalDaemon, current: Containers, changed: Containers, cluster: OverlayHosts) -> list[str]:
    """Return what a change of the settings does to the running containers."""
    before, after = Sources.of(current), Sources.of(changed)
    if before == after:
        return []
    running = []
    for url in changed.engines:
        running += engine_survey.running(url, reads_variables=before.registrator)
    lines = adoption.effects(running, before, after, cluster.openings)
    has_only_tracked = current.engines and not current.private_projects
    if has_only_tracked and running and _has_service_addresses(daemon):
        others = Fleet(agent for agent in daemon.agents() if agent.name != daemon.config.id)
        lines += adoption.of_service_addresses(others.only_tracking())
    return lines


def add(daemon: LocalDaemon, wanted: OverlayOptions, progress: Progress) -> LocalDaemon:
    """Give the overlay to a daemon that is ready, wait until it works, and return the daemon."""
    layout = daemon.layout
    configure(layout, approve(daemon, wanted))
    if not overlay_runner.directory_of(layout).exists():  # the daemon has not read an edit of its file
        layout.restart_marker.touch()

    runner = runners.installed(layout, daemon.is_edge)
    progress.label = "starting the container network"
    containers.share_sockets(layout, runner)
    overlay_runner.restart(layout, runner)
    daemon = daemon.updated()
    daemon.wait_until_ready()
    _wait_for_tunnel(daemon)
    return daemon


def _wait_for_tunnel(daemon: LocalDaemon) -> None:
    report = StateFile(overlay_runner.directory_of(daemon.layout) / overlay_files.REPORT, InstalledNetwork())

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
    hosts = _overlay_hosts(daemon)
    own = next((host for host in hosts if host.name == daemon.config.id), None)
    if own is None:
        return ""
    tunnel = f"The tunnel uses UDP port {plan.PORT}, and is not encrypted."
    if not plan.may_tunnel(own.address, settings.overlay_public):
        tunnel = "The tunnel to other hosts stays closed, because this host has a public address."
    lines = [
        f"Registered containers get cluster addresses in {own.block}. {tunnel}",
        "Compose projects are private: others reach only their labeled ports and those published beyond loopback.",
    ]
    others = {host.environment for host in hosts if host != own}
    if settings.environment:
        lines.append(f"This host is in the environment {settings.environment}, and reaches no container outside it.")
    elif others and "" not in others:
        output.warn(
            f"this host has no environment, so it reaches no container of {' or '.join(sorted(others))}; "
            "to give it one, run `discovery overlay add --environment NAME`"
        )
    if not _has_service_addresses(daemon):
        lines.append(_ADDRESSES_OFF)
    if not overlay_runner.DROP_IN.exists():
        lines.append("\nWithout systemd, nothing restarts the network. After a reboot, run `discovery overlay add`.")
    return "\n".join(lines)
