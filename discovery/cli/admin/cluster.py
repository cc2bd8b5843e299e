"""``discovery members``, ``leader`` and ``settings``: inspect and change the cluster's members, leader and settings."""

import sys
import time
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Final

import click

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.api.schema.responses.cluster import Cluster, Member
from discovery.base.access import host_tokens
from discovery.base.reserved_keys.agents import HEARTBEAT_S
from discovery.base.text import brief, printable
from discovery.cli.common import cluster_status, confirmation, decoding, options, output
from discovery.cli.common.command import Command, Group
from discovery.cli.common.progress import Progress
from discovery.client.http import API, Client, Response, path
lazy from discovery.api.schema.responses.instances import Instances
lazy from discovery.base.reserved_keys.overlay_blocks import OverlayHosts

PATH: Final = API + "cluster"
LISTED_MAX: Final = 20  # services, before a question
POLL_INTERVAL_S: Final = 0.2
SILENCE_MS_MAX: Final = 2 * HEARTBEAT_S * 1000
REMAINS: Final = {
    ("node", True): """\
Its disk still holds the CA key, its certificate, the cluster secret if there is one, and a copy of all data.
Stop it and erase the disk. To shut out anyone who may have read it, run this on another node:
  discovery certs rotate
  discovery certs distrust   # otherwise it can impersonate services for 72 hours
  discovery secret rotate    # if the cluster has a secret""",
    ("node", False): """\
Its disk still holds a copy of all data, and any certificate, cluster secret and token that it was given.
Stop it and erase the disk. To shut out anyone who may have read it, replace these: see `discovery certs rotate`,
`discovery certs distrust`, `discovery secret rotate` and `discovery tokens list`.""",
    ("edge", True): """\
Its disk still holds a copy of the services and keys, but no credential of its own. Stop it and erase the disk.
To bring it back, run `discovery join` on it with a new token.""",
    ("edge", False): """\
Its disk still holds a copy of the services and keys, and any token that it was given. It registers again if it
starts, unless you revoke that token.""",
}
"""What a removed host keeps, by its role and by whether the removal revoked a token."""
RESOLVER_REMAINS: Final = "If its resolver uses the daemon, run `discovery setup-resolver --undo` on that host."


@click.group(
    cls=Group,
    invoke_without_command=True,
    epilog="""\b
Examples:
  discovery members
  discovery members add n4 --raft 10.0.0.4:8300 --http http://10.0.0.4:8500
  discovery members update n3 --raft 10.0.1.3:8300
  discovery members remove n2

To replace a node that lost its disk, remove it and run `discovery join` on its host. Without join tokens, start it with
an empty data directory and --peer for the other members, and add it again.""",
)
@options.client
def members(as_json: bool, client: Client) -> None:
    """List the nodes and edges, or add, update or remove a member."""
    _list_members(as_json, client)


@members.command("list")
@options.client
def list_(as_json: bool, client: Client) -> None:
    """List the nodes and edges."""
    _list_members(as_json, client)


@members.command()
@click.argument("id")
@click.option("--raft", required=True, metavar="HOST:PORT", help="Raft address that the other members connect to")
@click.option("--http", default="", metavar="URL", help="URL of the node's API")
@options.duration("--wait", "wait_s", default=60.0, help="Time to wait for the node to become a voter; 0 does not wait")
@options.client
def add(id: str, raft: str, http: str, wait_s: float, as_json: bool, client: Client) -> None:
    """Add a node to the cluster.

    First start the node with an empty data directory and --peer for the existing members; it waits to be added. It
    joins as a learner and becomes a voter once it has caught up, so adding it does not endanger the quorum.
    """
    with Progress(f"adding {id}") as progress:
        response = decoding.write(client, "POST", f"{PATH}/members", {"id": id, "raft": raft, "http": http})
        deadline = time.monotonic() + wait_s
        progress.label = f"waiting for {id} to catch up"
        while not _is_voter(response, id) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
            response = cluster_status.get_cluster(client)
    text = f"added {id} as a learner; it becomes a voter once it is running and has caught up"
    if _is_voter(response, id):
        text = f"{id} is now a voting member"
    output.show(_members_json(response), text, as_json)
    if wait_s and not _is_voter(response, id):
        sys.exit(1)


def _members_json(response: Response) -> decoding.Document:
    return {"members": decoding.documents(response, "members")}


def _is_voter(response: Response, id: str) -> bool:
    return any(member.id == id and member.role != "learner" for member in decoding.decode(response, Cluster).members)


@members.command()
@click.argument("id")
@options.yes
@options.client
def remove(id: str, yes: bool, as_json: bool, client: Client) -> None:
    """Remove a node or an edge, and revoke its token.

    The host stops serving DNS and the API. If it is the leader, it transfers leadership first. An edge is removed
    together with the services of its host; one that was not set up with `discovery join` must have failed. For an
    edge that is alive, the command lists those services and asks.
    """
    response = client.write("DELETE", path("cluster", "members", id))
    role = "node"
    if response.status == HTTPStatus.NOT_FOUND:
        if not yes:
            _confirm_running_edge(id.lower(), client)
        edge = client.write("DELETE", path("agents", id))
        if edge.status != HTTPStatus.NOT_FOUND:
            response = edge
        role = "edge"
    revoked = response.headers.get("x-registry-revoked", "")
    own = host_tokens.of_node(id.lower())
    if response.status == HTTPStatus.UNAUTHORIZED and f"token {own} was revoked, because".encode() in response.body:
        revoked = own  # a repeat on the removed host
    else:
        output.require_success(response)
    if as_json:
        output.print_json({"removed": id, **({"revoked": revoked} if revoked else {})})
        return
    click.echo(printable(f"removed {id} from the cluster" + (revoked and f", and revoked its token {revoked}")))
    if revoked or role == "edge" or response.server.startswith("https:"):
        click.echo(RESOLVER_REMAINS)
        click.echo(REMAINS[role, bool(revoked)])


def _confirm_running_edge(name: str, client: Client) -> None:
    """Ask if an edge is alive. It may be a mistyped neighbor of the failed one, and only a new join brings it back."""
    listing = decoding.read(client, path("agents"), Agents)
    if not any(agent.name.lower() == name and agent.status == "alive" for agent in listing.agents):
        return
    pages = decoding.pages(lambda after: decoding.read(client, path("instances"), Instances, host=name, after=after))
    services = sorted({f"{each.namespace}/{each.service}" for page in pages for each in page.instances})
    client.close()  # a firewall may drop the idle connection while the user decides

    effects = [f"The edge {name} is alive. It will stop serving DNS and the API until it joins again."]
    if services:
        effects.append(f"Its host has instances of {brief(services, LISTED_MAX)}.")
    confirmation.ask(effects, f"remove {name}")


@members.command()
@click.argument("id")
@click.option("--raft", required=True, metavar="HOST:PORT", help="Raft address that the other members connect to")
@click.option("--http", default="", metavar="URL", help="API URL of the member, used until the member advertises one")
@options.client
def update(id: str, raft: str, http: str, as_json: bool, client: Client) -> None:
    """Change the stored address of a member.

    The member keeps its data and its vote. This needs a quorum. If most nodes have moved, first restart all of them
    with the new --peer list.
    """
    response = decoding.write(client, "PUT", path("cluster", "members", id), {"raft": raft, "http": http})
    output.show(_members_json(response), f"the Raft address of {id} is now {raft}", as_json)


def _list_members(as_json: bool, client: Client) -> None:
    response = cluster_status.get_cluster(client)
    body = decoding.decode(response, Cluster)
    with Client([response.server], client.token, client.timeout_s) as node:
        listing = fetch_agents(node, body)
    if as_json:
        document = _members_json(response)
        if listing:
            document["agents"] = decoding.documents(listing, "agents")
        output.print_json(document)
        return
    all_agents = decoding.decode(listing, Agents).agents if listing else []
    # A frozen node stays connected to the followers, but does not report its lag. An edge knows no lags.
    lags = {agent.name: agent.lag_revisions for agent in all_agents}
    silent = {name for name, lag in lags.items() if lag is None and lags.get(body.node) is not None}
    rows = [
        (
            member.id,
            member.role,
            _member_liveness(member, silent),
            member.raft,
            member.http,
            member.applied,
            last_contact(member),
            member.version,
            member.level,
        )
        for member in body.members
    ]
    headings = ("MEMBER", "ROLE", "ALIVE", "RAFT", "HTTP", "APPLIED", "LAST CONTACT", "VERSION", "LEVEL")
    click.echo("\n\n".join([output.table(headings, rows), *edge_table(all_agents, has_leader=bool(body.leader))]))


@click.command(cls=Command)
@click.option("--to", metavar="ID", help="Transfer leadership to this member")
@options.client
def leader(to: str | None, as_json: bool, client: Client) -> None:
    """Show the leader, or transfer leadership.

    Exits with 1 if there is no leader.
    """
    if to is None:
        response = cluster_status.get_cluster(client)
    else:
        response = decoding.write(client, "POST", f"{PATH}/leader", {"to": to})
    body = decoding.decode(response, Cluster)
    if as_json:
        output.print_json({"leader": body.leader, "term": body.term})
    elif body.leader:
        click.echo(body.leader)
    if not body.leader:
        output.fail(f"{body.node} does not know of a leader (term {body.term})")


def _only_agent(_context: click.Context, _option: click.Parameter, value: str | None) -> str | None:
    if value is not None and value.strip().lower() != "agent":
        raise click.BadParameter("must be agent: cluster-wide Consul IDs are no longer supported")
    return value and "agent"


@click.command(cls=Command)
@click.option(
    "--consul-ids",
    metavar="agent",
    callback=_only_agent,
    help="Has no effect: Consul service and check IDs are always unique per agent",
)
@click.option(
    "--consul-zone/--no-consul-zone",
    default=None,
    help="Serve the DNS zone .consul on nodes and edges that do not set --dns-consul-zone",
)
@click.option(
    "--edge-keys/--no-edge-keys",
    default=None,
    help="Copy all keys to every edge, and let its own token read them. By default, edges forward reads of keys",
)
@click.option(
    "--check-targets",
    type=options.Choice(["any", "instance"]),
    help="Let checks probe any allowed address, or only those of their instance unless an operator registers them",
)
@click.option(
    "--suspects/--no-suspects",
    default=None,
    help="Leave instances out of answers while their host is silent or their port fails",
)
@click.option(
    "--service-addresses/--no-service-addresses",
    default=None,
    help="Give each service one address that hosts with the overlay balance over its instances, unless it opts out",
)
@options.client
def settings(as_json: bool, client: Client, **values: Any) -> None:
    """Show or change the cluster-wide settings."""
    changes = {name: value for name, value in values.items() if value is not None}
    target = path("settings")
    response = decoding.write(client, "PUT", target, changes) if changes else decoding.get(client, target)
    shown = decoding.document(response)  # also the settings of a newer server
    output.show(shown, output.fields((name, str(value).lower()) for name, value in shown.items()), as_json)
    if changes.get("service_addresses"):
        overlay = decoding.read_optional(client, path("overlay"), OverlayHosts)
        if overlay is not None and not overlay.hosts:
            output.note("service addresses have no effect until a host has the overlay")
            output.hint("on each container host, run `discovery overlay add`")


def fetch_agents(node: Client, cluster: Cluster) -> Response | None:
    """Return the response with the agents, or ``None`` if the server cannot list them."""
    if is_edge_without_leader(cluster):
        return None
    return decoding.get_optional(node, f"{API}agents")


def is_edge_without_leader(cluster: Cluster) -> bool:
    """Return whether a cluster status is that of an edge whose forwarded requests would probably time out."""
    is_member = any(member.id == cluster.node for member in cluster.members)
    return not (is_member or cluster.leader)


def edge_table(agents: Sequence[AgentView], *, has_leader: bool = True) -> list[str]:
    """Return a table of the edges as a list of one item, or an empty list if there are no edges."""
    edges = [agent for agent in agents if agent.role == "edge"]
    has_localities = any(agent.locality for agent in edges)
    rows = [
        (
            agent.name,
            _liveness(agent, has_leader),
            agent.address,
            agent.lag_revisions,
            last_contact(agent),
            agent.version,
            *([agent.locality or None] if has_localities else []),
        )
        for agent in edges
    ]
    headings = ("EDGE", "ALIVE", "ADDRESS", "LAG", "LAST CONTACT", "VERSION", *(["LOCALITY"] if has_localities else []))
    return [output.table(headings, rows)] if rows else []


def _member_liveness(member: Member, silent: set[str]) -> str:
    if not member.alive:
        return "no"
    return "suspect" if member.id in silent else "yes"


def _liveness(agent: AgentView, has_leader: bool) -> str:
    """Say whether an edge is alive. Its status is that of its lease, which only a leader can end or renew."""
    if agent.status != "alive":
        return "no"
    if not has_leader:
        return "unknown"
    is_silent = (agent.last_contact_ms or 0) > SILENCE_MS_MAX
    return "suspect" if agent.suspect or is_silent else "yes"


def last_contact(agent: Member | AgentView) -> str | None:
    """Format the time since a member or an agent was last heard from."""
    age_ms = agent.last_contact_ms
    return None if age_ms is None else f"{age_ms:g} ms ago"
