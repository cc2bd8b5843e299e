"""Handlers that list the hosts with the overlay, give each its block of addresses, and open private projects."""

import contextlib
import time
from collections.abc import Callable
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.agents.overlay_hosts import OverlayReader
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.types import TEXT, Body, Field
from discovery.base import limits
from discovery.base.command import Delete, Put
from discovery.base.errors import Conflict, NotApplied, NotFound, PreconditionFailed
from discovery.base.reserved_keys import openings, overlay_blocks
from discovery.base.reserved_keys.overlay_blocks import Holder, Table
from discovery.base.traffic.projects import Opening
from discovery.cluster.catalog import agent_membership

ATTEMPTS_MAX: Final = 8
QUERY: Final = frozenset({"range"})
BODY: Final = Body(
    {
        "range": Field(TEXT, "The overlay's range, which is the same on all hosts", required=True),
        "block": Field(TEXT, "The block that the host already uses"),
    }
)


def _reader(call: Call) -> OverlayReader:
    return OverlayReader(call.store, call.app.agents, call.registry.is_member)


def _require_range(cidr: str) -> None:
    if not overlay_blocks.is_range(cidr):
        codec.reject("range", overlay_blocks.RANGE_RULE, cidr)


async def list_hosts(call: Call) -> web.StreamResponse:
    """List the members that have the overlay, the bridges that overlap its range, and the openings."""
    if proposed := call.option("range"):
        _require_range(proposed)
    return call.read_response(_reader(call).view(proposed), call.store.revision, call.store.revision)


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
        abandoned = table.holders.keys() - {host.block for host in _reader(call).hosts(table)}
        table = overlay_blocks.vacate(table, abandoned, now_s)
        has_block = bool(saved) or (table.range == cidr and bool(_held_by(table, name)))
        if not has_block:  # otherwise, 409 would close a working tunnel
            overlaps = list(_reader(call).overlaps(cidr))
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
    return call.json_response(_reader(call).view(), ALREADY_VISIBLE)


async def release(call: Call) -> web.StreamResponse:
    """Take an agent out of the overlay. If it still runs the overlay, it claims its block again."""
    name = _own_name(call)
    await _update(call, lambda table, now_s: overlay_blocks.vacate(table, _held_by(table, name), now_s))
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


async def open_target(call: Call) -> web.StreamResponse:
    """Let a project call every port of private containers. Also succeeds if it may already."""
    opening = _opening_in_path(call)
    await call.registry.barrier()
    existing = _reader(call).openings()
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
        before, revision = _reader(call).table()
        after = change(before, int(time.time()))
        with contextlib.suppress(PreconditionFailed):
            if after != before:
                command = Put(overlay_blocks.KEY, msgspec.json.encode(after), if_revision=revision)
                await call.registry.write(command, actor=call.actor)
            return after
    raise NotApplied("cannot change the overlay's blocks because of concurrent changes; try again")
