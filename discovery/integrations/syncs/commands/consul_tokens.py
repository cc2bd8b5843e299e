"""``discovery sync consul-tokens``: import the ACL tokens of Consul, so that their clients need no new secret."""

import contextlib
import json
import math
import time
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import TypedDict

import click

from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import CONNECTION_SECTION, Command
from discovery.client import http
from discovery.client.http import Client, Unreachable
from discovery.client.problem import format_problem
from discovery.integrations.syncs.commands import common, consul
from discovery.integrations.syncs.engine.model import SourceUnavailable
lazy from discovery.api.schema.responses.tokens import Tokens
lazy from discovery.integrations.syncs.consul.acl_tokens import ConsulToken, TokenReader


class Outcome(TypedDict):
    """The result for one token: ``imported``, ``planned``, ``exists``, ``skipped`` or ``failed``."""

    accessor: str
    name: str
    result: str
    allow: list[str]
    notes: list[str]


@click.command(
    "consul-tokens",
    cls=Command,
    epilog="""\b
Examples:
  discovery sync consul-tokens --source https://consul.example:8501 --source-token-file management.token --dry-run
  discovery sync consul-tokens --accessor 6a1253d2-1785-24fd-91c2-f8e78c745511 --allow 'register:key:consul/kv/*'

The Consul token needs acl = "write" to read secrets. The command warns where the translated rules differ from the
policies. It changes and revokes no existing token, so it is safe to repeat.""",
    option_sections={**common.SOURCE_SECTION, **CONNECTION_SECTION},
)
@consul.source_options
@click.option(
    "--accessor", "accessors", multiple=True, metavar="ID", help="Token to import (repeatable)  [default: all]"
)
@click.option("--allow", multiple=True, metavar="RULE", help="Rule to add to each --accessor (repeatable)")
@click.option("--dry-run", is_flag=True, help="Print the tokens and their rules, and import nothing")
@options.client
def consul_tokens(
    source: common.SourceOptions,
    accessors: Sequence[str],
    allow: Sequence[str],
    dry_run: bool,
    as_json: bool,
    client: Client,
) -> None:
    """Import Consul ACL tokens with their secrets."""
    if allow and not accessors:
        raise click.UsageError("--allow requires --accessor, so that it does not widen every token")
    listing = decoding.read(client, f"{http.API}tokens", Tokens, limit=10000)
    existing = {token.name: token.allow for token in listing.tokens}
    client.close()  # a firewall may drop the idle connection while Consul is read
    with contextlib.closing(consul.connect(source)) as source_client:
        reader = TokenReader(source_client)
        hint = 'Consul needs ACLs, and a token with acl = "write"'
        with output.failing_on(SourceUnavailable, prefix="cannot read the tokens: ", hint=hint):
            tokens = [reader.read(accessor) for accessor in dict.fromkeys(accessors) or reader.accessors()]
    outcomes = [_import(None if dry_run else client, token, allow, existing) for token in tokens]
    _print(outcomes, as_json)
    if failed := sum(outcome["result"] == "failed" for outcome in outcomes):
        output.fail(f"{failed} of {len(outcomes)} tokens were not imported")


def _import(
    node: Client | None, token: ConsulToken, allow: Sequence[str], existing: Mapping[str, list[str]]
) -> Outcome:
    """Import one token, or only plan that if there is no ``node``."""
    rules = list(dict.fromkeys([*token.translation.rules, *allow]))
    ttl_s = math.floor(token.expires.timestamp() - time.time()) if token.expires else None

    def outcome(result: str, *notes: str) -> Outcome:
        every = [*notes, *token.translation.notes]
        return Outcome(accessor=token.accessor, name=token.name, result=result, allow=rules, notes=every)

    if token.problem:
        return outcome("failed", token.problem)
    if ttl_s is not None and ttl_s < 1:
        return outcome("skipped", "it has expired")
    if token.name in existing:
        changed = [f"its rules here stay {', '.join(existing[token.name])}; revoke it to import it again"]
        return outcome("exists", *(changed if existing[token.name] != rules else []))
    if not rules:
        return outcome("skipped", "none of its permissions applies here")
    if node is None:
        return outcome("planned")
    body = json.dumps({"name": token.name, "allow": rules, "ttl": ttl_s, "secret": token.secret}).encode()
    try:
        response = node.send("POST", f"{http.API}tokens", body, failover_on=frozenset({HTTPStatus.SERVICE_UNAVAILABLE}))
    except Unreachable as error:
        return outcome("failed", str(error))
    return outcome("imported") if response.ok else outcome("failed", format_problem(response))


def _print(outcomes: Sequence[Outcome], as_json: bool) -> None:
    if as_json:
        output.print_json({"tokens": outcomes})
        return
    rows = [(item["name"], item["accessor"], item["result"], ", ".join(item["allow"])) for item in outcomes]
    click.echo(output.table(("NAME", "ACCESSOR", "RESULT", "ALLOW"), rows))
    for item in outcomes:
        for text in item["notes"]:
            output.warn(f"{item['name']}: {text}")
