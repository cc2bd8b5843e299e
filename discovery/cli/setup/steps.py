"""The steps of ``discovery init`` and ``discovery join``.

The configuration file is written last, so a host that has it has all its files, and a repeated command resumes from
there. A first run that fails is undone, but only while the cluster cannot count on this host: a node that may be a
voter must keep running.
"""

import contextlib
import dataclasses
import socket
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from discovery.api.schema.responses.agents import Agents
from discovery.api.schema.responses.join import MemberAddresses
from discovery.api.schema.responses.whoami import Whoami
from discovery.base import model
from discovery.base.access import join_token
from discovery.base.access.join_token import JoinToken
from discovery.base.config.loader import load, load_with_errors
from discovery.base.config.schema import Config
from discovery.base.reserved_keys.overlay_blocks import DEFAULT_RANGE
from discovery.base.syntax import inputs
from discovery.base.system import atomic_file, user_files
from discovery.base.system import host as this_host
from discovery.base.system.own_address import Choice
from discovery.cli.common import output
from discovery.cli.common.progress import Progress
from discovery.cli.setup import (
    configuration,
    containers,
    overlay,
    preflight,
    remote,
    repair,
    runners,
    saved_ca,
)
from discovery.cli.setup.configuration import Cluster, HostIdentity
from discovery.cli.setup.errors import Refused, SetupError
from discovery.cli.setup.firewall import check, traffic
from discovery.cli.setup.layout import PRIVATE, PUBLIC, Layout, NewFiles, write
from discovery.cli.setup.local import LocalDaemon, set_options
from discovery.cli.setup.overlay import OverlayOptions
from discovery.cluster.store.snapshot.backup import Header
from discovery.daemon.node import bootstrap
from discovery.security import ca

ELECTION_WAIT_S: Final = 15.0


@dataclass(frozen=True)
class Options:
    """The command line. ``None`` means that the option was not given."""

    layout: Layout
    systemd: bool
    timeout_s: float
    data_dir: Path | None = None
    id: str | None = None
    address: Choice | None = None
    http_port: int | None = None
    dns_port: int | None = None
    raft_port: int | None = None
    dns_names: tuple[str, ...] = ()
    zone: str | None = None
    datacenter: str | None = None
    cert_lifetime_s: float | None = None
    external_url: str | None = None
    locality: str | None = None
    restore: Path | None = None
    ca: tuple[Path, ...] = ()
    engines: Sequence[str] = ()  # their URLs
    overlay: OverlayOptions | None = None
    ephemeral: bool = False
    replace: bool = False


def init(options: Options, progress: Progress) -> LocalDaemon:
    """Set up and start the first node of a cluster, which may be one that is rebuilt from a backup."""
    if options.layout.config.exists():
        daemon = _resume(options, is_edge=False)
        _check_repeated_init(daemon.layout, options.ca, options.restore)
        _start(daemon, progress)
        options = _add_containers(daemon, options)
    else:
        if options.overlay and not options.overlay.range and not options.restore:  # a backup may have a range
            options = dataclasses.replace(options, overlay=dataclasses.replace(options.overlay, range=DEFAULT_RANGE))
        host = _choose_host(options, options.address.ip if options.address else this_host.default_address())
        options = _for_address(options, host.address)
        _check_host(options, host, is_edge=False)
        header = None
        if options.restore is not None:
            progress.label = "checking the backup"
            header = bootstrap.verify(options.restore)
        given = Cluster("", options.zone or "", options.datacenter or "", cert_lifetime=options.cert_lifetime_s or 0)
        cluster = choose_cluster(options.layout, host.id, given, options.ca, header)
        cluster = dataclasses.replace(cluster, external_url=options.external_url or "")
        with _first_setup(options, host, cluster, is_edge=False, header=header) as daemon:
            _start(daemon, progress)
    daemon = _finish(daemon, options, progress)
    daemon.layout.backup.unlink(missing_ok=True)
    return daemon


def join(options: Options, token: JoinToken, progress: Progress) -> LocalDaemon:
    """Set up and start a node or an edge of the cluster that a token names."""
    is_edge = token.role == "edge"
    if options.layout.config.exists():
        daemon, pinned = _resume_join(options, token, progress)
        permit = (token, pinned) if is_edge and token.containers else None
        return _finish(daemon, _add_containers(daemon, options, permit), progress)
    progress.label = "verifying the cluster"
    pinned, server = remote.fetch_pinned_ca(token)
    url = urlsplit(server)
    address = options.address.ip if options.address else this_host.route_source(url.hostname or "", url.port or 443)
    host = _choose_host(options, address)
    options = _for_address(options, host.address)
    _check_host(options, host, is_edge)
    nodes = remote.Remote(token, pinned, server)
    if options.overlay:
        overlay.check_rules(nodes.read("whoami", Whoami).allow, options.overlay.environment or "")
    if is_edge:
        cluster = nodes.enroll_edge(host.id, replace=options.replace)
    else:
        if options.overlay:
            overlay.check_new_node(nodes.read("agents", Agents), host.address)
        cluster = nodes.enroll_node(host.id, host.raft, host.url, replace=options.replace)
        preflight.check_raft_ports(cluster.members)
    with _first_setup(options, host, cluster, is_edge, follow=remote.to_follow(token, server, cluster)) as daemon:
        _start(daemon, progress)
        if not is_edge:
            with _blaming_the_firewall(daemon):
                _try_to_add(host, remote.Remote(msgspec.structs.replace(token, servers=(server,)), pinned))
    if not is_edge:
        with _blaming_the_firewall(daemon):
            _wait_for_vote(daemon, nodes, progress)
    return _finish(daemon, options, progress)


def _for_address(options: Options, address: str) -> Options:
    """Return the options without the network that ``--containers`` implies, if its rules cannot run."""
    wanted = options.overlay
    if wanted and wanted.is_implied and not overlay.follows_from_containers(wanted, options.engines, address):
        return dataclasses.replace(options, overlay=None)
    return options


@contextlib.contextmanager
def _blaming_the_firewall(daemon: LocalDaemon) -> Iterator[None]:
    """Add the missing rules to the error of a node that could not join, if its firewall keeps the other nodes out."""
    try:
        yield
    except SetupError as error:
        members = [MemberAddresses(id, raft, http="") for id, raft in daemon.config.peers.items()]
        found = check.of_host(daemon.config, members, agents=())
        if not any(traffic.RAFT in blocked.traffic for blocked in found):
            raise
        message = "\n".join([str(error), *(f"On this host, {blocked.instructions()}" for blocked in found)])
        raise type(error)(message, "run those commands, then this command again") from error


def _try_to_add(host: HostIdentity, node: remote.Remote) -> None:
    """Ask one node, once, to add this host. Raise only a refusal, which then proves that the host was not added."""
    try:
        node.add_member(host.id, host.raft, host.url)
    except Refused:
        raise
    except SetupError:
        return


def _resume_join(options: Options, token: JoinToken, progress: Progress) -> tuple[LocalDaemon, str]:
    """Return the running daemon of an earlier run, and the CA that the token pins."""
    is_edge = token.role == "edge"
    daemon = _resume(dataclasses.replace(options, id=None) if is_edge else options, is_edge)
    new_id = options.id if options.id != daemon.config.id else None
    ca_file = daemon.layout.client_ca if daemon.is_edge else daemon.config.tls.ca  # clients may trust other clusters
    trusted = join_token.certificates(user_files.read_pem(ca_file))
    pinned = next((pem for pem in trusted if join_token.fingerprint(pem) == token.fingerprint), None)
    if daemon.is_edge:
        pinned = pinned or daemon.trust_again(token)
        if pinned is None and new_id is None:
            pinned = repair.readmit_edge(daemon, token, replace=options.replace)
    else:
        pinned = pinned or repair.recognize_cluster(daemon, token)
    if pinned is None:
        raise SetupError("this host belongs to another cluster than the join token", start_over(daemon.layout))
    if new_id is not None:
        _check_id(new_id)
        if daemon.config.containers.overlay:  # the addresses of its containers belong to its name
            raise SetupError("an edge with the container network cannot get another --id", start_over(daemon.layout))
    _start(daemon, progress)
    if new_id is not None:
        daemon = repair.rename_edge(daemon, token, pinned, new_id, replace=options.replace)
    if daemon.is_edge:
        daemon = repair.repair_edge(daemon, token, pinned, progress, replace=options.replace)
        if options.ephemeral and not daemon.config.edge.ephemeral:
            set_options(daemon.layout, {"edge.ephemeral": True})
    elif not daemon.votes():
        nodes = remote.Remote(token, pinned)
        daemon = repair.repair_node(daemon, nodes, replace=options.replace)
        try:
            with _blaming_the_firewall(daemon):
                _wait_for_vote(daemon, nodes, progress)
        except Refused:  # a voter that has just restarted needs no valid token
            if not daemon.wait(daemon.votes, min(daemon.timeout_s, ELECTION_WAIT_S)):
                raise
    return daemon, pinned


def _add_containers(daemon: LocalDaemon, options: Options, permit: tuple[JoinToken, str] | None = None) -> Options:
    """Write the engines and the network to a running daemon's configuration, and return the options that apply.

    Args:
        permit: the join token whose rules for containers an edge gets, and the CA that it pins.
    """
    if options.engines:
        daemon.wait_until_ready()  # an edge finds its address only then
        options = _for_address(options, daemon.address())
    approved = None
    if options.overlay:  # before any change, because the user may decline
        rules = repair.rules_of(*permit) if permit else None
        approved = overlay.approve(daemon, options.overlay, options.engines, rules)
    if permit:
        repair.permit_containers(daemon, *permit)
    if approved:  # first, so that the daemon's own unit never gets the engines
        overlay.configure(daemon.layout, approved)
    if options.engines:
        runner = runners.installed(daemon.layout, daemon.is_edge)
        containers.configure(daemon.layout, options.engines, daemon.address(), runner)
    return options


def _check_id(id: str) -> None:
    if not model.is_label(id) or id == "localhost":
        rule = "a unique name of at most 63 letters, digits and hyphens"
        raise SetupError(f"cannot use {id!r} as this host's id", f"pass --id with {rule}")


def _choose_host(options: Options, address: str | None) -> HostIdentity:
    id = options.id or this_host.label(socket.gethostname())
    _check_id(id)
    if address is None:
        raise SetupError("cannot choose an address, because this host has no default route", "pass --address")
    ports = (options.http_port or 8500, options.dns_port or 8600, options.raft_port or 8300)
    return HostIdentity(id, address, *ports, options.dns_names, options.locality or "")


def _check_host(options: Options, host: HostIdentity, is_edge: bool) -> None:
    if options.systemd:
        runners.check_systemd(options.layout)
    preflight.check_directories(options.layout, _restore_files(options.layout) if options.restore else ())
    preflight.check_ports(host, is_edge)
    if options.overlay:
        overlay.check(options.overlay, host.address, is_new_host=True)


@contextlib.contextmanager
def _first_setup(
    options: Options,
    host: HostIdentity,
    cluster: Cluster,
    is_edge: bool,
    header: Header | None = None,
    follow: Sequence[str] = (),
) -> Iterator[LocalDaemon]:
    """Write the host's files. If that or the block fails, stop the daemon and remove them, but not on Ctrl-C."""
    layout = options.layout
    files = NewFiles(layout)
    runner = _runner(options, layout, is_edge)
    try:
        files.create_directories()
        files.write(layout.client_ca, cluster.ca, PUBLIC)
        if is_edge:
            files.write(layout.edge_token, cluster.token + "\n", PRIVATE)
            address = str(options.address or "")
            text = configuration.for_edge(host, cluster, layout, address, follow, is_ephemeral=options.ephemeral)
        else:
            write_certificates(files, layout, host, cluster)
            text = configuration.for_node(host, cluster, layout)
        if options.restore is not None and header is not None:
            stage_restore(layout, options.restore, header)
        files.write(layout.config, text, PUBLIC)
        if options.overlay:
            # Without a range, the daemon would register the containers itself. The cluster's replaces this one.
            cidr = options.overlay.range or DEFAULT_RANGE
            overlay.configure(layout, dataclasses.replace(options.overlay, range=cidr))
        if options.engines:
            containers.configure(layout, options.engines, host.address, runner)
        layout.restart_marker.unlink(missing_ok=True)  # the daemon has yet to start
        yield LocalDaemon(layout, load(layout.config, {}, {}), runner, options.timeout_s)
    except Exception:
        runner.undo()
        files.remove()
        raise


def write_certificates(files: NewFiles, layout: Layout, host: HostIdentity, cluster: Cluster) -> None:
    """Write a node's credentials. Its certificate comes last, so a node that has it has all of them."""
    authority = ca.find_authority(cluster.ca.encode(), cluster.ca_key.encode())
    subject = ca.Subject(host.id, ("localhost", *host.dns_names), host.listen_addresses(is_edge=False))
    pair = ca.issue(authority, subject, cluster.cert_lifetime / ca.DAY_S, time.time())
    files.write(layout.ca, cluster.ca, PUBLIC)
    files.write(layout.ca_key, cluster.ca_key, PRIVATE)
    files.write(layout.key, pair.key.decode(), PRIVATE)
    if cluster.former:
        files.write(layout.former_ca, cluster.former, PUBLIC)
    if cluster.secret:
        files.write(layout.secret, cluster.secret, PRIVATE)
    files.write(layout.cert, pair.cert.decode() + cluster.links, PUBLIC)


def _runner(options: Options, layout: Layout, is_edge: bool) -> runners.Runner:
    return runners.Systemd(layout, is_edge) if options.systemd else runners.Detached(layout, is_edge)


def local_daemon(layout: Layout, timeout_s: float) -> LocalDaemon:
    """Return the daemon of a host that was set up. Only ``layout.config_dir`` is used."""
    layout, config = existing(layout)
    return LocalDaemon(layout, config, runners.installed(layout, bool(config.edge.follow)), timeout_s)


def existing(layout: Layout, *, is_moving: bool = False) -> tuple[Layout, Config]:
    """Return the layout and the configuration of a host that was set up. Only ``layout.config_dir`` is used.

    Args:
        is_moving: accept an HTTPS certificate or an ``agent.address`` that no longer fits this host.
    """
    file = layout.config
    if not file.exists():
        hint = "run this as the user who ran `discovery init` or `discovery join`, or pass --config-dir"
        raise SetupError(f"{file} does not exist", hint)
    document = user_files.read_toml(file)
    layout = dataclasses.replace(layout, data_dir=Path(str(document.get("data_dir", ""))))
    if not layout.client_ca.exists() or not layout.data_dir.is_absolute():
        hint = "move it aside, or pass another --config-dir"
        raise SetupError(f"{file} exists and was not written by discovery init or discovery join", hint)
    if not layout.data_dir.exists():
        raise SetupError(f"{file} exists, but its data directory {layout.data_dir} does not", start_over(layout))
    config, raw = load_with_errors(file, {}, {})
    for error in raw.errors:
        if not is_moving or [fault.field for fault in error.errors] not in (["http.cert"], ["agent.address"]):
            raise error
    if not config.edge.follow and not config.tls.ca_key:
        raise SetupError(f"{file} describes a node with your own certificates", "start it with `discovery serve`")
    return layout, config


def _resume(options: Options, is_edge: bool) -> LocalDaemon:
    """Return the daemon of an earlier run, after checking that the command line agrees with its configuration."""
    layout, config = existing(options.layout)
    if bool(config.edge.follow) != is_edge:
        role = "an edge" if config.edge.follow else "a node"
        raise SetupError(f"this host is already set up as {role}", start_over(layout))
    for flag, given, current in _comparisons(options, config):
        if given is not None and given != current:
            remedy = f"edit {layout.config}"
            if flag == "--address":
                remedy = f"run `discovery set-address {options.address}`"
            raise SetupError(f"this host is already set up with another {flag}", f"omit {flag}, or {remedy}")
    if options.systemd:
        runners.check_systemd(layout)
    return LocalDaemon(layout, config, _runner(options, layout, is_edge), options.timeout_s)


def _comparisons(options: Options, config: Config) -> list[tuple[str, object, object]]:
    """Return each option with its value on the command line and in the configuration."""
    address, raft_port = inputs.host_port(config.raft.listen)
    return [
        ("--data-dir", options.data_dir, Path(config.data_dir)),
        ("--id", options.id, config.id),
        ("--address", options.address and options.address.ip, config.agent.address if config.edge.follow else address),
        ("--locality", options.locality, config.agent.locality),
        ("--http-port", options.http_port, inputs.host_port(config.http.listen[0])[1]),
        ("--dns-port", options.dns_port, inputs.host_port(config.dns.listen[0])[1]),
        ("--raft-port", options.raft_port, raft_port),
        ("--dns-name", options.dns_names or None, tuple(config.http.hosts)),
        ("--external-url", options.external_url, config.http.external_url),
        ("--zone", options.zone, config.zone),
        ("--datacenter", options.datacenter, config.datacenter),
        ("--cert-lifetime", options.cert_lifetime_s, config.tls.cert_lifetime),
    ]


def start_over(layout: Layout) -> str:
    """Return the hint for a host that must be set up again."""
    return (
        "to start over, stop the daemon, move "
        f"{layout.config} and {layout.data_dir} aside, and, if its cluster still runs, "
        "run `discovery members remove ID` on another of its nodes"
    )


def _start(daemon: LocalDaemon, progress: Progress) -> None:
    progress.label = f"starting {daemon.config.id}"
    daemon.runner.start()
    daemon.wait_until_listening()


def _wait_for_vote(daemon: LocalDaemon, nodes: remote.Remote, progress: Progress) -> None:
    """Add the node, retrying while the cluster is unavailable, and wait until it has caught up and votes."""
    config = daemon.config
    raft = config.raft.advertise or config.raft.listen
    progress.label = f"waiting for {config.id} to catch up and become a voter"
    is_added = False
    reason = ""

    def votes() -> bool:
        nonlocal is_added, reason
        if daemon.votes():
            return True
        if not is_added:
            try:
                nodes.add_member(config.id, raft, config.http.advertise)
                is_added = True
                reason = ""
            except Refused:
                raise
            except SetupError as error:
                reason = f": {error}"
        return False

    if not daemon.wait(votes):
        raise SetupError(
            f"{config.id} is running, but did not become a voter within {daemon.timeout_s:g} s{reason}",
            f"check that the nodes reach {raft} and see `{daemon.runner.log_hint()}`, then run this command again. "
            f"To give up, run `discovery members remove {config.id}` on a node before you stop it",
        )


def _finish(daemon: LocalDaemon, options: Options, progress: Progress) -> LocalDaemon:
    progress.label = f"waiting for {daemon.config.id} to become ready"
    daemon.wait_until_ready()
    if not daemon.is_edge:
        daemon.ensure_operator_token()
    if options.overlay or daemon.config.containers.overlay:
        daemon = overlay.add(daemon, options.overlay or OverlayOptions(), progress)
    else:
        daemon = daemon.updated()
        daemon.wait_until_ready()
    if options.engines:
        progress.label = "waiting for the container tracker"
        containers.wait_for_tracker(daemon)
        containers.warn_of_conditions(daemon)
    return daemon


def choose_cluster(layout: Layout, id: str, given: Cluster, paths: Sequence[Path], header: Header | None) -> Cluster:
    """Return the CA and the settings of the cluster.

    Args:
        given: the settings on the command line. They precede those of the backup, and then those of the saved CA.
        paths: the values of ``--ca``. Without any, a CA in the data directory is used.
        header: that of the backup to restore.
    """
    if not paths and layout.ca_key.exists():
        paths = (layout.ca_key,)
        output.note(f"note: using the CA in {layout.tls_dir}")
    if paths:
        saved = saved_ca.read(paths)
    elif header is None:
        authority = ca.new_authority(f"discovery cluster of {id}"[:64], ca.CA_DAYS, time.time())
        saved = Cluster(authority.cert.decode(), "", "", ca_key=authority.key.decode())
    else:
        hint = "if the CA is lost, run `discovery init`, then `discovery snapshot restore`, and set up each edge again"
        raise SetupError("--restore needs --ca, so that edges and clients trust the new nodes", hint)
    zone, datacenter = ("", "") if header is None else (header.zone, header.datacenter)
    if zone and saved.zone and zone != saved.zone and not given.zone:
        message = f"the backup is of the zone {zone}, but the CA was saved from a cluster of the zone {saved.zone}"
        raise SetupError(message, "check that both files are of one cluster, or choose the zone with --zone")
    defaults = Config()
    datacenter = given.datacenter or datacenter or saved.datacenter
    if header is not None and not datacenter:
        output.note(
            f"note: neither file names the datacenter, so it is {defaults.datacenter}. If the edges have another, "
            f"set `datacenter` in {layout.config} and restart this node before you add more"
        )
    return dataclasses.replace(
        saved,
        zone=given.zone or zone or saved.zone or defaults.zone,
        datacenter=datacenter or defaults.datacenter,
        cert_lifetime=given.cert_lifetime or saved.cert_lifetime or defaults.tls.cert_lifetime,
    )


def _restore_files(layout: Layout) -> tuple[Path, Path, Path, Path]:
    """Return the files that :func:`stage_restore` writes."""
    directory = layout.data_dir
    backup = layout.backup
    return backup.with_suffix(".part"), backup, directory / bootstrap.PENDING_FILE, directory / bootstrap.REBUILT_FILE


def stage_restore(layout: Layout, backup: Path, header: Header) -> None:
    """Make the node restore a backup when it first starts, or now if it awaits one."""
    temporary, copy, pending, rebuilt = _restore_files(layout)
    atomic_file.write(copy, user_files.read_blocks(backup), temporary=temporary)
    write(rebuilt, bootstrap.describe(header), PRIVATE)
    write(pending, str(copy), PRIVATE)  # last, because a node that awaits a backup acts on it at once


def _check_repeated_init(layout: Layout, paths: Sequence[Path], backup: Path | None) -> None:
    """Check that a host that is already set up has the CA and the backup on the command line."""
    aside = f"to start over, stop the daemon, and move {layout.config} and {layout.data_dir} aside"
    if paths and saved_ca.read(paths).ca not in join_token.certificates(user_files.read_pem(layout.ca)):
        raise SetupError("this host is already set up with another CA", aside)
    if backup is None:
        return
    rebuilt = layout.data_dir / bootstrap.REBUILT_FILE
    if not rebuilt.exists() or rebuilt.read_text("utf-8") != bootstrap.describe(bootstrap.verify(backup)):
        hint = f"to replace its data, run `discovery snapshot restore --force`; {aside}"
        raise SetupError("this host is already a node of a cluster that was not rebuilt from this backup", hint)
