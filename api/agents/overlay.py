"""Handlers that list the hosts with the overlay, give each its block of addresses, and open private projects."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from aiohttp import web

from discovery import limits
from discovery.access import host_tokens
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.types import TEXT, Body, Field
from discovery.command import Delete, Put
from discovery.consul import agent_membership
from discovery.errors import Conflict, NotApplied, NotFound, PreconditionFailed
from discovery.registry import host_removal
from discovery.reserved_keys import openings, overlay_blocks
from discovery.reserved_keys.consul_records import NodeRecord
from discovery.reserved_keys.overlay_blocks import Holder, Overlap, OverlayHost, OverlayHosts, Table
from discovery.traffic.hosts import HostNetwork
from discovery.traffic.projects import Opening

ATTEMPTS_MAX: Final = 8
QUERY: Final = frozenset({"range"})
BODY: Final = Body(
    {
        "range": Field(TEXT, "The overlay's range, which is the same on all hosts", required=True),
        "block": Field(TEXT, "The block that the host already uses"),
    }
)


def _stored(call: Call) -> tuple[Table, int]:
    """Return the table of blocks and the revision of its key."""
    stored = call.store.key(overlay_blocks.KEY)
    if stored is None:
        return Table(), 0
    return overlay_blocks.read(stored.value), stored.mod_revision


def _hosts(call: Call, table: Table) -> Iterator[OverlayHost]:
    for block, holder in table.holders.items():
        agent = agent_membership.find(call.store, holder.name)
        if holder.vacated_s or agent is None or agent.record != holder.record:
            continue
        is_alive = agent_membership.is_alive(call.store, agent.name)
        if is_alive or not _was_removed(call, agent):
            network = agent.network or HostNetwork()
            yield OverlayHost(
                agent.name,
                agent.address,
                block,
                is_alive,
                network.has_private_projects,
                network.environment,
                network.group_addresses,
            )


def _was_removed(call: Call, agent: NodeRecord) -> bool:
    """Return whether a failed agent is no member. A node's record outlasts its removal, and a restore revives any."""
    if agent.role == "node":
        return not call.registry.is_member(agent.name)
    return host_removal.is_revoked(call.store, host_tokens.of_edge(agent.name))


def _overlaps(call: Call, cidr: str) -> Iterator[Overlap]:
    """Yield the members' bridges in a range. Those of a failed member count, because it may return."""
    for name, subnet in call.app.agents.bridges_overlapping(cidr):
        agent = agent_membership.find(call.store, name)
        if agent is None:
            continue
        if agent_membership.is_alive(call.store, name) or not _was_removed(call, agent):
            yield Overlap(name, subnet)


def _require_range(cidr: str) -> None:
    if not overlay_blocks.is_range(cidr):
        codec.reject("range", overlay_blocks.RANGE_RULE, cidr)


def _openings(call: Call) -> tuple[Opening, ...]:
    return tuple(filter(None, (openings.of_key(key) for key, _ in call.store.keys(openings.PREFIX))))


def _view(call: Call, proposed: str | None = None) -> OverlayHosts:
    table, _ = _stored(call)
    hosts = tuple(sorted(_hosts(call, table), key=lambda host: host.name))
    in_use = table.range if hosts else ""
    cidr = proposed or in_use
    overlaps = tuple(_overlaps(call, cidr)) if overlay_blocks.is_range(cidr) else ()
    return OverlayHosts(in_use, hosts, call.store.history, call.store.revision, overlaps, _openings(call))


async def list_hosts(call: Call) -> web.StreamResponse:
    """List the members that have the overlay, the bridges that overlap its range, and the openings."""
    if proposed := call.option("range"):
        _require_range(proposed)
    return call.read_response(_view(call, proposed), call.store.revision, call.store.revision)


async def claim(call: Call) -> web.StreamResponse:
    """Give an agent a block of the overlay, or confirm the one that it uses. 409 if it is taken, or none is free."""
    name = _own_name(call)
    fields = BODY.read(call.body)
    cidr = fields["range"]
    saved = fields.get("block", "")
    _require_range(cidr)
    blocks = overlay_blocks.blocks_of(cidr)
    if saved and saved not in blocks:
        codec.reject("block", f"must be a /{overlay_blocks.BLOCK_PREFIX} network in the range", saved)

    def with_claim(table: Table, now_s: int) -> Table:
        if (agent := agent_membership.find(call.store, name)) is None:
            raise NotFound(f"there is no agent named {name}")
        abandoned = table.holders.keys() - {host.block for host in _hosts(call, table)}
        table = overlay_blocks.vacate(table, abandoned, now_s)
        has_block = bool(saved) or (table.range == cidr and bool(_held_by(table, name)))
        if not has_block:  # otherwise, 409 would close a working tunnel
            overlaps = list(_overlaps(call, cidr))
            if overlaps:
                raise Conflict(overlay_blocks.describe_overlaps(cidr, overlaps))
        table, _ = overlay_blocks.claim(table, Holder(name, agent.record), cidr, saved, call.store.history, now_s)
        return table

    table = await _update(call, with_claim)
    if not _held_by(table, name):
        raise Conflict(
            f"the range {cidr} is full: it has blocks for {len(blocks)} hosts, "
            f"and that of a removed host is free after {limits.OVERLAY_QUARANTINE_S // 60} minutes"
        )
    return call.json_response(_view(call), ALREADY_VISIBLE)


async def release(call: Call) -> web.StreamResponse:
    """Take an agent out of the overlay. If it still runs the overlay, it claims its block again."""
    name = _own_name(call)
    await _update(call, lambda table, now_s: overlay_blocks.vacate(table, _held_by(table, name), now_s))
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


async def open_target(call: Call) -> web.StreamResponse:
    """Let a project call every port of private containers. Also succeeds if it may already."""
    opening = _opening_in_path(call)
    await call.registry.barrier()
    existing = _openings(call)
    if opening not in existing and len(existing) >= limits.OVERLAY_OPENINGS_MAX:
        raise Conflict(
            f"there are {len(existing):,} openings, which is the limit; close some, or use the label discovery.open_to"
        )
    return await call.write_response(await call.write(Put(openings.key(opening), b"")), 204)


async def close_target(call: Call) -> web.StreamResponse:
    """Remove an opening. 404 if it does not exist."""
    opening = _opening_in_path(call)
    result = await call.write(Delete(openings.key(opening)))
    if not result.deleted:
        raise NotFound(f"there is no opening of {opening.target} to {opening.caller}")
    return await call.write_response(result, 204)


def _opening_in_path(call: Call) -> Opening:
    opening = Opening(codec.ascii_lower(call.parameters["target"]), codec.ascii_lower(call.parameters["caller"]))
    if not openings.is_target(opening.target):
        codec.reject("target", openings.TARGET_RULE, opening.target)
    if not openings.is_caller(opening.caller):
        codec.reject("caller", openings.CALLER_RULE, opening.caller)
    if opening == openings.EVERYTHING:
        codec.reject("caller", "must be a project if the target is *, or no project would stay private", opening.caller)
    return opening


def _own_name(call: Call) -> str:
    name = requests.label("name", call.parameters["name"])
    require_agent(call, name)
    return name


def _held_by(table: Table, name: str) -> list[str]:
    return [block for block, holder in table.holders.items() if holder.name == name and not holder.vacated_s]


async def _update(call: Call, change: Callable[[Table, int], Table]) -> Table:
    """Apply a function of the table and the Unix time with a guarded write, and return the new table."""
    for _ in range(ATTEMPTS_MAX):
        await call.registry.barrier()
        before, revision = _stored(call)
        after = change(before, int(time.time()))
        with contextlib.suppress(PreconditionFailed):
            if after != before:
                command = Put(overlay_blocks.KEY, msgspec.json.encode(after), if_revision=revision)
                await call.registry.write(command, actor=call.actor)
            return after
    raise NotApplied("cannot change the overlay's blocks because of concurrent changes; try again")
