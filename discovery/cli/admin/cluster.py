"""``discovery members`` and ``discovery leader``: inspect and change the cluster's membership and leader."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import Any, Final

import click

from discovery.cli.common import agents, options, output
from discovery.cli.common.command import Command, Group
from discovery.cli.common.progress import Progress
from discovery.client.http import API, path

PATH: Final = API + "cluster"
POLL_INTERVAL_S: Final = 0.2


@click.group(
    cls=Group,
    invoke_without_command=True,
    epilog="""\b
Examples:
  discovery members
  discovery members add n4 --raft 10.0.0.4:8300 --http http://10.0.0.4:8500
  discovery members update n3 --raft 10.0.1.3:8300
  discovery members remove n2

To replace a node that lost its disk, remove it, start it with the same id, an empty data directory and --peer for the
other members, and add it again.""",
)
@options.client
@click.pass_context
def members(context: click.Context, /, as_json: bool, **connection: Any) -> None:
    """List the nodes and edges, or add, update or remove a member."""
    if context.invoked_subcommand is None:
        _list_members(as_json, connection)


@members.command("list")
@options.client
def list_(as_json: bool, **connection: Any) -> None:
    """List the nodes and edges."""
    _list_members(as_json, connection)


@members.command()
@click.argument("id")
@click.option("--raft", required=True, metavar="HOST:PORT", help="Raft address that the other members connect to")
@click.option("--http", default="", metavar="URL", help="URL of the node's API")
@click.option(
    "--wait", "wait_s", type=options.Duration(), default=60.0, show_default=True, metavar="TIME",
    help="Time to wait for the node to become a voter; 0 does not wait",
)  # fmt: skip
@options.client
def add(id: str, raft: str, http: str, wait_s: float, as_json: bool, **connection: Any) -> None:
    """Add a node to the cluster.

    First start the node with an empty data directory and --peer for the existing members; it waits to be added. It
    joins as a learner and becomes a voter once it has caught up, so adding it does not endanger the quorum.
    """
    with Progress(f"adding {id}") as progress:
        body = options.request("POST", f"{PATH}/members", {"id": id, "raft": raft, "http": http}, **connection).json()
        deadline = time.monotonic() + wait_s
        progress.label = f"waiting for {id} to catch up"
        while _role(body, id) in (None, "learner") and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
            body = options.get_cluster(**connection).json()
    if as_json:
        output.print_json({"members": body["members"]})
    elif _role(body, id) in (None, "learner"):
        click.echo(f"added {id} as a learner; it becomes a voter once it is running and has caught up")
    else:
        click.echo(f"{id} is now a voting member")
    if wait_s and _role(body, id) in (None, "learner"):
        sys.exit(1)


def _role(body: Mapping[str, Any], id: str) -> str | None:
    return next((str(member["role"]) for member in body["members"] if member["id"] == id), None)


@members.command()
@click.argument("id")
@options.client
def remove(id: str, as_json: bool, **connection: Any) -> None:
    """Remove a node, or an edge that has failed, from the cluster.

    If the node is the leader, it transfers leadership first. Empty its data directory before you use it again. An edge
    is removed together with the services of its host.
    """
    response = options.request("DELETE", path("cluster", "members", id), allow_status=404, **connection)
    if not response.ok and not options.request("DELETE", path("agents", id), allow_status=404, **connection).ok:
        output.require_success(response)
    if as_json:
        output.print_json({"removed": id})
    else:
        click.echo(f"removed {id} from the cluster")


@members.command()
@click.argument("id")
@click.option("--raft", required=True, metavar="HOST:PORT", help="Raft address that the other members connect to")
@click.option("--http", default="", metavar="URL", help="API URL of the member, used until the member advertises one")
@options.client
def update(id: str, raft: str, http: str, as_json: bool, **connection: Any) -> None:
    """Change the stored address of a member.

    The member keeps its data and its vote. This needs a quorum. If most nodes have moved, first restart all of them
    with the new --peer list.
    """
    body = options.request("PUT", path("cluster", "members", id), {"raft": raft, "http": http}, **connection).json()
    if as_json:
        output.print_json({"members": body["members"]})
    else:
        click.echo(f"the Raft address of {id} is now {raft}")


def _list_members(as_json: bool, connection: Mapping[str, Any]) -> None:
    response = options.get_cluster(**connection)
    body = response.json()
    all_agents = agents.fetch(body, response.server, connection["token"], connection["timeout_s"])
    if as_json:
        output.print_json({"members": body["members"], **({} if all_agents is None else {"agents": all_agents})})
        return
    rows = [
        (
            member["id"],
            member["role"],
            "yes" if member["alive"] else "no",
            member["raft"],
            member["http"],
            member["applied"],
            agents.last_contact(member),
            member.get("version"),
            member.get("level"),
        )
        for member in body["members"]
    ]
    headings = ("MEMBER", "ROLE", "ALIVE", "RAFT", "HTTP", "APPLIED", "LAST CONTACT", "VERSION", "LEVEL")
    click.echo("\n\n".join([output.table(headings, rows), *agents.edge_table(all_agents)]))


@click.command(cls=Command)
@click.option("--to", metavar="ID", help="Transfer leadership to this member")
@options.client
def leader(to: str | None, as_json: bool, **connection: Any) -> None:
    """Show the leader, or transfer leadership.

    Exits with 1 if there is no leader.
    """
    if to is None:
        body = options.get_cluster(**connection).json()
    else:
        body = options.request("POST", f"{PATH}/leader", {"to": to}, **connection).json()
    if as_json:
        output.print_json({"leader": body["leader"], "term": body["term"]})
    elif body["leader"]:
        click.echo(body["leader"])
    if not body["leader"]:
        output.fail(f"{body['node']} does not know of a leader (term {body['term']})")
