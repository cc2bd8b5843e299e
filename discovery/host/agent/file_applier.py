"""Make the registry agree with an agent's service files.

For example, an operator deletes ``web.toml`` and adds ``db.toml`` while no node is reachable. A single attempt to apply
that would fail. :class:`FileApplier` instead compares the files with the store in repeated passes, so the first pass
after the outage registers ``db`` and deregisters ``web``. Until then, the host's callers see what the files say.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from msgspec.structs import replace

from discovery.base.conditions import Condition
from discovery.base.errors import ClientError, ConfigError, NotApplied, OutcomeUnknown, Overloaded, RegistryError
from discovery.base.system.tasks import wait_for_event
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.fields import ConsulError
from discovery.host.agent import client_requests, transitions, versions
from discovery.host.agent.entries import Entry, Name
from discovery.host.agent.files import plan, registration
from discovery.host.agent.files.model import Definition, Directory
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.transport import REFUSAL_RETRY_S, Transport, send_all
from discovery.host.checks.scripts import Scripts

logger: Final = logging.getLogger(__name__)

SETTLING_POLL_S: Final = 1.0
SCAN_INTERVAL_S: Final = 300.0
"""Regular scans find a registration that timed out, but was still applied after its file had been removed."""
RELOAD_WAIT_S: Final = 10.0


class FileApplier:
    """The service files of one agent. Each pass calls :meth:`read_if_due`, and then :meth:`apply`.

    Args:
        load: reads the directory, given whether the reload is automatic; called in a thread. ``None`` without one.
        scripts: receives the commands of script checks.
        allowlist: admits the checks that the files declare during an outage.
    """

    def __init__(
        self,
        load: Callable[[bool], Directory] | None,
        host: RecordKeeper,
        transport: Transport,
        scripts: Scripts,
        allowlist: Allowlist,
    ) -> None:
        self._load = load
        self._host = host
        self._transport = transport
        self._scripts = scripts
        self._allowlist = allowlist
        self._declared_from: Directory | None = None  # the reading that the view shows during an outage
        self._declared: dict[Name, Definition] = {}  # the services that it shows
        self._directory = Directory()
        self._basis: plan.Basis | None = None
        self._unsent: set[Name] = set()  # the definitions that the registry has not accepted in their current form
        self._obsolete: set[Name] = set()  # registered from this agent's files, but no longer defined in them
        self._scan_at_s = self._read_at_s = 0.0
        self._tokens: dict[Name, str] = {}  # kept after a definition is removed, because deregistering it needs them
        self._refusals: dict[Name, tuple[str, float]] = {}  # the logged reason, and when to try again
        self._reload_requested = False
        self._is_automatic = True  # false if an operator has asked for the next reload
        self._reloaded = asyncio.Event()
        self.has_files = load is not None
        scripts.complete = not self.has_files
        self.reload()

    def reload(self, *, is_automatic: bool = False) -> None:
        """Read the directory again soon.

        Args:
            is_automatic: a file has changed, and may still be being written. Only changed definitions are sent.
        """
        if not self.has_files:
            self._reloaded.set()
            return
        self._reloaded.clear()
        self._reload_requested = True
        self._is_automatic &= is_automatic
        self._host.wake()

    async def wait_reloaded(self) -> None:
        """Wait until the directory has been read and, unless there is an outage, applied.

        Raises:
            ConfigError: a file is invalid, or a definition was refused.
            OutcomeUnknown: the reload is still in progress.
        """
        if not await wait_for_event(self._reloaded, RELOAD_WAIT_S):
            raise OutcomeUnknown("timed out waiting for the service files to be applied; see the log")
        if self._directory.errors:
            raise ConfigError(f"reloaded, except for an invalid file: {self._directory.errors[0]}")
        if self._refusals:
            reason, _ = next(iter(self._refusals.values()))
            raise ConfigError(f"reloaded, but {reason}")

    def error_count(self) -> int:
        """Return the number of errors in the files, plus the requests for them that the registry has refused."""
        return len(self._errors())

    def _errors(self) -> list[str]:
        refused = [reason for reason, _ in self._refusals.values()]
        return [*self._directory.errors, *refused]

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if a service file is invalid, or the registry refuses what it defines."""
        if errors := self._errors():
            what = f"cannot register everything in its service files: {errors[0]}"
            yield Condition("service_files", what, "correct the file or the token; the daemon's log has all errors")

    @property
    def is_starting(self) -> bool:
        """Whether there are files, and no pass has compared their last reading with the registry."""
        return self.has_files and self._basis is None

    def end_pass(self) -> None:
        """Let those who wait for a reload continue, unless another one has been requested."""
        if not self._reload_requested:
            self._reloaded.set()

    async def read_if_due(self) -> None:
        """Read the directory if a reload was requested, or a file may still be being written."""
        is_settling = self._directory.is_settling
        now = asyncio.get_running_loop().time()
        is_due = self._reload_requested or (is_settling and now >= self._read_at_s + SETTLING_POLL_S)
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
        before = self._directory
        self._directory = directory
        if is_automatic:
            if (directory.definitions, directory.errors) == (before.definitions, before.errors):
                return
            old = {item.name: item for item in before.definitions}
            self._unsent |= {item.name for item in directory.definitions if item != old.get(item.name)}
            self._refusals = {name: (logged, 0.0) for name, (logged, _) in self._refusals.items()}
            self._scan_at_s = 0.0
        else:
            self._basis = None
        logger.info("read %d definitions from the service files", len(directory.written))
        self._tokens = dict.fromkeys(directory.former, "") | self._tokens
        self._tokens |= {name: item.token for item in directory.definitions for name in item.names}
        self._scripts.complete = False
        self._scripts.replace(directory.scripts)

    # During an outage

    async def show_in_outage(self) -> None:
        """Show the files to the host's callers, in place of what the registry has from them."""
        directory = self._directory
        if directory is not self._declared_from:
            await self._declare(directory)
        rows = self._host.record.rows.values()
        copies = ((row.name, row.copy) for row in rows if row.copy is not None and row.declared is None)
        self._host.publisher.hide(plan.outdated(copies, directory, self._tokens))

    def end_outage(self) -> None:
        """Show the registry again, because it has the files."""
        self._keep_declared({})
        self._declared_from = None
        self._host.publisher.hide(set())

    async def _declare(self, directory: Directory) -> None:
        """Declare the services that differ from the registry's."""
        host = self._host
        is_loaded = not host.record.is_ahead_of(self._transport.store)
        may_declare = host.is_cut_off and host.is_registered and is_loaded
        declared = {}
        for definition in directory.definitions:
            if definition == self._declared.get(definition.name):
                declared[definition.name] = definition
            elif may_declare and definition.name.kind == "service":
                if self._declare_service(directory, definition):
                    declared[definition.name] = self._declared[definition.name] = definition
                await asyncio.sleep(0)
        self._keep_declared(declared)
        if may_declare:
            self._declared_from = directory

    def _declare_service(self, directory: Directory, definition: Definition) -> bool:
        host = self._host
        before = host.draft(definition.name)
        entry = self._rehearse(directory, definition)
        if entry is None or (before.copy is not None and versions.is_same_service(before.copy, entry)):
            return False
        after = replace(before, declared=entry)
        is_own = entry.belongs_to(host.record.agent) and host.has_addresses(after, self._transport.describe().address)
        proof = host.proofs.of_file(definition.token)
        return is_own and client_requests.declare(host, before, after, proof, host.clock())

    def _keep_declared(self, kept: dict[Name, Definition]) -> None:
        record = self._host.record
        for name in self._declared.keys() - kept.keys():
            row = record.row(name)
            if row.declared is not None and row.declared.is_from_file:
                record.put(transitions.undeclared(row, self._host.situation()))
        self._declared = kept
        self._host.changed()

    def _rehearse(self, directory: Directory, definition: Definition) -> Entry | None:
        """Return the entry for a service, or ``None`` if it must wait for the cluster."""
        store = self._host.view.store
        agent = self._transport.describe()
        basis = plan.Basis.of(store, agent)
        if definition.lacks_token or plan.why_deferred(store, basis, directory, definition.service_id):
            return None
        if plan.released(store, basis, [definition]):
            return None
        access = self._host.proofs.access_of_file(definition.token)
        try:
            return registration.rehearse(store, definition, agent, self._allowlist, access)
        except ConsulError, RegistryError:
            return None  # the first pass after the outage reports it

    # In contact

    async def apply(self, now: float) -> None:
        """Register and remove whatever is due. Raises RegistryError during an outage."""
        directory = self._directory
        has_work = self._basis is None or self._unsent or self._obsolete or now >= self._scan_at_s
        if has_work and self._host.is_cut_off:  # waiting for a timeout would delay the next reading of the files
            raise NotApplied("the cluster is out of reach")
        transport = self._transport
        definitions = directory.definitions
        basis = plan.Basis.of(transport.store, transport.agent())
        if basis != self._basis or now >= self._scan_at_s:
            await self._scan(directory, basis)
            self._scan_at_s = now + SCAN_INTERVAL_S

        due = [item for item in definitions if self._is_due(basis, item)]
        released = plan.released(transport.store, basis, due)
        due = [item for item in due if item.name in self._unsent or item.service_id not in released]
        await send_all(sorted(due, key=_phase), _phase, lambda item: self._send(item, now))
        await self._remove_obsolete(basis, now)
        self._scripts.complete = True

    async def _remove_obsolete(self, basis: plan.Basis, now: float) -> None:
        transport = self._transport
        directory = self._directory
        outdated = {item.service_id for item in directory.definitions if item.name in self._unsent}
        for name in sorted(self._obsolete, reverse=True):  # services first, so that none is left without its checks
            service_id = plan.checked_service(transport.store, basis, name)
            if service_id in outdated or Name("service", service_id or "") in self._obsolete:
                continue  # the service keeps this check until its new definition or its removal is accepted
            if service_id and plan.why_deferred(transport.store, basis, directory, service_id):
                continue
            if await self._attempt(name, f"deregister {name}, which no file defines", self._deregister, name, now):
                self._obsolete.discard(name)
                self._tokens.pop(name, None)

    def _is_due(self, basis: plan.Basis, definition: Definition) -> bool:
        store = self._transport.store
        return definition.name in self._unsent or not all(plan.is_registered(store, basis, n) for n in definition.names)

    async def _send(self, definition: Definition, now: float) -> None:
        name = definition.name
        if await self._attempt(name, f"register {name} from {definition.file}", self._register, definition, now):
            self._unsent.discard(name)

    async def _scan(self, directory: Directory, basis: plan.Basis) -> None:
        """Find the stored entries that no file defines. If the basis has changed, mark every definition as unsent."""
        await self._transport.catch_up()
        stored: set[Name] = set()
        for page in plan.registered_names(self._transport.store, basis.agent):
            stored.update(page)
            await asyncio.sleep(0)
        defined = {name for definition in directory.definitions for name in definition.names}
        self._obsolete = stored - defined
        if directory.has_unread_files:  # such a file may define any entry that no other file has defined
            self._obsolete &= self._tokens.keys()
        for name in {*self._tokens, *self._refusals} - stored - defined:
            self._tokens.pop(name, None)
            self._refusals.pop(name, None)
        if basis != self._basis:
            self._basis = basis
            self._unsent = {item.name for item in directory.definitions if not item.lacks_token}
            self._refusals.clear()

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
                logger.warning("service definition refused, will retry: %s", reason)
            self._refusals[name] = (reason, now + REFUSAL_RETRY_S)
            return False
        self._refusals.pop(name, None)
        return True

    async def _register(self, definition: Definition) -> None:
        assert self._basis is not None
        store = self._transport.store
        name = definition.name
        reason = plan.why_deferred(store, self._basis, self._directory, name.id) if name.kind == "service" else ""
        if reason and not plan.is_registered(store, self._basis, name):
            raise ConsulError(409, reason)
        try:
            await self._transport.register(definition)
        except ConsulError as error:
            if error.status == 403 and not definition.token:
                raise ConsulError(403, f"{error.text} (it is the edge's own): give the definition a `token`") from error
            raise
        if definition.name not in self._unsent:
            logger.info("restored %s from %s, because it was removed or replaced", definition.name, definition.file)

    async def _deregister(self, name: Name) -> None:
        assert self._basis is not None
        if not plan.is_registered(self._transport.store, self._basis, name):
            return
        token = self._tokens.get(name, "")
        try:
            await self._transport.deregister(name, token)
        except ConsulError, ClientError:  # the token has gone with its file, or was revoked along with the service
            removal = plan.removal(self._transport.store, self._basis.agent, name)
            if await self._transport.correct(removal, "") != "done":
                raise
        logger.info("deregistered %s, which no file defines", name)


def _phase(definition: Definition) -> bool:
    """Return a sort key that puts node checks first, because they also apply to the services that follow."""
    return bool(definition.service_id)
