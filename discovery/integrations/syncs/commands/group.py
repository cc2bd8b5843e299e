"""``discovery sync``: the group of the sync commands, and its own commands ``status`` and ``remove``."""

from http import HTTPStatus
from typing import Final

import click

from discovery.api.schema.responses.keys import Deleted, Keys, KeyView
from discovery.api.schema.responses.leases import LeaseState
from discovery.api.schema.responses.syncs import Syncs, SyncView
from discovery.base import limits, model
from discovery.base.naming import sites
from discovery.base.reserved_keys import sync_keys
from discovery.base.syntax import inputs
from discovery.base.text import printable
from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import Group
from discovery.cli.common.progress import polls
from discovery.client.http import API, Client
from discovery.integrations.syncs.commands import cluster, consul, consul_tokens, etcd, kubernetes, zookeeper

REAPPEAR_S: Final = 3.0  # a running replica restores its keys within a few polls
_HEADINGS: Final = ("SYNC", "STATE", "REPLICAS", "CONNECTED", "INSTANCES", "STALE SINCE", "REASON")


_SOURCES: Final = (
    cluster.cluster,
    kubernetes.kubernetes,
    consul.consul,
    consul.handover,
    consul_tokens.consul_tokens,
    etcd.etcd,
    zookeeper.zookeeper,
)


@click.group(cls=Group, commands=_SOURCES)
def sync() -> None:
    """Mirror services from another cluster or registry."""


@sync.command()
@options.client
def status(as_json: bool, client: Client) -> None:
    """List the syncs, with their states and warnings."""
    response = decoding.get(client, f"{API}syncs")
    if as_json:
        output.print_json(decoding.document(response))
        return
    syncs = decoding.decode(response, Syncs).syncs
    rows = [(v.sync, _state(v), v.replicas, v.connected, v.instances, v.stale_since, v.reason or None) for v in syncs]
    click.echo(output.table(_HEADINGS, rows))
    for view in syncs:
        for text in view.warnings:
            click.echo(printable(f"warning from {view.sync}: {text}"))


def _state(view: SyncView) -> str:
    if view.stale:
        return "stale"
    return "disconnected" if not view.connected else "incomplete" if view.reason else "current"


def _parse_sync(ctx: click.Context, param: click.Parameter, value: str) -> tuple[str, str]:
    kind, _, name = map(inputs.name, value.partition("/"))
    if not (model.is_label(kind) and sites.NAME.fullmatch(name)):
        raise click.BadParameter(f"{value!r} must be KIND/NAME, as `discovery sync status` prints it")
    return kind, name


@sync.command(
    epilog="""\b
Example:
  discovery sync remove consul/consul

Stop all replicas first. Without this command, the instances expire after the sync's --ttl. Instances that the sync does
not own, and data that it has copied to keys or to its source, stay.""",
)
@click.argument("sync", metavar="KIND/NAME", callback=_parse_sync)
@options.client
def remove(sync: tuple[str, str], as_json: bool, client: Client) -> None:
    """Remove the data of a stopped sync."""
    kind, name = sync
    prefix = sync_keys.prefix(name, kind)
    # A token that may not read these keys has not written any.
    bases = f"{sync_keys.KV_BASES}{name}/"
    response = client.get(f"{API}kv/{bases}?prefix=true&limit=1") if kind == "consul" else None
    has_bases = response is not None and response.ok and bool(decoding.decode(response, Keys).items)
    if not (_keys(client, prefix, limit=1) or has_bases):
        output.fail(f"no sync {kind}/{name}; `discovery sync status` lists them")
    if _is_running(client, prefix):
        output.fail(f"cannot remove the sync {kind}/{name}: a replica is still running; stop all replicas first")
    removed = 0
    for lease in _leases(client, prefix, sync_keys.LEASE):
        response = client.get(f"{API}leases/{lease}")
        removed += len(decoding.decode(response, LeaseState).instances) if response.ok else 0
        _revoke(client, lease)
    if kind != sync_keys.KUBERNETES:  # the leader needs its claims to remove the settings
        _delete_keys(client, prefix)
    if has_bases:
        _delete_keys(client, bases)
    text = f"removed the sync {kind}/{name}; instances removed: {removed}"
    output.show({"sync": f"{kind}/{name}", "instances": removed}, text, as_json)


def _is_running(client: Client, prefix: str) -> bool:
    """Revoke the leases of the replicas, which outlive them, and return whether a replica obtains a new one."""
    parts = (sync_keys.REPLICA, sync_keys.CONNECTED)
    if not (leases := _leases(client, prefix, *parts)):
        return False
    for lease in leases:
        _revoke(client, lease)
    return any(_leases(client, prefix, *parts) for _ in polls(REAPPEAR_S, 0.2))


def _keys(client: Client, prefix: str, limit: int = limits.LIST_LIMIT_MAX) -> list[KeyView]:
    return decoding.read(client, f"{API}kv/{prefix}", Keys, prefix="true", consistency="strong", limit=limit).items


def _delete_keys(client: Client, prefix: str) -> None:
    path = f"{API}kv/{prefix}?prefix=true&limit={limits.LIST_LIMIT_DEFAULT}"
    while decoding.decode(decoding.write(client, "DELETE", path), Deleted).more:
        pass


def _leases(client: Client, prefix: str, *parts: str) -> list[str]:
    return [item.lease for part in parts for item in _keys(client, f"{prefix}{part}/") if item.lease]


def _revoke(client: Client, lease: str) -> None:
    response = client.write("DELETE", f"{API}leases/{lease}")
    if response.status != HTTPStatus.NOT_FOUND:
        output.require_success(response)
