"""Read a host record in format 1, which kept each entry in up to five lists. No I/O."""

from collections.abc import Callable
from typing import Literal

import msgspec
from msgspec.structs import replace

from discovery.base.command import Deregister
from discovery.host.agent import results
from discovery.host.agent.entries import Entry, Location, Name
from discovery.host.agent.permission import OPEN, OWN, Proof
from discovery.host.agent.record import Contents
from discovery.host.agent.results import Result
from discovery.host.agent.row import Row


class _Item(msgspec.Struct):
    entry: Entry
    results: dict[str, Result] = {}
    is_inherited: bool = False
    is_leaving: bool = False


class _Removal(msgspec.Struct):
    history: str
    created: int
    location: Location | None
    pending: bool = False
    undo: _Item | None = None


class _Declaration(msgspec.Struct):
    revision: int
    base: Entry | None = None
    removal: Deregister | None = None
    entry: Entry | None = None
    follows_removal: bool = False
    removed_at: int | None = None
    is_new_process: bool = False
    may_follow_removal: bool = False
    is_status: bool = False
    is_conditional: bool = False
    token: str = ""
    is_silent: bool = False


class _Contents(msgspec.Struct):
    history: str = ""
    revision: int = 0
    joined: int = 0
    items: list[tuple[Name, _Item]] = []
    removed: list[tuple[Name, _Removal]] = []
    stopped: list[Name] = []
    lost_holds: list[tuple[Name, Entry]] = []


class _Saved(msgspec.Struct):
    format: Literal[1]
    agent: str
    contents: _Contents
    vouchers: list[tuple[Name, str]] = []
    declarations: list[tuple[Name, _Declaration]] = []


def read(data: bytes, load_proof: Callable[[str], Proof]) -> Contents:
    """Return the contents of a file in format 1. An entry for which it has no voucher gets no proof."""
    saved = msgspec.json.decode(data, type=_Saved)
    old = saved.contents
    rows: dict[Name, Row] = {}

    def update(name: Name, **fields: object) -> None:
        rows[name] = replace(rows.get(name, Row(name, history=old.history)), **fields)

    for name, removal in old.removed:
        undo = None if removal.undo is None else removal.undo.entry
        identity = {"history": removal.history, "created": removal.created, "location": removal.location}
        update(name, must_remove=removal.pending, is_stopped=removal.pending, undo=undo, **identity)
    for name, item in old.items:
        rows[name] = _from_item(name, item, saved, is_stopped=name in old.stopped)
    for name, entry in old.lost_holds:
        update(name, lost_hold=entry)
    for name, voucher in saved.vouchers:
        update(name, proof=load_proof(voucher or OPEN), is_awaited=rows.get(name) is None)
    # A declaration names no token if its client had the local one, or if the cluster needs none.
    tokenless = OWN if all(voucher for _, voucher in saved.vouchers) else OPEN
    for name, declaration in saved.declarations:
        update(name, write_proof=load_proof(declaration.token or tokenless))
        rows[name] = _with_declaration(rows[name], declaration, saved.agent)
    return Contents(old.history, old.revision, old.joined, list(rows.values()))


def _from_item(name: Name, item: _Item, saved: _Saved, *, is_stopped: bool) -> Row:
    copy = item.entry
    found = results.of(copy, saved.agent, 0.0)
    for id in found.keys() & item.results.keys():
        found[id] = results.continued(item.results[id], found[id])
    history = "" if item.is_inherited else saved.contents.history
    row = Row(name, copy, history, copy.created, copy.location, results=found, is_stopped=item.is_leaving)
    if not is_stopped or copy.is_container or copy.location is None:
        return replace(row, is_distrusted=is_stopped)
    # In the oldest files, that list also has the processes that had stopped during a cut.
    stop = Deregister(*copy.location, holder=copy.lease)
    return replace(row, must_remove=True, stop=stop, is_stopped=True, results={})


def _with_declaration(row: Row, old: _Declaration, agent: str) -> Row:
    must_remove = row.must_remove or old.removal is not None
    was_removed = old.follows_removal and not must_remove
    copy = None if was_removed else old.base
    if copy is not None:
        row = replace(row, created=copy.created, location=copy.location)
    own_removal = "unanswered" if old.may_follow_removal and old.removed_at is None else ""
    has_stop = old.removal is not None and (old.removal.holder or row.name.kind == "service")
    return replace(
        row,
        copy=copy,
        results={} if old.entry is None else results.of(old.entry, agent, 0.0, "host"),
        is_stopped=old.follows_removal,
        is_served=not old.is_silent,
        is_distrusted=row.is_distrusted and old.entry is None,
        must_remove=must_remove,
        stop=old.removal if has_stop else None,
        own_removal="sent" if old.removed_at == 0 else own_removal,
        declared=old.entry,
        revision=old.removed_at or old.revision,
        is_new_process=old.is_new_process,
        is_status=old.is_status,
        is_conditional=old.is_conditional,
    )
