"""Send the writes that make the registry agree with an agent's host: with its service files, and with its record.

For example, an operator deletes ``web.toml`` and adds ``db.toml`` while no node is reachable. A single attempt to apply
that would fail. :class:`Reconciler` instead compares the files with the store in repeated passes, so the first pass
after the outage registers ``db`` and deregisters ``web``.

Each pass first sends the corrections that :mod:`.record` asks for, which repair the registrations of clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, Protocol, TypeVar

from msgspec.structs import replace

from discovery.agent import declarations
from discovery.agent.entries import Correction, Entry, Name, Outcome
from discovery.agent.files import plan, registration
from discovery.agent.files.model import Definition, Directory
from discovery.agent.host import Host
from discovery.checks.allowlist import Allowlist
from discovery.checks.scripts import Scripts
from discovery.conditions import Condition
from discovery.consul.fields import ConsulError
from discovery.errors import (
    ClientError,
    ConfigError,
    Forbidden,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    RegistryError,
    Unauthorized,
)
from discovery.reserved_keys.agents import AgentInfo
from discovery.store import Store

log: Final = logging.getLogger(__name__)

POLL_S: Final = 1.0
STARTUP_POLL_S: Final = 0.1
"""The pause between passes until the first one has succeeded, and while the agent is out of contact."""
PASS_INTERVAL_S: Final = 0.02
REFUSAL_RETRY_S: Final = 10.0
SCAN_INTERVAL_S: Final = 300.0
"""Regular scans find a registration that timed out, but was still applied after its file had been removed."""
_NO_PROOF: Final = "this edge has saved no proof of its client's token; it saves none for an `operate` token"
_PROOF_DROPPED: Final = "this agent does not have its client's token, because its record was full or rebuilt"
OUTAGE_WARNING_S: Final = 30.0
RELOAD_WAIT_S: Final = 10.0
CONCURRENT_REGISTRATIONS_MAX: Final = 16
T = TypeVar("T")


class Transport(Protocol):
    """The way in which the reconciler writes: a node uses its own registry, and an edge uses HTTP.

    The methods raise ConsulError or ClientError for a refusal, and any other RegistryError during an outage.
    """

    @property
    def store(self) -> Store:
        """The local state."""

    def describe(self) -> AgentInfo:
        """Return this agent, also during an outage."""

    def agent(self) -> AgentInfo:
        """Return this agent. Raises NotApplied until it can register services."""

    async def catch_up(self) -> None:
        """Wait until the local state is current."""

    async def register(self, definition: Definition) -> None:
        """Register a definition, and wait until the local state shows it."""

    async def deregister(self, name: Name, token: str) -> None:
        """Remove an entry if it exists and is still from this agent's files."""

    async def correct(self, correction: Correction, token: str) -> Outcome:
        """Apply a correction, also before the agent has registered, and wait until the local state shows it."""


class Reconciler:
    """The task that applies one agent's service files and sends its corrections. Run :meth:`run` as a task.

    Args:
        load: reads the directory, given whether the reload is automatic; called in a thread. ``None`` without one.
        scripts: receives the commands of script checks.
        allowlist: admits the checks that the files declare during an outage.
    """

    def __init__(
        self,
        load: Callable[[bool], Directory] | None,
        host: Host,
        transport: Transport,
        scripts: Scripts,
        allowlist: Allowlist,
    ) -> None:
        self._load = load
        self.host = host
        self._transport = transport
        self._scripts = scripts
        self._allowlist = allowlist
        self._declared_from: Directory | None = None  # the reading that the view shows during an outage
        self._directory: Directory | None = None
        self._view: plan.View | None = None
        self._unsent: set[Name] = set()  # the definitions that the registry has not accepted in their current form
        self._obsolete: set[Name] = set()  # registered from this agent's files, but no longer defined in them
        self._scan_at_s = self._read_at_s = 0.0
        self._tokens: dict[Name, str] = {}  # kept after a definition is removed, because deregistering it needs them
        self._refusals: dict[Name, tuple[str, float]] = {}  # the logged reason, and when to try again
        self._over_quota: dict[Name, float] = {}  # when to send their corrections again
        self._reload_requested = False
        self._is_automatic = True  # false if an operator has asked for the next reload
        self._reloaded = asyncio.Event()
        self._wake = asyncio.Event()
        host.wake = self._wake.set
        scripts.complete = load is None
        self.reload()

    def reload(self, *, is_automatic: bool = False) -> None:
        """Read the directory again soon.

        Args:
            is_automatic: a file has changed, and may still be being written. Only changed definitions are sent.
        """
        if self._load is None:
            self._reloaded.set()
            return
        self._reloaded.clear()
        self._reload_requested = True
        if not is_automatic:
            self._is_automatic = False
        self._wake.set()

    async def wait_reloaded(self) -> None:
        """Wait until the directory has been read and, unless there is an outage, applied.

        Raises:
            ConfigError: a file is invalid, or a definition was refused.
            OutcomeUnknown: the reload is still in progress.
        """
        try:
            async with asyncio.timeout(RELOAD_WAIT_S):
                await self._reloaded.wait()
        except TimeoutError:
            raise OutcomeUnknown("timed out waiting for the service files to be applied; see the log") from None
        if self._directory is not None and self._directory.errors:
            raise ConfigError(f"reloaded, except for an invalid file: {self._directory.errors[0]}")
        if self._refusals:
            reason, _ = next(iter(self._refusals.values()))
            raise ConfigError(f"reloaded, but {reason}")

    def error_count(self) -> int:
        """Return the number of errors in the files, plus the requests for them that the registry has refused."""
        return len(self._errors())

    def _errors(self) -> list[str]:
        in_files = self._directory.errors if self._directory else ()
        refused = [reason for reason, _ in self._refusals.values()]
        return [*in_files, *refused]

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if a service file is invalid, or the registry refuses what it defines."""
        if errors := self._errors():
            what = f"cannot register everything in its service files: {errors[0]}"
            yield Condition("service_files", what, "correct the file or the token; the daemon's log has all errors")

    async def run(self) -> None:
        """Reconcile until canceled."""
        clock = asyncio.get_running_loop().time
        warn_at_s = clock() + OUTAGE_WARNING_S
        while True:
            self._wake.clear()
            await self._read_if_due()
            try:
                await self.reconcile(clock())
                warn_at_s = clock() + OUTAGE_WARNING_S
            except RegistryError as error:
                if clock() >= warn_at_s and self._load is not None:
                    log.warning("cannot apply the service files, will retry: %s", error.detail)
                    warn_at_s = float("inf")
            if not self._reload_requested:
                self._reloaded.set()

            is_in_grace_period = clock() < warn_at_s < float("inf")
            is_starting = self._load is not None and self._view is None and is_in_grace_period
            lacks_contact = self.host.is_enabled and not self.host.record.in_contact
            await asyncio.sleep(PASS_INTERVAL_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STARTUP_POLL_S if is_starting or lacks_contact else POLL_S):
                    await self._wake.wait()

    async def _read_if_due(self) -> None:
        is_settling = self._directory is not None and self._directory.is_settling
        now = asyncio.get_running_loop().time()
        is_due = self._reload_requested or (is_settling and now >= self._read_at_s + POLL_S)
        if self._load is None or not is_due:
            return
        is_automatic = self._is_automatic
        self._is_automatic = True
        self._reload_requested = False
        self._read_at_s = now
        directory = await asyncio.to_thread(self._load, is_automatic)
        self._accept(directory, is_automatic)

    def _accept(self, directory: Directory, is_automatic: bool) -> None:
        """Adopt a new reading of the files. After an operator's reload, the next pass sends every definition."""
        before = self._directory or Directory()
        self._directory = directory
        if is_automatic:
            if (directory.definitions, directory.errors) == (before.definitions, before.errors):
                return
            old = {item.name: item for item in before.definitions}
            self._unsent |= {item.name for item in directory.definitions if item != old.get(item.name)}
            self._refusals = {name: (logged, 0.0) for name, (logged, _) in self._refusals.items()}
            self._scan_at_s = 0.0
        else:
            self._view = None
        log.info("read %d definitions from the service files", len(directory.written))
        self._tokens = dict.fromkeys(directory.former, "") | self._tokens
        self._tokens |= {name: item.token for item in directory.definitions for name in item.names}
        self._scripts.complete = False
        self._scripts.replace(directory.scripts)

    async def reconcile(self, now: float) -> None:
        """Make one pass: register and remove whatever is due. Raises RegistryError during an outage.

        Until a pass succeeds, the host's view shows the files in place of the registry.
        """
        try:
            await self._send_due(now)
        except RegistryError:
            if self._directory is not None:
                await self._declare_files(self._directory)
                self._hide_outdated(self._directory)
            raise
        self._declared_from = None
        self.host.end_file_declarations(keep=())
        self.host.hide(set())

    async def _send_due(self, now: float) -> None:
        host = self.host
        if host.may_regain_contact:
            started_s = host.clock()
            await self._transport.catch_up()
            host.regain_contact(started_s)
        self._over_quota = {name: retry_at_s for name, retry_at_s in self._over_quota.items() if now < retry_at_s}
        due = [correction for correction in host.corrections() if correction.name not in self._over_quota]
        await _send_all(due, lambda correction: correction.action, lambda correction: self._correct(correction, now))
        if self._directory is not None:
            await self._apply_files(self._directory, now)

    # The record

    async def send_removals(self) -> None:
        """Deliver the deregistrations that the agent has accepted. Raises RegistryError during an outage.

        Call this before the agent registers, because its return could put those services back into DNS.
        """
        due = [item for item in self.host.record.removals() if item.history == self._transport.store.history]
        await _send_all(due, lambda correction: correction.action, lambda correction: self._correct(correction, 0.0))

    async def _correct(self, correction: Correction, now: float) -> None:
        """Send a correction. After a refusal the agent gives up the entry, so that its client learns of the loss."""
        host = self.host
        name = correction.name
        async with host.correcting(correction) as is_due:
            if not is_due:
                return
            sent_s = host.clock()
            outcome: Outcome | None = None
            try:
                outcome = await self._send_correction(correction)
            except (ConsulError, ClientError) as error:
                reason = self._refusal_reason(correction, error)
                log.warning(
                    "correction refused, leaving it to the client: cannot %s %s: %s", correction.action, name, reason
                )
                host.dropped.add(name, reason, sent_s)
            host.corrected(correction, outcome, sent_s)
        if outcome == "full":
            host.dropped.add(name, "a quota is exhausted", sent_s)
            self._over_quota[name] = now + REFUSAL_RETRY_S
        elif outcome == "done" and correction.action in ("restore", "remove"):
            log.info("%s %s to match this host", "restored" if correction.action == "restore" else "removed", name)

    def _refusal_reason(self, correction: Correction, error: ConsulError | ClientError) -> str:
        """Explain a refused correction. The cluster cannot know why the agent has sent no valid token."""
        if isinstance(error, ConsulError):
            return error.text
        if isinstance(error, Forbidden) and correction.action == "restore":
            if self.host.tokens.was_dropped(correction.name):
                return _PROOF_DROPPED
            if correction.name not in self.host.tokens:
                return f"{_NO_PROOF}. With the edge's own token: {error.detail}"
        return error.detail

    async def _send_correction(self, correction: Correction) -> Outcome:
        """Try the credentials of an entry in turn. Raises the last refusal."""
        *others, last = self.host.credentials(correction)
        if correction.is_declared and not self.host.takes_declarations:
            if (plain := declarations.for_earlier_nodes(correction)) is None:
                return "done"
            correction = plain
        for token, voucher in others:
            with contextlib.suppress(Unauthorized, Forbidden):
                return await self._transport.correct(replace(correction, voucher=voucher), token)
        return await self._transport.correct(replace(correction, voucher=last.voucher), last.token)

    # The files

    async def _declare_files(self, directory: Directory) -> None:
        """Declare the services that differ from the registry's, once for each reading of the files."""
        host = self.host
        if directory is self._declared_from:
            return
        is_loaded = not host.record.is_ahead_of(self._transport.store)
        may_declare = host.is_cut_off and host.takes_declarations and is_loaded
        before = {item.name: item for item in (self._declared_from or Directory()).definitions}
        declared = set()
        for definition in directory.definitions:
            name = definition.name
            if name in host.declarations.items and definition == before.get(name):
                declared.add(name)
            elif may_declare and name.kind == "service":
                entry = self._rehearse(directory, definition)
                if entry and host.declare_file(name, entry, definition.token, self._transport.describe().address):
                    declared.add(name)
                await asyncio.sleep(0)
        host.end_file_declarations(keep=declared)
        if may_declare:
            self._declared_from = directory

    def _rehearse(self, directory: Directory, definition: Definition) -> Entry | None:
        """Return the entry for a service, or ``None`` if it must wait for the cluster."""
        store = self.host.view.store
        agent = self._transport.describe()
        view = plan.View.of(store, agent)
        if definition.lacks_token or plan.why_held(store, view, directory, definition.service_id):
            return None
        if plan.conflict(store, view, definition) or plan.released(store, view, [definition]):
            return None
        access = self.host.tokens.access_of_file(definition.token)
        try:
            return registration.rehearse(store, definition, agent, self._allowlist, access)
        except (ConsulError, RegistryError):
            return None  # the first pass after the outage reports it

    def _hide_outdated(self, directory: Directory) -> None:
        host = self.host
        undeclared = host.record.items.keys() - host.declarations.items.keys()
        recorded = ((name, host.record.items[name].entry) for name in undeclared)
        host.hide(plan.outdated(recorded, directory, self._tokens))

    async def _apply_files(self, directory: Directory, now: float) -> None:
        has_work = self._view is None or self._unsent or self._obsolete or now >= self._scan_at_s
        if has_work and self.host.is_cut_off:  # waiting for a timeout would delay the next reading of the files
            raise NotApplied("the cluster is out of reach")
        transport = self._transport
        definitions = directory.definitions
        view = plan.View.of(transport.store, transport.agent())
        if view != self._view or now >= self._scan_at_s:
            await self._scan(directory, view)
            self._scan_at_s = now + SCAN_INTERVAL_S

        due = [item for item in definitions if self._is_due(view, item)]
        released = plan.released(transport.store, view, due)
        due = [item for item in due if item.name in self._unsent or item.service_id not in released]
        await _send_all(sorted(due, key=_phase), _phase, lambda item: self._send(item, now))

        outdated = {item.service_id for item in definitions if item.name in self._unsent}
        for name in sorted(self._obsolete, reverse=True):  # services first, so that none is left without its checks
            service_id = plan.checked_service(transport.store, view, name)
            if service_id in outdated or Name("service", service_id or "") in self._obsolete:
                continue  # the service keeps this check until its new definition or its removal is accepted
            if service_id and plan.why_held(transport.store, view, directory, service_id):
                continue
            if await self._attempt(name, f"deregister {name}, which no file defines", self._deregister, name, now):
                self._obsolete.discard(name)
                self._tokens.pop(name, None)
        self._scripts.complete = True

    def _is_due(self, view: plan.View, definition: Definition) -> bool:
        store = self._transport.store
        return definition.name in self._unsent or not all(plan.is_registered(store, view, n) for n in definition.names)

    async def _send(self, definition: Definition, now: float) -> None:
        name = definition.name
        if await self._attempt(name, f"register {name} from {definition.file}", self._register, definition, now):
            self._unsent.discard(name)

    async def _scan(self, directory: Directory, view: plan.View) -> None:
        """Find the stored entries that no file defines. If the view has changed, mark every definition as unsent."""
        await self._transport.catch_up()
        stored: set[Name] = set()
        for page in plan.registered_names(self._transport.store, view.agent):
            stored.update(page)
            await asyncio.sleep(0)
        defined = {name for definition in directory.definitions for name in definition.names}
        self._obsolete = stored - defined
        if directory.has_unread_files:  # such a file may define any entry that no other file has defined
            self._obsolete &= self._tokens.keys()
        self._tokens = {name: token for name, token in self._tokens.items() if name in stored or name in defined}
        if view != self._view:
            self._view = view
            self._unsent = {item.name for item in directory.definitions if not item.lacks_token}
            self._refusals.clear()
        self._refusals = {name: item for name, item in self._refusals.items() if name in stored or name in defined}

    async def _attempt(
        self, name: Name, action: str, send: Callable[..., Awaitable[None]], argument: object, now: float
    ) -> bool:
        """Return whether a request succeeded. A refusal is logged once, and delays only the requests for ``name``."""
        logged, retry_at_s = self._refusals.get(name, ("", now))
        if now < retry_at_s:
            return False
        try:
            await send(argument)
        except (ConsulError, ClientError, Overloaded) as error:
            if isinstance(error, Overloaded) and not error.errors:  # only a quota names a field
                raise
            reason = f"cannot {action}: {error.text if isinstance(error, ConsulError) else error.detail}"
            if reason != logged:
                log.warning("service definition refused, will retry: %s", reason)
            self._refusals[name] = (reason, now + REFUSAL_RETRY_S)
            return False
        self._refusals.pop(name, None)
        return True

    async def _register(self, definition: Definition) -> None:
        assert self._view is not None
        assert self._directory is not None
        store = self._transport.store
        name = definition.name
        reason = plan.why_held(store, self._view, self._directory, name.id) if name.kind == "service" else ""
        if reason and not plan.is_registered(store, self._view, name):
            raise ConsulError(409, reason)
        if reason := plan.conflict(store, self._view, definition):
            raise ConsulError(409, reason)
        try:
            await self._transport.register(definition)
        except ConsulError as error:
            if error.status == 403 and not definition.token:
                raise ConsulError(403, f"{error.text} (it is the edge's own): give the definition a `token`") from error
            raise
        if definition.name not in self._unsent:
            log.info("restored %s from %s, because it was removed or replaced", definition.name, definition.file)

    async def _deregister(self, name: Name) -> None:
        assert self._view is not None
        if not plan.is_registered(self._transport.store, self._view, name):
            return
        token = self._tokens.get(name, "")
        try:
            await self._transport.deregister(name, token)
        except (ConsulError, ClientError):  # the token has gone with its file, or was revoked along with the service
            if self.host.is_enabled:
                removal = plan.removal(self._transport.store, self._view.agent, name)
                if await self._transport.correct(removal, "") != "done":
                    raise
            elif token:
                await self._transport.deregister(name, "")
            else:
                raise
        log.info("deregistered %s, which no file defines", name)


def _phase(definition: Definition) -> bool:
    """Return a sort key that puts node checks first, because they also apply to the services that follow."""
    return bool(definition.service_id)


async def _send_all(items: Iterable[T], phase: Callable[[T], object], send: Callable[[T], Awaitable[None]]) -> None:
    """Send the adjacent items of a phase concurrently, so that they share Raft entries. Raises the first error."""
    for _, group in itertools.groupby(items, phase):
        while batch := list(itertools.islice(group, CONCURRENT_REGISTRATIONS_MAX)):
            errors = await asyncio.gather(*map(send, batch), return_exceptions=True)
            for error in errors:
                if error is not None:
                    raise error
