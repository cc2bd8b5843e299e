"""The options and the output of ``discovery init``, ``join`` and the other commands that set up a host."""

import contextlib
import os
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import click

from discovery.base import limits
from discovery.base.access import host_tokens, join_token
from discovery.base.errors import RegistryError
from discovery.base.model import is_label
from discovery.base.naming import environments
from discovery.base.reserved_keys import overlay_blocks
from discovery.base.reserved_keys.agents import LOCALITY_RULE, is_locality
from discovery.base.syntax import inputs
from discovery.base.system import own_address, user_files
from discovery.base.text import brief
from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import CONNECTION_SECTION, Command, as_usage_error
from discovery.cli.common.progress import Progress
from discovery.cli.setup import join_tokens, preflight
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout, default_layout
from discovery.cli.setup.resolver import decision as resolver_decision
from discovery.client import profile
from discovery.client.http import API, Client, Unreachable
lazy from discovery.api.schema.responses.tokens import Tokens
lazy from discovery.base.config.addresses import external_url, is_engine_url
lazy from discovery.base.config.spelling import engine_url
lazy from discovery.cli.setup import address, containers, engine_setting, overlay, runners, saved_ca, steps
lazy from discovery.cli.setup.firewall import check
lazy from discovery.cli.setup.local import LocalDaemon
lazy from discovery.cli.setup.overlay import OverlayOptions
lazy from discovery.cli.setup.resolver import setting
lazy from discovery.cli.setup.resolver import setting as resolver_setting
lazy from discovery.cli.setup.steps import Options

TOKEN_VARIABLE: Final = "DISCOVERY_JOIN_TOKEN"  # noqa: S105
DEFAULT_ZONE: Final = "cluster.local"
INIT_EPILOG: Final = """\b
On the first host:
  discovery init

\b
On the others, paste one of the commands that it prints:
  discovery join discovery-node-...
  discovery join discovery-edge-... --edge

\b
To rebuild a cluster that has lost all its nodes, on a host with the address of one of them:
  discovery init --restore last.snapshot --ca cluster-ca.pem

Running the command again is harmless. It starts the node if necessary and prints new join commands."""
CONTAINER_SECTION: Final = {
    "Containers": (
        "--container-network",
        "--environment",
        "--no-environment",
        "--containers",
        "--overlay",
        "--overlay-public",
    )
}
INIT_SECTIONS: Final = {
    **CONTAINER_SECTION,
    "The cluster": ("--zone", "--datacenter", "--external-url", "--cert-lifetime"),
    "Rebuilding a cluster": ("--restore", "--ca"),
}
RESTORED: Final = """

The backup is restored. Edges and clients reconnect once a node has an address that they know.
Leases wait five minutes for them, so add the other nodes now. They may use the ids of the lost ones.
The join tokens of the backup, and those that this command printed before, are revoked."""
SET_ADDRESS_EPILOG: Final = """\b
Examples:
  discovery set-address 10.0.1.3
  discovery set-address eth1
  discovery set-address 10.0.1.1 --peer n2=10.0.1.2 --peer n3=10.0.1.3    # all have moved; do the like on each

Running the command again is harmless, and finishes an interrupted change."""
JOIN_EPILOG: Final = f"""\b
Examples:
  discovery join discovery-node-...            # a node, which votes
  discovery join discovery-edge-... --edge     # a worker host
  discovery join - < join.token                # keeps the token out of the process list

Without TOKEN or --token-file, the token is ${TOKEN_VARIABLE}. `discovery tokens join` on a node prints a new one.
Running the command again is harmless, and resumes an interrupted join."""


# The types of parameters. Click reports the message of a ValueError as a usage error.


def _address(text: str) -> str:
    address = ip_address(text.strip().removeprefix("[").removesuffix("]"))
    if address.is_unspecified or address.is_multicast or "%" in text:
        raise ValueError("must be an address that other hosts can connect to")
    return str(address)


def _own_address(text: str) -> own_address.Choice:
    try:
        address = own_address.resolve(text, host_names=False)
    except inputs.InvalidValue as error:
        raise ValueError(f"{text!r} {error}") from None
    return own_address.Choice(_address(address), own_address.selector_of(text, host_names=False))


def _external_url(text: str) -> str:
    url = external_url(text)
    if not url.startswith("https://"):
        raise ValueError("must start with https://")
    return url


def _locality(text: str) -> str:
    if not is_locality(locality := text.strip().lower()):
        raise ValueError(LOCALITY_RULE)
    return locality


def _directory(text: str) -> Path:
    if not text.strip() or not text.isprintable():
        raise ValueError("must be a path without control characters")
    return Path(os.path.normpath(user_files.expand(text)))


def _peer(text: str) -> tuple[str, str]:
    id, separator, address = text.partition("=")
    if not separator:
        raise ValueError("must be ID=IP")
    return inputs.name(id), _address(address)


def _name_server(text: str) -> str:
    ip, port = inputs.host_port(text, resolver_decision.DNS_PORT)
    if port == 0:
        raise ValueError(inputs.PORT_RULE)
    return resolver_decision.server_text(_address(ip), port)


def _zone(text: str) -> str:
    zone = inputs.name(text)
    if len(zone) > limits.ZONE_CHARS_MAX or not all(map(is_label, zone.split("."))):
        raise ValueError(f"must be DNS labels joined by dots, with at most {limits.ZONE_CHARS_MAX} characters")
    return zone


def environment_name(text: str) -> str:
    """Parse the name of an environment. Raises ValueError."""
    if not environments.NAME.fullmatch(name := text.strip().lower()):
        raise ValueError(environments.NAME_RULE)
    return name


def overlay_range(text: str) -> str:
    """Parse the range of the overlay, which may be empty. Raises ValueError."""
    if text and not overlay_blocks.is_range(text.strip()):
        raise ValueError(overlay_blocks.RANGE_RULE)
    return text.strip()


config_dir_option: Final = click.option(
    "--config-dir",
    type=_directory,
    metavar="DIR",
    help="Directory of the configuration  [default: /etc/discovery for root, else ~/.config/discovery]",
)
wait_option: Final = options.duration(
    "--wait", "timeout_s", default=120.0, help="Time to wait for the daemon at each step"
)
overlay_public_option: Final = click.option(
    "--overlay-public", is_flag=True, help="Allow the overlay's unencrypted tunnel between public addresses"
)
environment_options: Final = options.combined(
    click.option(
        "--environment",
        type=environment_name,
        metavar="NAME",
        help="Keep this host's containers apart from those of other environments",
    ),
    click.option("--no-environment", is_flag=True, help="Take this host out of its environment"),
)
_host_options: Final = options.combined(
    click.option(
        "--systemd/--no-systemd",
        default=None,
        help="Install and start discovery.service; needs root  [default: as root with the default directories, "
        "if systemd runs]",
    ),
    click.option(
        "--container-network/--no-container-network",
        default=None,
        help="Register this host's containers, serve them DNS, and connect them to those of other hosts; needs root",
    ),
    environment_options,
    click.option(
        "--containers",
        is_flag=False,
        flag_value="",
        multiple=True,
        metavar="[URL]",
        help="Engine to use (repeatable). Implies --container-network if this host can run it and has no engine yet; "
        "otherwise only registers the containers  [default: finds Docker or Podman]",
    ),
    click.option(
        "--overlay",
        is_flag=False,
        flag_value="",
        default=None,
        metavar="[CIDR]",
        help="Range of the containers' cluster addresses. Implies --container-network  "
        f"[default: the cluster's range, or {overlay_blocks.DEFAULT_RANGE}]",
    ),
    overlay_public_option,
    click.option("--id", type=inputs.name, metavar="ID", help="Unique name of this host  [default: the host name]"),
    click.option(
        "--address",
        type=_own_address,
        metavar="IP",
        help="Address at which other hosts reach this one, or its interface or CIDR  [default: the source address "
        "of the default route, or for a join, of the route to the cluster]",
    ),
    click.option(
        "--dns-name",
        "dns_names",
        type=inputs.name,
        multiple=True,
        metavar="NAME",
        help="Host name to add to a node's certificate (repeatable)",
    ),
    click.option("--locality", type=_locality, metavar="REGION/ZONE", help="Region and zone of this host"),
    click.option("--http-port", type=inputs.port, metavar="PORT", help="Port of the API  [default: 8500]"),
    click.option("--dns-port", type=inputs.port, metavar="PORT", help="Port for DNS  [default: 8600]"),
    click.option("--raft-port", type=inputs.port, metavar="PORT", help="Port for Raft on a node  [default: 8300]"),
    config_dir_option,
    click.option(
        "--data-dir",
        type=_directory,
        metavar="DIR",
        help="Data directory  [default: /var/lib/discovery for root, else ~/.local/state/discovery]",
    ),
    wait_option,
    options.yes,
    options.json_flag,
)
"""The options that ``init`` and ``join`` share."""


@click.command(cls=Command, epilog=INIT_EPILOG, option_sections=INIT_SECTIONS)
@_host_options
@click.option("--zone", type=inputs.name, metavar="ZONE", help=f"DNS zone to serve  [default: {DEFAULT_ZONE}]")
@click.option("--datacenter", type=inputs.name, metavar="NAME", help="Datacenter in the Consul API  [default: dc1]")
@click.option(
    "--external-url",
    type=_external_url,
    metavar="URL",
    help="URL of a TCP load balancer for edges and clients that cannot reach the nodes",
)
@options.duration(
    "--cert-lifetime",
    "cert_lifetime_s",
    help="Lifetime of node certificates, which are renewed halfway  [default: 90d]",
)
@click.option(
    "--restore",
    type=_directory,
    metavar="BACKUP",
    help="Rebuild a lost cluster from this backup. The zone and the datacenter default to the cluster's",
)
@click.option(
    "--ca",
    type=_directory,
    multiple=True,
    metavar="FILE",
    help="Use this CA: the file of `discovery certs save`, or ca.pem with ca-key.pem beside it (repeatable)",
)
def init(as_json: bool, **flags: Any) -> None:
    """Start a secure cluster on this host, or rebuild one.

    Creates a CA, a certificate, the configuration, an admin token and a client profile, and starts the node. Then
    prints the commands that add more hosts.
    """
    settings = _settings(**flags)
    with running(settings.layout) as progress:
        daemon = steps.init(settings, progress)
        profile_file = daemon.write_profile()
        notes, end = _closing_texts(daemon, settings)
        summary = _summary(daemon, profile_file) + notes
    click.echo(summary + (RESTORED if settings.restore else ""), err=as_json)

    label = "restore" if settings.restore else ""
    environment = daemon.config.containers.environment
    has_containers = bool(settings.engines or daemon.config.containers.overlay)
    namespaces = ["*"] if has_containers else []  # edges that join must be allowed to register theirs
    with running(settings.layout), daemon.client() as client:
        if settings.restore:
            output.warn_of_restored_tokens(_restored_tokens(client, daemon.config.id))
        systemd = settings.systemd or join_tokens.uses_systemd(client)
        overlay = join_tokens.overlay_flags(client, environment) if namespaces else []
        if overlay and daemon.config.containers.overlay_public:
            overlay.append("--overlay-public")
        node = join_tokens.create(client, "node", join_tokens.DEFAULT_TTL_S, label, namespaces)
        edge = join_tokens.create(client, "edge", join_tokens.DEFAULT_TTL_S, label, namespaces)
    output.prepare_for_secret()

    if as_json:
        invitations = {
            token.role: {"token": join_token.encode(token), "command": join_tokens.command(token, systemd, overlay)}
            for token in (node, edge)
        }
        click.echo(end, nl=False, err=True)
        output.print_json(_document(daemon, profile_file) | {"token_file": str(daemon.token_file), "join": invitations})
        return
    click.echo(
        f"\nThe web UI is at {daemon.config.http.advertise}/ui\n"
        f"Let the browser trust {daemon.layout.client_ca}, and sign in with the token in {daemon.token_file}.\n\n"
        f"{_backup_advice(daemon.layout)}\n\n"
        "To add a node (use three or five in all), run this on its host:\n"
        f"  {join_tokens.command(node, systemd, overlay)}\n\nTo add a worker host as an edge, run this on it:\n"
        f"  {join_tokens.command(edge, systemd, overlay)}\n\n"
        "Keep both secret. They expire in 24 hours; `discovery tokens join` prints new ones."
    )
    if environment:
        click.echo(f"Both put the host in the environment {environment}. For another one, change --environment.")
    click.echo(end, nl=False)


def _backup_advice(layout: Layout) -> str:
    save_ca = layout.command("discovery certs save cluster-ca.pem", replace=False)
    return (
        f"Each node keeps hourly backups in {layout.backups}. They are lost with its disk, and lack the CA key.\n"
        "Save these two files, and keep them away from the nodes:\n"
        f"  {save_ca}\n"
        "  discovery snapshot save last.snapshot    # repeat this regularly, or set backup.copy_command"
    )


def _restored_tokens(client: Client, node: str) -> list[str]:
    """Return the names of a rebuilt cluster's tokens, except those that ``init`` creates."""
    tokens = decoding.read(client, f"{API}tokens", Tokens, limit=limits.TOKENS_MAX).tokens
    names = (token.name for token in tokens if not join_token.is_join_token(token.allow))
    return [name for name in names if name != host_tokens.of_node(node)]


@click.command(
    cls=Command,
    epilog=JOIN_EPILOG,
    option_sections={"Membership": ("--edge", "--ephemeral", "--replace"), **CONTAINER_SECTION, **CONNECTION_SECTION},
)
@click.argument("token", required=False)
@click.option("--edge", is_flag=True, help="Join as an edge, which does not vote")
@click.option(
    "--ephemeral",
    is_flag=True,
    help="Make an edge leave the cluster when it stops, and be removed two minutes after a failure",
)
@click.option("--replace", is_flag=True, help="Remove the stopped node or edge that has this host's name")
@click.option("--token-file", metavar="FILE", help="File with the join token; - is stdin")
@_host_options
def join(token: str | None, edge: bool, token_file: str | None, as_json: bool, **flags: Any) -> None:
    """Add this host to a cluster, as a node or an edge.

    Verifies the cluster against the CA that TOKEN pins, writes the configuration and a client profile, and starts the
    daemon. Returns once the daemon is ready, and a node votes.
    """
    for value in flags["containers"]:  # in `--containers TOKEN`, the option has taken the token for its value
        if token is None and _is_token(value):
            token = value
            flags["containers"] = ["" if each == value else each for each in flags["containers"]]
    if token is None and _is_token(flags["overlay"] or ""):
        token = flags["overlay"]
        flags["overlay"] = ""

    parsed = join_tokens.read(token, token_file, TOKEN_VARIABLE)
    if parsed.role == "edge" and not edge:
        hint = "add --edge, or run `discovery tokens join` on a node for a node's token"
        output.fail("this join token is for an edge and cannot add a node", code=2, hint=hint)
    if parsed.role == "node" and edge:
        hint = "omit --edge, or run `discovery tokens join --edge` on a node for an edge's token"
        output.fail("this join token is for a node, not for an edge", code=2, hint=hint)
    if flags["ephemeral"] and not edge:
        raise click.UsageError("--ephemeral needs --edge, because the quorum depends on each node")
    if edge and (flags["raft_port"] or flags["dns_names"]):
        raise click.UsageError("--raft-port and --dns-name do not apply to an edge")
    if edge and (flags["containers"] or _asks_for_network(flags)) and not parsed.containers:
        hint = join_tokens.CONTAINERS_HINT
        output.fail("this join token does not let an edge register containers", code=2, hint=hint)
    settings = _settings(**flags)
    with running(settings.layout) as progress:
        daemon = steps.join(settings, parsed, progress)
        profile_file = daemon.write_profile()
        notes, end = _closing_texts(daemon, settings)
        progress.label = "checking the tunnel"
        obstacle = overlay.behind_nat(daemon)
        summary = _summary(daemon, profile_file, is_cut_off=obstacle is not None) + notes
    click.echo(f"{summary}\n{end}", nl=False, err=as_json)
    if obstacle:
        output.warn(f"{daemon.config.id} {obstacle.what}; {obstacle.remedy}")
    if as_json:
        output.print_json(_document(daemon, profile_file))


def _is_token(value: str) -> bool:
    return value == "-" or value.startswith("discovery-")


@click.command("set-address", cls=Command, epilog=SET_ADDRESS_EPILOG)
@click.argument("chosen", metavar="IP", type=_own_address)
@click.option(
    "--peer",
    "peers",
    type=_peer,
    multiple=True,
    metavar="ID=IP",
    help="New address of another node, needed if half of the nodes or more have moved (repeatable)",
)
@config_dir_option
@wait_option
def set_address(
    chosen: own_address.Choice, peers: tuple[tuple[str, str], ...], config_dir: Path | None, timeout_s: float
) -> None:
    """Change the IP address of this node or edge.

    For a host that was set up with init or join, and already has the address IP, which may be given by its interface
    or CIDR. Updates the configuration, the certificate, the membership and the client profile, and restarts the daemon.
    The old address may be gone.
    """
    layout = layout_of(config_dir, timeout_s)
    ip = chosen.ip
    with running(layout) as progress:
        daemon, old = address.move(layout, chosen, dict(peers), timeout_s, progress)
        if daemon.config.containers.overlay:  # a public address closes the tunnel, for example
            containers.warn_of_conditions(daemon)
        left = address.left_behind(daemon, old, ip)
        summary = _summary(daemon, daemon.write_profile())
        settings: list[str] = []
        if old not in ("", ip) and daemon.config.containers.engines:
            servers = engine_setting.choose_servers(daemon)
            if servers and (note := resolver_setting.instructions(daemon.layout, daemon.config, servers)):
                settings.append(note)
            settings += engine_setting.instructions(daemon, servers, must_replace=True)
        rules = firewall_instructions(daemon)
        is_alone = not daemon.is_edge and len(daemon.members()) == 1
    click.echo(f"{daemon.config.id} has the address {ip}\n{summary}")
    for paragraph in rules:
        click.echo(f"\n{paragraph}")
    if left is None:
        output.warn("cannot list the instances, so some may keep this host's former address: run `discovery status`")
    elif left:
        names = brief((f"{name} ({former})" for name, former in left.items()), limit=10)
        output.warn(f"these instances still have a former address of this host, so register them again: {names}")
    if settings:
        click.echo("\n" + "\n\n".join(settings))
        output.warn(f"containers that have {old} as their name server resolve nothing until you create them again")
    if is_alone:
        click.echo(
            "\nEdges and remote clients cannot learn the address of a single node. Run `discovery join` on each edge "
            "with a new token (`discovery tokens join --edge`), and give clients the new URL."
        )


@click.command("setup-engine", cls=Command)
@click.option("--replace", is_flag=True, help="Replace the values that differ")
@options.yes
@config_dir_option
def setup_engine(replace: bool, yes: bool, config_dir: Path | None) -> None:
    """Make Docker or Podman resolve names through this host.

    Adds the setting that `init` and `join` print to the engine's file, and keeps a backup of the file. Containers keep
    the host's search domains. Docker then restarts. If containers are running or would lose DNS, the command asks
    first. If Docker does not start, the previous file comes back. Running the command again is harmless.
    """
    layout = layout_of(config_dir)
    with running(layout) as progress:
        preflight.require_root("the engine's setting")
        daemon = _responding_daemon(layout)  # otherwise containers would be left without a name server
        containers.require_engines(daemon.config.containers.engines, daemon.is_edge)
        progress.label = "configuring the engine"
        for text in engine_setting.apply(daemon, may_replace=replace, is_confirmed=yes):
            progress.stop()
            click.echo(text)


@click.command("setup-resolver", cls=Command)
@click.option("--undo", is_flag=True, help="Remove the setting, also if the daemon is stopped or gone")
@click.option("--replace", is_flag=True, help="Replace the values that differ")
@click.option(
    "--name-server",
    "servers",
    type=_name_server,
    multiple=True,
    metavar="IP[:PORT]",
    help="DNS address of a node, for a host without a daemon (repeatable)",
)
@click.option("--zone", type=_zone, metavar="ZONE", help=f"Zone of those nodes  [default: {DEFAULT_ZONE}]")
@config_dir_option
def setup_resolver(
    undo: bool, replace: bool, servers: tuple[str, ...], zone: str | None, config_dir: Path | None
) -> None:
    """Make this host's programs resolve the cluster's names.

    Sends the zone from systemd-resolved to this host's daemon, and keeps all other names with the usual name servers.
    The setting survives a reboot, and no link is reloaded. If names do not resolve afterwards, the previous settings
    come back. Running the command again is harmless.
    """
    if undo and (replace or servers or zone):
        raise click.UsageError("--undo takes none of --replace, --name-server and --zone")
    if zone and not servers:
        raise click.UsageError("--zone needs --name-server; the daemon of this host knows its own zone")
    layout = layout_of(config_dir)
    with running(layout) as progress:
        preflight.require_root("the host's resolver")
        progress.label = "configuring systemd-resolved"
        if undo:
            lines = setting.remove()
        elif servers:
            lines = setting.apply(servers, zone or DEFAULT_ZONE, may_replace=replace)
        elif layout.config.exists():
            lines = setting.apply_for(_responding_daemon(layout), may_replace=replace)
        else:
            hint = "run `discovery init` or `discovery join` first, or pass --name-server or --config-dir"
            raise SetupError(f"this host has no daemon: {layout.config} does not exist", hint)
    click.echo("\n".join(lines))


def _responding_daemon(layout: Layout) -> LocalDaemon:
    daemon = steps.local_daemon(layout, timeout_s=1)
    if not daemon.address():
        raise SetupError(f"{daemon.config.id} does not respond", "start it, then run this command again")
    return daemon


@click.command("save", cls=Command)
@click.argument("file", type=_directory)
@config_dir_option
def save_ca(file: Path, config_dir: Path | None) -> None:
    """Save the CA and the cluster secret of this node's cluster.

    With FILE and a backup, `discovery init --restore` rebuilds the cluster after the loss of all nodes. FILE gives full
    control of the cluster, so keep it safe, away from the nodes. Save it again after each rotation.
    """
    layout = layout_of(config_dir)
    with running(layout):
        saved_ca.save(saved_ca.of_node(*steps.existing(layout)), file)
    click.echo(f"saved the CA to {file}; keep it secret, and save it again after each rotation")


def layout_of(config_dir: Path | None, timeout_s: float = 1) -> Layout:
    """Return the layout for a command that changes an existing host, after checking its ``--wait``."""
    return _settings(config_dir, data_dir=None, systemd=False, timeout_s=timeout_s).layout


def chosen_environment(environment: str | None, no_environment: bool) -> str | None:
    """Return the environment that the options name, an empty string for none, or ``None`` to keep the host's."""
    if environment and no_environment:
        raise click.UsageError("pass either --environment or --no-environment, not both")
    # There is no empty name, because an unset shell variable must not move a host.
    return "" if no_environment else environment


def _asks_for_network(flags: Mapping[str, Any]) -> bool:
    names = ("container_network", "overlay_public", "environment", "no_environment")
    return flags.get("overlay") is not None or any(map(flags.get, names))


def _take_overlay_options(flags: dict[str, Any]) -> OverlayOptions:
    is_implied = not _asks_for_network(flags)
    flags.pop("container_network", None)
    with as_usage_error(ValueError, option="--overlay"):
        cidr = overlay_range(flags.pop("overlay", None) or "")
    environment = chosen_environment(flags.pop("environment", None), flags.pop("no_environment", False))
    return OverlayOptions(cidr, flags.pop("overlay_public", False), environment, flags.pop("yes", False), is_implied)


def _settings(config_dir: Path | None, containers: Sequence[str] = (), **flags: Any) -> Options:
    if flags["timeout_s"] <= 0 or flags.get("cert_lifetime_s") == 0:
        raise click.UsageError("--wait and --cert-lifetime must be longer than 0")
    declines_network = flags.get("container_network") is False
    if declines_network and _asks_for_network(flags):
        raise click.UsageError("--no-container-network cannot be combined with an option of the container network")
    overlay = _take_overlay_options(flags)
    default = default_layout(os.geteuid() == 0, os.environ)
    layout = Layout(config_dir or default.config_dir, flags["data_dir"] or default.data_dir)
    if flags["systemd"] is None:
        with running(layout):
            existing = steps.existing(layout)[0] if layout.config.exists() else layout
            flags["systemd"] = runners.prefers_systemd(existing)
    if overlay.is_implied and not containers and not declines_network:
        return steps.Options(layout, **flags)
    configured: Sequence[str] = ()
    if layout.config.exists():
        with running(layout):
            current = steps.existing(layout)[1].containers
            if declines_network and current.overlay:
                raise SetupError("this host has the container network", "to leave it, run `discovery overlay remove`")
        configured = current.engines
    if declines_network and not containers:
        return steps.Options(layout, **flags)
    engines = _engines(containers or configured or [""], layout, flags["systemd"])
    keeps_what_it_has = overlay.is_implied and configured
    has_none = keeps_what_it_has or declines_network
    return steps.Options(layout, engines=engines, overlay=None if has_none else overlay, **flags)


def _engines(values: Sequence[str], layout: Layout, systemd: bool) -> Sequence[str]:
    """Return the URLs of the engines that the values of ``--containers`` name."""
    with running(layout):
        urls = [value and engine_url(value) for value in values]
        if not all(map(is_engine_url, filter(None, urls))):  # the value may be a token, so it is not quoted
            raise click.BadParameter("must be unix:///PATH or tcp://HOST:PORT", param_hint="--containers")
        if systemd:
            runners.check_systemd(layout)
        return containers.find(urls, systemd or isinstance(runners.installed(layout, False), runners.Systemd))


def _closing_texts(daemon: LocalDaemon, settings: Options) -> tuple[str, str]:
    """Return the notes about a host that was set up, and the end of the output, which has the user's next step."""
    config = daemon.config
    notes = firewall_instructions(daemon)
    servers: list[str] = []
    if settings.engines:
        servers = engine_setting.choose_servers(daemon)
        notes.append(containers.summary(daemon))
    notes.append(containers.hint(config))
    if servers or (settings.systemd and not config.containers.engines):
        notes.append(resolver_setting.instructions(daemon.layout, config, servers))
    end = [overlay.summary(daemon) if settings.engines else "", *engine_setting.instructions(daemon, servers)]
    return "".join(f"\n\n{text}" for text in notes if text), "".join(f"\n{text}\n" for text in end if text)


def firewall_instructions(daemon: LocalDaemon) -> list[str]:
    """Return a paragraph of commands for each firewall of this host that lacks rules."""
    return [blocked.instructions() for blocked in check.of_host(daemon.config, daemon.members(), daemon.agents())]


@contextlib.contextmanager
def running(layout: Layout) -> Iterator[Progress]:
    """Show progress during the block, and report its errors."""
    with reporting_errors(), preflight.exclusive(layout), Progress("checking this host") as progress:
        yield progress


@contextlib.contextmanager
def reporting_errors() -> Iterator[None]:
    """Print an error of the block, and exit."""
    try:
        yield
    except SetupError as error:
        output.fail(str(error), hint=error.hint)
    except RegistryError as error:
        output.fail(error.detail)
    except (Unreachable, user_files.InvalidFile, OSError) as error:
        output.fail(str(error), hint="fix the cause, then run this command again")
    except KeyboardInterrupt:
        click.echo("interrupted; the daemon may be running. Run this command again to resume", err=True)
        sys.exit(130)


def _document(daemon: LocalDaemon, profile_file: Path) -> dict[str, object]:
    """Return the result of a setup for ``--json``."""
    return {
        "id": daemon.config.id,
        "role": "edge" if daemon.is_edge else "node",
        "api": daemon.url if daemon.is_edge else daemon.config.http.advertise,
        "dns": list(daemon.config.dns.listen),
        "config": str(daemon.layout.config),
        "profile": str(profile_file),
        "ca_file": str(daemon.layout.client_ca),
    }


def _summary(daemon: LocalDaemon, profile_file: Path, *, is_cut_off: bool = False) -> str:
    config = daemon.config
    rows: list[tuple[str, object]] = [
        ("api", daemon.url if daemon.is_edge else config.http.advertise),
        ("dns", ", ".join(config.dns.listen)),
        ("config", daemon.layout.config),
        ("profile", profile_file),
        *runners.installed(daemon.layout, daemon.is_edge).instructions(),
    ]
    role = "an edge" if daemon.is_edge else "a voting node"
    state = f"has joined as {role}, but NAT blocks its container network" if is_cut_off else f"is ready as {role}"
    text = f"{config.id} {state}\n{output.fields(rows)}"
    if profile.find() != profile_file:
        text += f"\n\nTo use this profile, run: export {profile.VARIABLE}={shlex.quote(str(profile_file))}"
    return text
