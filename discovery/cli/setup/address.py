"""The steps of ``discovery set-address``.

Each step checks whether it is still needed, so a repeated command finishes an interrupted one. At every point, the
daemon can start from the files as they are.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from discovery.api.schema.responses.cluster import Member
from discovery.api.schema.responses.instances import Instances
from discovery.base.access import join_token
from discovery.base.config.addresses import is_wildcard, parse_ip
from discovery.base.config.loader import load
from discovery.base.config.schema import Config
from discovery.base.syntax import inputs
from discovery.base.system import host, own_address, user_files
from discovery.base.text import printable
from discovery.cli.common import decoding, output
from discovery.cli.common.progress import Progress
from discovery.cli.setup import configuration, overlay_runner, preflight, remote, runners, steps
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout, rewrite
from discovery.cli.setup.local import PROBE_TIMEOUT_S, LocalDaemon
from discovery.client.http import Client, Unreachable, path
from discovery.client.problem import format_problem
from discovery.cluster.raft.protocol.identity import Identity
from discovery.containers.network.model import plan
from discovery.daemon.edge import removal
from discovery.daemon.frontend import own_addresses
from discovery.security import ca

ATTEMPT_S: Final = 5.0
FOLLOW_S: Final = 10.0  # the time for the cluster to accept a moved edge, and for its instances to follow
COPY_REMEDY: Final = (
    "empty this host's configuration and data directories, and run `discovery join` (docs/deploy/hosts.md#vm-images)"
)


def move(
    layout: Layout, chosen: own_address.Choice, peers: Mapping[str, str], timeout_s: float, progress: Progress
) -> tuple[LocalDaemon, str]:
    """Give this host a new IP address. Once the cluster knows it, return the daemon and the previous address.

    Args:
        peers: the new IP addresses of other nodes that have moved too, by ID.
    """
    layout, config = steps.existing(layout, is_moving=True)
    is_edge = bool(config.edge.follow)
    old = _current_address(config)
    new = chosen.ip
    if not host.has_address(new):
        hint = "add it to an interface first; `ip address` lists the current ones"
        raise SetupError(f"{new} is not an address of this host", hint)
    if config.containers.overlay and not plan.is_routable(new):
        message = f"the container network needs an IPv4 address that other hosts reach, not {new}"
        raise SetupError(message, "choose another address, or first run `discovery overlay remove`")
    members = _check_edge(layout, peers) if is_edge else _check_node(layout, config, old, new, peers)
    text = user_files.read_text(layout.config)
    try:
        rafts = {id: inputs.join_host_port(ip, inputs.host_port(members[id])[1]) for id, ip in peers.items()}
        moved = configuration.with_address(text, config, old, new, rafts, chosen.selector)
    except ValueError as error:
        raise SetupError(f"{layout.config}: {error}", "add that line yourself, then run this command again") from error
    pending = layout.restart_marker
    progress.label = "updating the configuration"
    if moved != text:
        _check_ports(config, old, new)
        pending.touch()
    if _reissue(config, lambda addresses: (*addresses, new)):
        pending.touch()
    if moved != text:
        rewrite(layout.config, moved)
    if old and old != new and not ip_address(old).is_loopback:
        _reissue(config, lambda addresses: [address for address in addresses if address != old])
    daemon = LocalDaemon(layout, load(layout.config, {}, {}), runners.installed(layout, is_edge), timeout_s)
    previous = (is_edge and daemon.address()) or old  # an edge may have found its address at its start
    if pending.exists() or (is_edge and previous != new) or not runners.running_pid(layout):
        progress.label = f"restarting {config.id}"
        daemon = daemon.restarted()
    daemon.wait_until_listening()
    if not is_edge:
        progress.label = "storing the address in the cluster"
        _update_member(daemon, peers)
    progress.label = f"waiting for {config.id} to become ready"
    daemon.wait_until_ready()
    if config.containers.overlay:  # after a reboot without systemd, the container process does not run
        overlay_runner.restart(layout, daemon.runner)
    return daemon, previous


def left_behind(daemon: LocalDaemon, previous: str, new: str) -> dict[str, str] | None:
    """Return the instances that keep a former address of this host, each with that address, or ``None`` if unknown.

    The daemon may have noticed the change long ago, so its file counts too.
    """
    former = {previous, *own_addresses.read(daemon.layout.data_dir)} - {"", new}
    if not former or daemon.wait(lambda: _instances_at(daemon, former) == {}, FOLLOW_S):
        return {}
    return _instances_at(daemon, former)


def _instances_at(daemon: LocalDaemon, addresses: Collection[str]) -> dict[str, str] | None:
    """Return the instances with one of the addresses, or ``None`` if the read fails.

    Leave out mirrored instances, the nodes' own, and those of other hosts, which may have got the address since.
    """
    found: dict[str, str] = {}
    after = None
    own = daemon.config.id
    host = min(addresses) if len(addresses) == 1 else None  # the filter takes one address
    with daemon.client() as client:
        while True:
            query = {"host": host, "limit": 1000, "after": after, "consistency": "strong"}
            page = decoding.read_optional(client, path("instances"), Instances, **query)
            if page is None:
                return None
            found |= {
                output.instance_name(each): address
                for each in page.instances
                if not each.mirror and each.namespace != "system"
                for address in each.addresses
                if address in addresses and (each.host or own) == own
            }
            if not page.next:
                return found
            after = page.next


def _current_address(config: Config) -> str:
    """Return the IP address that the configuration gives this host; empty for an edge that has none."""
    if config.edge.follow:
        address = config.agent.address
    else:
        raft = config.raft
        address = inputs.host_port((raft.advertise if is_wildcard(raft.listen) else "") or raft.listen)[0]
    return str(parse_ip(address) or "")  # it may be a host name


def _check_ports(config: Config, old: str, new: str) -> None:
    if not config.edge.follow and old != new and not is_wildcard(config.raft.listen):
        listeners = (config.http.listen[0], config.dns.listen[0], config.raft.listen)
        http_port, dns_port, raft_port = (inputs.host_port(listen)[1] for listen in listeners)
        listed = {inputs.host_port(listen)[0] for listen in (*config.http.listen, *config.dns.listen)}
        if new not in listed and not any(map(is_wildcard, (*config.http.listen, *config.dns.listen))):
            preflight.check_free(new, dns_port, http_port, raft_port)


def _check_edge(layout: Layout, peers: Collection[str]) -> dict[str, str]:
    if peers:
        raise SetupError("--peer does not apply to an edge", "to give it other nodes, run `discovery join` again")
    if (layout.data_dir / removal.FILE).exists():
        raise SetupError(removal.REASON)
    return {}


def _check_node(layout: Layout, config: Config, old: str, new: str, peers: Collection[str]) -> dict[str, str]:
    """Check that a node can move, and return the Raft addresses of the other members."""
    if not old:
        raise SetupError(f"{layout.config} advertises a host name", "change that name's address in DNS instead")
    try:
        identity = msgspec.json.decode(user_files.read_bytes(layout.data_dir / "identity.json"), type=Identity)
    except msgspec.MsgspecError as error:
        raise SetupError(f"cannot read the members from {layout.data_dir}: {error}") from error
    if config.id not in identity.members or identity.removed_at > identity.index:
        raise SetupError(f"{config.id} is not a member of a cluster", steps.start_over(layout))
    others = {id: member.raft for id, member in identity.members.items() if id != config.id}
    if unknown := sorted(set(peers) - set(others)):
        raise SetupError(f"--peer {unknown[0]} is not another member", f"the others are: {', '.join(others) or 'none'}")
    raft = inputs.join_host_port(new, inputs.host_port(config.raft.listen)[1])
    for id, address in others.items():
        if address == raft and id not in peers:
            raise SetupError(f"{raft} is the Raft address of {id}", f"if {id} has moved too, add --peer {id}=IP")
    is_loopback = ip_address(new).is_loopback
    if is_loopback != ip_address(old).is_loopback and (is_loopback or others):
        hint = "a loopback address can only replace another one, and only a single node can leave loopback"
        raise SetupError(f"cannot move {config.id} from {old} to {new}", hint)
    if not host.has_address(old) and _runs_elsewhere(layout, config):
        raise SetupError(f"{config.id} is still running at {old}, so this host is a copy of it", COPY_REMEDY)
    return others


def _runs_elsewhere(layout: Layout, config: Config) -> bool:
    """Return whether a node of this cluster with this ID responds at the configured URL."""
    context = remote.trusting(user_files.read_pem(layout.client_ca))
    with (
        contextlib.suppress(Unreachable),
        Client([config.http.advertise], "", PROBE_TIMEOUT_S, None, lambda: context) as node,
    ):
        return node.send("GET", "/healthz", timeout_s=PROBE_TIMEOUT_S).headers.get("x-registry-node") == config.id
    return False


def _reissue(config: Config, change: Callable[[tuple[str, ...]], Collection[str]]) -> bool:
    """Change the addresses in the certificates that the cluster's CA issued. Return whether a file was replaced."""
    tls = config.tls
    is_changed = False
    if not tls.ca_key:
        return False
    authority = ca.find_authority(*(user_files.read_pem(file).encode() for file in (tls.ca, tls.ca_key)))
    for file in dict.fromkeys(filter(None, (tls.cert, config.http.cert))):
        text = user_files.read_pem(file)
        current = ca.describe(text.encode())[0].addresses
        wanted = tuple(dict.fromkeys(change(current)))
        if wanted != current and (file == tls.cert or ca.is_issued_by(text.encode(), authority)):
            old = join_token.certificates(text)[0]
            new = ca.extend(authority, old.encode(), tls.cert_lifetime / ca.DAY_S, time.time(), wanted)
            rewrite(Path(file), text.replace(old, new.decode(), 1))
            is_changed = True
    return is_changed


def _update_member(daemon: LocalDaemon, peers: Mapping[str, str]) -> None:
    """Store the node's addresses in the membership, retrying while there is no leader.

    The request goes to the other nodes in turn. Those with lower IDs dial this one, and it tells them where.
    """
    config = daemon.config
    reasons = {}
    body = {"raft": config.raft.advertise or config.raft.listen, "http": config.http.advertise}
    context = remote.trusting(user_files.read_pem(daemon.layout.client_ca))
    urls = [_url(config, member, peers) for member in daemon.members() if member.id != config.id]

    def is_stored_by(url: str, client: Client) -> bool:
        with client:
            try:
                response = client.write("PUT", path("cluster", "members", config.id), body)
                reasons[url] = "" if response.ok else format_problem(response)
            except Unreachable as error:
                reasons[url] = str(error).rpartition("\n")[2].strip()
        return not reasons[url]

    def is_stored() -> bool:
        if any(is_stored_by(url, Client([url], "", ATTEMPT_S, daemon.token_file, lambda: context)) for url in urls):
            return True
        return daemon.votes() and is_stored_by(daemon.url, daemon.client())

    if not daemon.wait(is_stored):
        message = f"{config.id} is running at {body['raft']}, but the cluster has not stored that address"
        raise SetupError(
            "\n  ".join([message, *map(printable, reasons.values())]),
            "check that a majority of the nodes is reachable, and name any that have moved too with --peer ID=IP; "
            "then run this command again",
        )


def _url(config: Config, member: Member, peers: Mapping[str, str]) -> str:
    """Return the URL of another member. If none is stored, it is assumed to have this node's port."""
    port = urlsplit(member.http).port or inputs.host_port(config.http.listen[0])[1]
    if member.http and member.id not in peers:
        return member.http
    return f"https://{inputs.join_host_port(peers.get(member.id) or inputs.host_port(member.raft)[0], port)}"
