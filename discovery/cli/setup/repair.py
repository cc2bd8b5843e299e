"""The repair of a host by a repeated ``discovery join``.

An edge gets the current nodes, a new token, and another name if it asks for one. A removed node gets the credentials of
the rotations that it missed; only the join token gives access to them. The files are valid after each write, so a
repeated command finishes an interrupted one.
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from discovery.api.schema.responses import cluster as cluster_status
from discovery.api.schema.responses.whoami import Whoami
from discovery.base import limits
from discovery.base.access import trust
from discovery.base.access.join_token import JoinToken
from discovery.base.config import cluster_secret
from discovery.base.config.schema import Config
from discovery.base.errors import InvalidInput
from discovery.base.system import atomic_file, user_files
from discovery.cli.common import output
from discovery.cli.common.progress import Progress
from discovery.cli.setup import remote
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import Refused, SetupError
from discovery.cli.setup.join_tokens import CONTAINERS_HINT
from discovery.cli.setup.layout import PRIVATE, PUBLIC, Layout, rewrite
from discovery.cli.setup.local import PROBE_TIMEOUT_S, LocalDaemon, set_options
from discovery.client import known_cluster
from discovery.client.http import Client, Unreachable
from discovery.cluster.registry import lost_data
from discovery.cluster.store.apply import restore
from discovery.daemon.edge import agent, removal
from discovery.daemon.node import keyrings
from discovery.security import ca

CONNECT_S: Final = 5.0  # the time that an edge gets to find a node by itself


def repair_edge(daemon: LocalDaemon, token: JoinToken, ca: str, progress: Progress, *, replace: bool) -> LocalDaemon:
    """Enroll a running edge again unless it works, and return it. An edge that works needs no valid join token."""
    if daemon.wait(daemon.is_connected, CONNECT_S):
        return daemon
    progress.label = f"repairing {daemon.config.id}"
    _check_keeps_containers(daemon, token)
    server = token.servers[0]
    if token.external:  # this host may reach the members, or only the external URL
        _, server = remote.fetch_pinned_ca(token)
    nodes = remote.Remote(token, ca, server)
    _check_would_follow(daemon, nodes)
    cluster = _enroll_edge(daemon, nodes, replace=replace)
    if cluster is None:
        return daemon
    rewrite(daemon.token_file, cluster.token + "\n")
    follow = remote.to_follow(token, server, cluster)
    if not follow or any(url in follow or _is_ready(url, ca) for url in daemon.config.edge.follow):
        return daemon.updated()  # an interrupted command may have changed its name
    set_options(daemon.layout, {"edge.follow": follow[: limits.EDGE_NODES_MAX]})
    return daemon.restarted()


def rename_edge(daemon: LocalDaemon, token: JoinToken, ca: str, id: str, *, replace: bool) -> LocalDaemon:
    """Enroll a running edge under another name, and restart it. The nodes must refuse the token that it has."""
    own = msgspec.structs.replace(token, secret=user_files.read_token(daemon.token_file))
    if rules_of(own, ca) is not None:
        hint = f"omit --id, or first run `discovery members remove {daemon.config.id}` on a node"
        raise SetupError("this host is already set up with another --id", hint)
    _check_keeps_containers(daemon, token)
    nodes = remote.Remote(token, ca)
    _check_would_follow(daemon, nodes)
    cluster = nodes.enroll_edge(id, replace=replace)  # first, so that a refusal changes nothing

    (daemon.layout.data_dir / agent.ID_FILE).unlink(missing_ok=True)  # the cluster may know it under the old name
    set_options(daemon.layout, {"id": id})
    daemon = daemon.restarted()
    rewrite(daemon.token_file, cluster.token + "\n")  # last, so that the old name never uses it
    output.note(f"note: {id} has dropped the services that clients registered under its old name; register them again")
    return daemon


def _check_would_follow(daemon: LocalDaemon, nodes: remote.Remote) -> None:
    """Keep the token of an edge that would refuse these nodes with a new one too. A restore makes it valid again."""
    refusal = next((each for each in daemon.conditions() or () if each.name == lost_data.OTHER_CLUSTER), None)
    if refusal is None:
        return
    cluster = nodes.read(
        "cluster", cluster_status.Cluster
    )  # the edge may have refused other nodes than those of the join token
    is_restored = cluster.revision >= restore.STEP
    if is_restored:
        return
    own = daemon.read("cluster", cluster_status.Cluster)
    if own is None or own.history != cluster.history:
        raise SetupError(f"this edge {refusal.what}", refusal.remedy)


def rules_of(token: JoinToken, ca: str) -> list[str] | None:
    """Return the rules of a join token, or ``None`` if the cluster no longer accepts it."""
    try:
        return remote.Remote(token, ca).read("whoami", Whoami).allow
    except Refused:
        return None


def permit_containers(daemon: LocalDaemon, token: JoinToken, ca: str) -> None:
    """Give the token of a working edge the rules for containers that a join token has."""
    own = user_files.read_token(daemon.token_file)
    try:
        granted = remote.Remote(token, ca).enroll_edge(daemon.config.id, own, agent_id=_agent_id(daemon)).token
    except Refused as error:
        if not daemon.config.containers.engines:
            raise
        output.warn(f"this edge keeps the permissions that it has: {error}")
        return
    if granted != own:
        rewrite(daemon.token_file, granted + "\n")


def readmit_edge(daemon: LocalDaemon, token: JoinToken, *, replace: bool) -> str | None:
    """Give a removed edge a token and the CAs, which may have been rotated since. Return the CA that ``token`` pins."""
    if not (daemon.layout.data_dir / removal.FILE).exists():
        return None
    _check_keeps_containers(daemon, token)
    nodes = remote.Remote(token, *remote.fetch_pinned_ca(token))
    cluster = nodes.enroll_edge(daemon.config.id, replace=replace, agent_id=_agent_id(daemon))
    rewrite(daemon.token_file, cluster.token + "\n")
    return daemon.trust_again(token)


def _check_keeps_containers(daemon: LocalDaemon, token: JoinToken) -> None:
    if daemon.config.containers.engines and not token.containers:
        raise SetupError("this edge registers containers, which this join token would not let it do", CONTAINERS_HINT)


def _agent_id(daemon: LocalDaemon) -> str:
    """Return the ID with which the edge registers, or an empty string if it has none."""
    try:
        return user_files.read_text(daemon.layout.data_dir / agent.ID_FILE).strip()
    except user_files.InvalidFile:
        return ""


def _enroll_edge(daemon: LocalDaemon, nodes: remote.Remote, *, replace: bool) -> Cluster | None:
    """Return the cluster's nodes and a new token, or ``None`` if the edge has connected meanwhile."""
    deadline = time.monotonic() + min(remote.LEASE_WAIT_S, daemon.timeout_s)
    while True:
        try:
            return nodes.enroll_edge(daemon.config.id, replace=replace, agent_id=_agent_id(daemon))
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


def recognize_cluster(daemon: LocalDaemon, token: JoinToken) -> str | None:
    """Return the CA that a token pins, if that cluster has or once had this node's CA. No secret is sent."""
    pinned, server = remote.fetch_pinned_ca(token)
    try:
        ca.find_authority(remote.fetch_authorities(server, pinned).encode(), _read(daemon.config.tls.ca_key))
    except InvalidInput:
        return None
    return pinned


def repair_node(daemon: LocalDaemon, nodes: remote.Remote, *, replace: bool) -> LocalDaemon:
    """Give a running node that does not vote the cluster's credentials, restart it if they are new, and return it."""
    layout = daemon.layout
    config = daemon.config
    raft = config.raft.advertise or config.raft.listen
    try:
        cluster = nodes.enroll_node(config.id, raft, config.http.advertise, replace=replace)
    except SetupError:  # a voter is refused and needs nothing; for any other node, adding it reports the cause
        return daemon
    journals = list(layout.tls_dir.glob("rotation-*.json"))
    writes = [*_secret_writes(config, cluster), *_ca_writes(layout, config, cluster)]
    if journals or writes:
        layout.restart_marker.touch()
    if not layout.restart_marker.exists():
        return daemon
    for journal in journals:
        journal.unlink(missing_ok=True)
    for path, content in writes:
        _write(layout, Path(path), content)
    known_cluster.update(
        layout.client_ca, [member.http for member in cluster.members], trust.Bundle(cluster.ca, cluster.former)
    )
    return daemon.restarted()


def _secret_writes(config: Config, cluster: Cluster) -> Iterator[tuple[str, bytes]]:
    secret = cluster.secret.encode()
    if secret and secret != cluster_secret.in_use(config.raft.secret_file, config.data_dir):
        yield from keyrings.secret_writes(config, secret)


def _ca_writes(layout: Layout, config: Config, cluster: Cluster) -> Iterator[tuple[str, bytes]]:
    """Yield the writes that replace the CA, and the keys and certificates that it issued."""
    tls = config.tls
    trusted = cluster.ca.encode()
    old = ca.find_authority(_read(tls.ca), _read(tls.ca_key))
    new = ca.find_authority(trusted, cluster.ca_key.encode())
    if old.key != new.key:
        yield tls.ca, _read(tls.ca) + trusted
        pairs: dict[str, list[str]] = {}
        for cert, key_path in dict.fromkeys([(tls.cert, tls.key), (config.http.cert, config.http.key)]):
            if cert and any(ca.is_issued_by(_read(cert), issuer) for issuer in (old, new)):
                pairs.setdefault(key_path, []).append(cert)
        for key_path, certs in pairs.items():
            key = ca.new_key()
            days = tls.cert_lifetime / ca.DAY_S
            links = cluster.links.encode()
            files = {cert: ca.reissue(new, _read(cert), key, days, time.time()) + links for cert in certs}
            yield from keyrings.key_writes(key_path, key, files)
        yield tls.ca_key, cluster.ca_key.encode()
    elif set(trust.fingerprints(cluster.former)).isdisjoint(trust.fingerprints(user_files.read_pem(tls.ca))):
        return
    yield str(layout.former_ca), cluster.former.encode()
    yield tls.ca, trusted


def _write(layout: Layout, path: Path, content: bytes) -> None:
    """Replace a file. One in the data directory goes to that directory's owner, whose links root must not follow."""
    if not path.is_relative_to(layout.data_dir):
        rewrite(path, content.decode())
        return
    owner = layout.data_dir.stat()
    is_public = path in (layout.ca, layout.cert, layout.former_ca)
    atomic_file.write(path, content, PUBLIC if is_public else PRIVATE, owner=(owner.st_uid, owner.st_gid))


def _read(path: str) -> bytes:
    return user_files.read_pem(path).encode()
