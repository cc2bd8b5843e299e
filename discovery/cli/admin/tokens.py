"""``tokens``: who may do what by HTTP. The secret of a token goes to stdout once; whoever reads it has its rights."""

from __future__ import annotations

import json
import os
import stat
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, TextIO

import click
from click.core import ParameterSource

from discovery.cli.common import options, output
from discovery.client import http
from discovery.client.http import Client, Unreachable

PATH: Final = http.API + "tokens"
FILE: Final = "operator-token"
_DEFAULT_DATA_DIRS: Final = ("discovery-data", "/var/lib/discovery")

allow_option = click.option(
    "--allow", multiple=True, metavar="RULE",
    help="read, register or operate; of a namespace or service register:NS/SERVICE, of keys read:key:KEY; * at an end",
)  # fmt: skip
ttl_option = click.option("--ttl", type=options.Duration(), metavar="S", help="How long it is good  [for ever]")


@click.group(
    epilog="""\b
Examples:
  umask 077                                             what is written from now on is for this user alone
  discovery tokens bootstrap > operator.token           on the host of a node; again whenever all others are lost
  discovery tokens create web --allow register:default/web --token-file operator.token > web.token
  discovery tokens create prometheus --allow read --ttl 8760h --token-file operator.token > prometheus.token
  discovery tokens revoke web --token-file operator.token"""
)
def tokens() -> None:
    """Make, list and revoke the tokens by which clients may do something."""


@tokens.command()
@click.option("--name", default="operator", show_default=True, help="What the token is called")
@click.option("--data-dir", type=click.Path(path_type=Path), metavar="DIR", help="Of the node on this host")
@options.client
@click.pass_context
def bootstrap(
    context: click.Context, /, name: str, data_dir: Path | None, as_json: bool, servers: Sequence[str], token: str,
    **rest: Any,
) -> None:  # fmt: skip
    """Make a token that may do everything, by the right of who may read a node's data directory.

    It works again at any time: so nobody locks himself out.
    """
    if context.get_parameter_source("token") is not ParameterSource.COMMANDLINE:
        token = ""  # that of the environment may be the one that was lost or revoked
    _create(
        {"name": name, "allow": ["operate"]},
        as_json,
        servers=servers,
        token=token or _read_local_token(data_dir),
        **rest,
    )


def _read_local_token(data_dir: Path | None) -> str:
    """The token that the node on this host has written for us."""
    places = (
        [data_dir]
        if data_dir
        else [Path(one) for one in (os.environ.get("STATE_DIRECTORY"), *_DEFAULT_DATA_DIRS) if one]
    )
    for place in places:
        try:
            return (place / FILE).read_text("ascii").strip()
        except FileNotFoundError:
            continue
        except OSError as problem:
            output.fail(
                f"{place / FILE} cannot be read: {problem.strerror}; be the user that the node runs as, or root"
            )
    where = " or ".join(map(str, places))
    output.fail(
        f"no {FILE} in {where}: run this on the host of a node that was started with --http-anonymous, with --data-dir"
    )


@tokens.command()
@click.argument("name")
@allow_option
@ttl_option
@options.client
def create(name: str, allow: Sequence[str], ttl: float | None, as_json: bool, **connection: Any) -> None:
    """Make a token and print it, this once."""
    if not allow:
        raise click.UsageError("say what it may do: --allow read, --allow register:default/web, …")
    _create({"name": name, "allow": list(allow), "ttl": ttl}, as_json, **connection)


def _create(body: object, as_json: bool, *, servers: Sequence[str], token: str, timeout_s: float) -> None:
    """Asked of one server after the other only while none took it: the answer to a repeated request has no secret."""
    with Client(servers, token, timeout_s) as node:
        try:
            answer = output.require_success(
                node.send("POST", PATH, json.dumps(body).encode(), failover_on=frozenset({503}))
            )
        except Unreachable as problem:
            output.fail(str(problem))
    made = answer.json()
    output.print_json(made) if as_json else click.echo(made["token"])
    if _is_world_readable(sys.stdout):
        click.echo("warning: every user of this host can read the file with this token: chmod 600 it", err=True)


def _is_world_readable(out: TextIO) -> bool:
    try:
        mode = os.fstat(out.fileno()).st_mode
    except (OSError, ValueError):  # it has no descriptor, or none that is open
        return False
    return stat.S_ISREG(mode) and bool(mode & stat.S_IROTH)


@tokens.command("list")
@options.client
def show(as_json: bool, **connection: Any) -> None:
    """List the tokens there are, without their secrets."""
    body = options.request("GET", f"{PATH}?limit=10000", **connection).json()
    if as_json:
        output.print_json(body)
        return
    rows = [(one["name"], ", ".join(one["allow"]), one["created"], one["expires"] or "never") for one in body["tokens"]]
    click.echo(output.table(("NAME", "ALLOW", "CREATED", "EXPIRES"), rows))


@tokens.command()
@click.argument("name")
@options.client
def revoke(name: str, as_json: bool, **connection: Any) -> None:
    """Make a token worthless."""
    options.request("DELETE", http.path("tokens", name), **connection)
    if as_json:
        output.print_json({"revoked": name})
