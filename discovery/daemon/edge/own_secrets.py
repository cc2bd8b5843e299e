"""Make an edge's copy hold the secrets of its own checks, and no others.

The feed hides them all (:mod:`discovery.cluster.catalog.checks.custody`). The edge asks for its own before it applies a
change, so its checks, its host record and its saved state see only complete definitions. Nodes of the previous release
hide nothing, and neither does a state that it has saved, so the edge also removes the secrets of others.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import batched, chain
from typing import Final, NoReturn

from msgspec.structs import replace

from discovery.api.agents.check_secrets import RECORDS_MAX
from discovery.base.conditions import Condition
from discovery.base.model import Change, ChangeSet, InstanceRecord
from discovery.cluster.catalog.checks import custody
from discovery.cluster.catalog.checks.custody import Holder, Place, Version
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot.writer import NODE_ONLY, Converter

logger: Final = logging.getLogger(__name__)

Ask = Callable[[str, Sequence[Version]], Awaitable[Sequence[str | None]]]
"""Asks the followed node for definitions in a history. Raises :class:`Refused`, or OSError if it does not answer."""
_Definitions = dict[Version, bytes]
_REMEDY: Final = (
    "if it follows another edge, upgrade that one and check that it reaches a node; otherwise its log has the cause"
)


class Refused(OSError):
    """The node will not give this edge secrets, so asking again at once would not help."""


async def _no_node(history: str, versions: Sequence[Version]) -> NoReturn:
    raise Refused("this edge is not following a node yet")


class OwnSecrets:
    """The filter for all that enters an edge's copy. The client of the feed sets ``ask``."""

    def __init__(self, agent: str) -> None:
        self._agent: Final = agent
        self.ask: Ask = _no_node
        self._hide_others: Final = custody.keeping(agent.__eq__)
        self._lacking: dict[Place, Version] = {}  # the own checks that are in the copy with placeholders
        self._failure = ""

    @property
    def are_lacking(self) -> bool:
        """Whether the copy has checks that this edge cannot run."""
        return bool(self._lacking)

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition while checks do not run."""
        if self._lacking:
            namespace, service, name = next(iter(self._lacking))
            example = f"{namespace}/{service}/{name}" if namespace else name
            what = f"lacks the secrets of checks such as {example}, so it does not run them and they keep their status"
            yield Condition("check_secrets", what, _REMEDY)

    async def have_become_available(self, history: str) -> bool:
        """Return whether a node now gives out secrets that the copy lacks. The caller then loads the state again."""
        return bool(await self._fetch(history, list(self._lacking.values())[:RECORDS_MAX], tolerated=OSError))

    # Changes

    async def complete_changes(self, change_sets: list[ChangeSet], store: Store) -> list[ChangeSet]:
        """Return the change sets to apply to the copy.

        Raises:
            OSError: the node does not answer. Resuming at another one is cheap, and interrupts no check.
        """
        changes = [change for change_set in change_sets for change in change_set.changes]
        holders = list(custody.holders_in(changes))
        if not (holders or self._lacking):
            return change_sets
        definitions = await self._collect(store.history, self._withheld(holders), store, tolerated=Refused)
        convert = self._converter(definitions)

        def complete(change: Change) -> Change:
            place = (change.namespace, change.service, change.name)
            self._lacking.pop(place, None)
            if not isinstance(change.record, Holder):
                return change
            record = custody.converted(convert, change.name, change.record)
            if custody.is_withheld(change.name, record, self._agent):
                self._lacking[place] = (*place, record.mod_revision)
            return change if record is change.record else replace(change, record=record)

        return [replace(each, changes=tuple(map(complete, each.changes))) for each in change_sets]

    # Whole states

    async def complete_state(self, store: Store, running: Store) -> Store:
        """Return the state that replaces ``running``. DNS must not wait for secrets, so it may lack some."""
        withheld, has_others = await asyncio.to_thread(self._survey, store)
        definitions = await self._collect(store.history, withheld, running, tolerated=OSError)
        return await self._rewritten(store, withheld, definitions, has_others=has_others)

    async def clean_saved_state(self, store: Store) -> Store:
        """Return a saved state without the secrets of others. It is the same object if it has none."""
        withheld, has_others = await asyncio.to_thread(self._survey, store)
        return await self._rewritten(store, withheld, {}, has_others=has_others)

    def _survey(self, store: Store) -> tuple[list[Version], bool]:
        """Return the own checks that lack their secrets, and whether the state has secrets of others."""
        holders = list(custody.holders(store))
        past = (change for change_set in store.changes_since(store.floor) for change in change_set.changes)
        has_others = any(
            custody.converted(self._hide_others, place[2], holder) is not holder
            for place, holder in chain(holders, custody.holders_in(past))
        )
        has_others = has_others or any(self._hide_others.event(event) is not event for event in store.events())
        return self._withheld(holders), has_others

    async def _rewritten(
        self, store: Store, withheld: Sequence[Version], definitions: _Definitions, *, has_others: bool
    ) -> Store:
        if definitions or has_others:
            chunks = store.snapshot().chunks(NODE_ONLY, self._converter(definitions))
            store = await asyncio.to_thread(Store.load, chunks, store)
        self._lacking = {version[:3]: version for version in withheld if version not in definitions}
        return store

    # Definitions

    def _withheld(self, holders: Iterable[tuple[Place, Holder]]) -> list[Version]:
        own = (each for each in holders if custody.is_withheld(each[0][2], each[1], self._agent))
        return [(*place, holder.mod_revision) for place, holder in own]

    async def _collect(
        self, history: str, versions: Sequence[Version], running: Store, tolerated: type[OSError]
    ) -> _Definitions:
        """Take the definitions from the copy if it has these versions, and otherwise from a node."""
        known = {}
        for version in versions if running.history == history else ():
            holder = custody.current(running, version)
            if holder is not None and not custody.is_withheld(version[2], holder, self._agent):
                known[version] = custody.definition_of(holder)
        unknown = [version for version in versions if version not in known]
        return known | await self._fetch(history, unknown, tolerated)

    async def _fetch(self, history: str, versions: Sequence[Version], tolerated: type[OSError]) -> _Definitions:
        found: _Definitions = {}
        try:
            for batch in batched(versions, RECORDS_MAX, strict=False):
                texts = await self.ask(history, batch)
                found |= {version: text.encode() for version, text in zip(batch, texts, strict=False) if text}
                self._failure = ""
        except tolerated as error:
            if str(error) != self._failure:
                logger.warning("cannot get the secrets of this edge's checks, will retry: %s", error)
            self._failure = str(error)
        return found

    def _converter(self, definitions: Mapping[Version, bytes]) -> Converter:
        """Return the converter that fills in the definitions, and hides the secrets of others."""

        def complete(place: Place, holder: Holder) -> Holder:
            definition = definitions.get((*place, holder.mod_revision))
            if definition is None:
                return custody.converted(self._hide_others, place[2], holder)
            return custody.with_definition(holder, definition)

        def instance(record: InstanceRecord) -> Holder:
            spec = record.spec
            return record if spec.checks is None else complete((spec.namespace, spec.service, spec.id), record)

        return self._hide_others._replace(instance=instance, key=lambda name, record: complete(("", "", name), record))
