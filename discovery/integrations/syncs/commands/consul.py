"""``discovery sync consul`` and ``discovery sync consul-handover``: move from Consul while both systems run."""

import dataclasses
import functools
import os
from collections.abc import Sequence
from typing import Final

import click
from msgspec.structs import replace

from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.cli.common import options
from discovery.cli.common.command import CONNECTION_SECTION, Command, as_usage_error
from discovery.client.http import Client
from discovery.integrations.syncs.commands import common as shared
from discovery.integrations.syncs.commands.common import (
    SECTIONS,
    SOURCE_SECTION,
    SourceOptions,
    SyncOptions,
    name_option,
    sync_options,
)
from discovery.integrations.syncs.engine.model import SourceUnavailable, excerpt
lazy from discovery.integrations.syncs.consul.adapter import ConsulAdapter
lazy from discovery.integrations.syncs.consul.client import (
    TOKEN_FILE_VARIABLE,
    TOKEN_VARIABLE,
    ConsulClient,
    token_source,
)
lazy from discovery.integrations.syncs.consul.convert import CopiedServices
lazy from discovery.integrations.syncs.consul.handover import AgentApi, Handover, HandoverError
lazy from discovery.integrations.syncs.consul.kv import KeyMirror
lazy from discovery.integrations.syncs.consul.writer import CatalogCleaner, CatalogWriter
lazy from discovery.integrations.syncs.engine.tasks import Task

NAME: Final = "consul"
_SSL_VARIABLE: Final = "CONSUL_HTTP_SSL"
_TOKEN_HELP: Final = "File with a Consul ACL token  [default: $CONSUL_HTTP_TOKEN_FILE or $CONSUL_HTTP_TOKEN]"  # noqa: S105

source_options: Final = shared.source_options(
    "URL or HOST[:PORT] of a Consul server (repeatable; required)", token_help=_TOKEN_HELP
)


def connect(source: SourceOptions) -> ConsulClient:
    """Return a client for the Consul cluster that the options name."""
    if not source.urls:
        raise click.UsageError("--source is required, as in --source http://10.0.0.1:8500")
    source = source.with_variables("CONSUL_CACERT", "CONSUL_CLIENT_CERT", "CONSUL_CLIENT_KEY")
    has_token = any((source.token_file, os.environ.get(TOKEN_FILE_VARIABLE), os.environ.get(TOKEN_VARIABLE)))
    urls = source.complete_urls(has_credential=has_token, tls_variable=_tls_variable())
    with as_usage_error(SourceUnavailable), as_usage_error(user_files.InvalidFile, prefix="Consul token file "):
        return ConsulClient(urls, token_source(source.token_file), source.tls_context)


def _tls_variable() -> str:
    """Return the name of Consul's variable for HTTPS if it is true, and otherwise an empty string."""
    with as_usage_error(inputs.InvalidValue, prefix=f"{_SSL_VARIABLE} "):
        is_set = inputs.boolean(os.environ.get(_SSL_VARIABLE) or "false")
    return _SSL_VARIABLE if is_set else ""


def _names(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    """Split lists of names. Their case stays, because Consul's ACLs depend on it."""
    names = tuple(name for value in values for name in inputs.comma_list(value))
    if values and not names:
        raise click.BadParameter("it must not be empty")
    return names


_names_option = functools.partial(click.option, multiple=True, callback=_names, metavar="NAME")


def _prefixes(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    """Drop a leading slash, as Consul does. Nothing is left of ``"$PREFIX/"`` if the variable is unset."""
    prefixes = tuple(value.removeprefix("/") for value in values)
    if "" in prefixes:
        raise click.BadParameter("must not be empty or /; to copy all keys, use --all-keys")
    return prefixes


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery sync consul --source 10.0.0.1 --source 10.0.0.2             # mirror Consul's catalog
  discovery sync consul --source 10.0.0.1 --direction both --all-keys   # during a migration
  discovery sync consul --source 10.0.0.1 --remove                      # delete the copies in Consul

Consul's services appear in the namespace default, with their node, ID and health. In the other direction, the services
of the node web1 appear in Consul on the node web1-discovery. For high availability, run two copies with the same
options. See docs/integrations/consul/migration.md.""",
    option_sections={
        **SOURCE_SECTION,
        "What to copy": ("--direction", "--service", "--exclude", "--tag", "--kv", "--all-keys", "--remove"),
        **SECTIONS,
    },
)
@source_options
@name_option(NAME)
@click.option(
    "--direction",
    type=options.Choice(["from-consul", "to-consul", "both"]),
    default="from-consul",
    show_default=True,
    help="Mirror Consul's services, copy the registry's own services to Consul, or both",
)
@_names_option("--service", "names", help="Service to copy (repeatable)  [default: all]")
@_names_option("--exclude", help="Service to skip (repeatable)")
@click.option("--tag", "tags", multiple=True, metavar="TAG", help="Copy only instances with this tag (repeatable)")
@click.option(
    "--kv",
    "prefixes",
    multiple=True,
    callback=_prefixes,
    metavar="PREFIX",
    help="Also copy the keys with this prefix (repeatable)",
)
@click.option("--all-keys", is_flag=True, help="Also copy all keys")
@click.option("--remove", is_flag=True, help="Delete the services and nodes that this sync wrote to Consul, and exit")
@sync_options()
def consul(
    source: SourceOptions,
    name: str,
    direction: str,
    names: tuple[str, ...],
    exclude: tuple[str, ...],
    tags: tuple[str, ...],
    prefixes: Sequence[str],
    all_keys: bool,
    remove: bool,
    common: SyncOptions,
) -> None:
    """Mirror Consul's catalog, in one or both directions."""
    if all_keys and prefixes:
        raise click.UsageError("give either --kv or --all-keys")
    client = connect(source)
    if remove:
        if names or exclude or tags:
            raise click.UsageError("--remove deletes all copies; leave out --service, --exclude and --tag")
        once = dataclasses.replace(common, settings=replace(common.settings, once=True))
        shared.run("consul", name, None, once, [CatalogCleaner(client)])
        return
    inbound = direction != "to-consul"
    outbound = direction != "from-consul"
    selection = CopiedServices(names, exclude, tags)
    tasks: list[Task] = []
    if outbound:
        tasks.append(CatalogWriter(client, common.remote(), selection))
    keys = ("",) if all_keys else prefixes
    if keys:
        tasks.append(KeyMirror(client, imports=keys if inbound else (), exports=keys if outbound else ()))
    shared.run("consul", name, ConsulAdapter(client, selection) if inbound else None, common, tasks)


@click.command(
    "consul-handover",
    cls=Command,
    epilog="""\b
Examples:
  discovery sync consul-handover --source :8500 --server :8510 && consul leave
  discovery sync consul-handover --source :8500 --server :8510 --back

Run it on a host while its Consul agent and its discovery agent both run, and while `discovery sync consul` runs
anywhere. When it succeeds, the old agent can stop without a gap for clients on other hosts. It is safe to repeat. See
docs/integrations/consul/migration.md.""",
    option_sections={**SOURCE_SECTION, **CONNECTION_SECTION},
)
@shared.source_options("URL or HOST[:PORT] of this host's Consul agent (required)", token_help=_TOKEN_HELP)
@name_option(NAME)
@click.option("--back", is_flag=True, help="Hand the services back to the Consul agent")
@options.duration(
    "--grace",
    "grace_s",
    default="15m",
    help="TTL of the copied checks. Their applications must report to them or register them again within this time",
)
@click.option("--one-way", is_flag=True, help="Do not wait for copies in Consul, because the sync writes none")
@click.option("--ignore-sessions", is_flag=True, help="Continue although the old agent has sessions")
@options.duration("--wait", "wait_s", default="2m", help="Time to wait for the services to appear on the other side")
@click.option("--dry-run", is_flag=True, help="Print what would be copied, and exit")
@options.servers
def handover(
    source: SourceOptions,
    name: str,
    back: bool,
    grace_s: float,
    one_way: bool,
    ignore_sessions: bool,
    wait_s: float,
    dry_run: bool,
    servers: list[str],
    token: str,
) -> None:
    """Move a host's services from its Consul agent, or back."""
    if grace_s < 1:
        raise click.BadParameter("it must be at least 1s", param_hint="'--grace'")
    if len(source.urls) > 1 or len(servers) > 1:  # a failover would continue on the agent of another host
        raise click.UsageError("pass exactly one --source and one --server: the two agents of this host")
    try:
        with Client(servers, token) as client:
            agents = AgentApi(connect(source)), AgentApi(client)
            old = agents[1] if back else agents[0]
            move = Handover(*agents, back=back, sync=name, report=lambda text: click.echo(excerpt(text)))
            if not ignore_sessions:
                move.require_no_sessions()
            if back:
                move.require_sync()
            else:
                move.require_applied_files()
            move.copy(grace_s, dry_run=dry_run)
            if dry_run:
                return
            move.wait_for_new_agent(wait_s)
            if back:
                move.release(wait_s)
            else:
                if not one_way:
                    move.wait_for_copies(wait_s)
                move.require_applied_files()  # an agent that had just started may have been refused since
    except HandoverError as error:
        raise click.ClickException(excerpt(str(error))) from error
    click.echo(f"the {old.system} agent of {excerpt(old.node)} can stop now")
