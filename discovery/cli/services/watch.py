"""``watch``: every change as it happens."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Any

import click

from discovery.cli.common import options, output
from discovery.client.http import Unreachable
from discovery.client.problem import format_problem
from discovery.client.watch import Watch, WatchRejected


@click.command(
    epilog="""\b
Examples:
  discovery watch web                  (its instances, then every change)
  discovery watch --key-prefix config/
  discovery watch web --since 41 --json"""
)
@click.argument("service", required=False)
@click.option("--namespace", "-n", metavar="NS", help="Namespace of SERVICE (default), or all services of it")
@click.option("--key-prefix", metavar="PREFIX", help="Keys instead of instances; empty: all")
@click.option("--since", type=int, metavar="REV", help="Only what came after this revision")
@click.option("--json", "as_json", is_flag=True, help="Print the server's JSON, an object a line")
@options.servers
def watch(
    service: str | None, namespace: str | None, key_prefix: str | None, since: int | None, as_json: bool,
    servers: list[str], token: str,
) -> None:  # fmt: skip
    """Show every change of SERVICE, of a namespace, of all instances, or of keys, until it is interrupted.

    It goes on at another server when one breaks off, without a gap. When it was away for so long that the servers
    have forgotten what happened since, it ends with 1: begin anew without --since.
    """
    if key_prefix is not None and (service or namespace):
        raise click.UsageError("--key-prefix watches keys: give no SERVICE and no --namespace beside it")
    query = {"namespace": (namespace or "default") if service else namespace, "service": service}
    follow = Watch(servers, token, {**query, "key_prefix": key_prefix}, since, _print_json if as_json else _print_text)
    try:
        follow.run()
    except Unreachable as problem:
        output.fail(str(problem))
    except WatchRejected as refusal:
        output.fail(format_problem(refusal.response))
    except KeyboardInterrupt:
        return


def _print_json(group: Sequence[tuple[bytes, Mapping[str, Any]]]) -> None:
    for line, _ in group:
        click.echo(line, nl=False)


def _print_text(group: Sequence[tuple[bytes, Mapping[str, Any]]]) -> None:
    for _, told in group:
        if told["kind"] in ("put", "delete"):
            click.echo(output.row((f"{told['revision']:>8}", f"{told['kind']:<6}", _name(told), *_details(told))))


def _name(told: Mapping[str, Any]) -> str:
    if told["resource"] == "key":
        return str(told["key"])
    return "/".join(told[part] for part in ("namespace", "service", "id") if part in told)


def _details(told: Mapping[str, Any]) -> tuple[object, ...]:
    """What it is now, or why it is gone."""
    if told["kind"] == "delete":
        return (told["reason"],)
    if told["resource"] == "key":
        return (base64.b64decode(told["value_base64"]).decode(errors="replace"),)
    if told["resource"] == "service":
        return ("settings",)
    instance = told["instance"]
    return output.addresses(instance), output.ports(instance["ports"]), instance["status"]
