"""``members`` and ``leader``: the cluster as one of its nodes sees it, and how it is changed."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import Any, Final

import click
from click.core import ParameterSource

from discovery.cli.common import options, output
from discovery.client import http as client

PATH: Final = client.API + "cluster"
POLL_INTERVAL_S: Final = 0.2


@click.group(
    invoke_without_command=True,
    epilog="""\b
Examples:
  discovery members
  discovery members add n4 --raft 10.0.0.4:8300 --http http://10.0.0.4:8500
  discovery members update n3 --raft 10.0.1.3:8300
  discovery members remove n2
To replace a node whose disk was lost: remove it, start it on an empty data directory
with the same id and --peer for the others, add it.""",
)
@options.client
@click.pass_context
def members(context: click.Context, /, as_json: bool, **connection: Any) -> None:
    """List the members of the cluster; add, update or remove one."""
    if context.invoked_subcommand is None:
        _list_members(as_json, connection)
    else:
        _reject_group_options(context)


def _reject_group_options(context: click.Context) -> None:
    """An option before ``add`` or ``remove`` is not theirs: without it they would change another cluster."""
    for option in context.command.params:
        if option.name and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"write {option.opts[0]} after `{context.invoked_subcommand}`")


@members.command()
@click.argument("id")
@click.option("--raft", required=True, metavar="HOST:PORT", help="Where its Raft port is, for the others")
@click.option("--http", default="", metavar="URL", help="Where its API is")
@click.option(
    "--wait", "wait_s", type=options.Duration(), default=60.0, show_default=True, metavar="S",
    help="How long to wait until it votes; 0: not at all",
)  # fmt: skip
@options.client
def add(id: str, raft: str, http: str, wait_s: float, as_json: bool, **connection: Any) -> None:
    """Add a node. It learns all there is first, and then votes; adding it costs no quorum.

    Start the node on an empty data directory with --peer for the members there are: it waits until it is added.
    """
    body = options.request("POST", f"{PATH}/members", {"id": id, "raft": raft, "http": http}, **connection).json()
    deadline = time.monotonic() + wait_s
    while _role(body, id) in (None, "learner") and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        body = options.get_cluster(**connection).json()
    if as_json:
        output.print_json({"members": body["members"]})
    elif _role(body, id) in (None, "learner"):
        click.echo(f"{id} is added; it votes once it is started, connected and has caught up")
    else:
        click.echo(f"{id} is a member and votes")
    if wait_s and _role(body, id) in (None, "learner"):
        sys.exit(1)


def _role(body: Mapping[str, Any], id: str) -> str | None:
    return next((str(member["role"]) for member in body["members"] if member["id"] == id), None)


@members.command()
@click.argument("id")
@options.client
def remove(id: str, as_json: bool, **connection: Any) -> None:
    """Remove a node; one that leads hands its leadership over first.

    Its data directory may not be used again before it was emptied.
    """
    options.request("DELETE", client.path("cluster", "members", id), **connection)
    if as_json:
        output.print_json({"removed": id})
    else:
        click.echo(f"{id} is no member any more")


@members.command()
@click.argument("id")
@click.option("--raft", required=True, metavar="HOST:PORT", help="The Raft address that the other members dial")
@click.option("--http", default="", metavar="URL", help="The URL of its API, used until it connects and reports one")
@options.client
def update(id: str, raft: str, http: str, as_json: bool, **connection: Any) -> None:
    """Change the stored address of a member. It keeps its data and its vote.

    This needs a quorum. If most nodes have moved, first restart all of them with the new --peer list.
    """
    body = options.request(
        "PUT", client.path("cluster", "members", id), {"raft": raft, "http": http}, **connection
    ).json()
    if as_json:
        output.print_json({"members": body["members"]})
    else:
        click.echo(f"the Raft address of {id} is now {raft}")


def _list_members(as_json: bool, connection: Mapping[str, Any]) -> None:
    body = options.get_cluster(**connection).json()
    if as_json:
        output.print_json({"members": body["members"]})
        return
    rows = [
        (
            member["id"],
            member["role"],
            "yes" if member["alive"] else "no",
            member["raft"],
            member["http"],
            member["applied"],
            _last_contact(member),
            member.get("version"),
            member.get("level"),
        )
        for member in body["members"]
    ]
    click.echo(
        output.table(("MEMBER", "ROLE", "ALIVE", "RAFT", "HTTP", "APPLIED", "LAST CONTACT", "VERSION", "LEVEL"), rows)
    )


def _last_contact(member: Mapping[str, Any]) -> str | None:
    ago = member.get("last_contact_ms")
    return None if ago is None else f"{ago:g} ms ago"


@click.command()
@click.option("--to", metavar="ID", help="Hand leadership to this member first")
@options.client
def leader(to: str | None, as_json: bool, **connection: Any) -> None:
    """Name the leader, or hand leadership over; exit code 1 when there is none."""
    if to is None:
        body = options.get_cluster(**connection).json()
    else:
        body = options.request("POST", f"{PATH}/leader", {"to": to}, **connection).json()
    if as_json:
        output.print_json({"leader": body["leader"], "term": body["term"]})
    elif body["leader"]:
        click.echo(body["leader"])
    if not body["leader"]:
        output.fail(f"{body['node']} knows no leader (term {body['term']})")
