"""All that an agent knows about one entry of its host. No I/O.

A row has up to two versions of its entry: the *copy* of what the registry has accepted, and a *declared* one, which a
local client has asked for while the registry was out of reach. :mod:`.transitions` has the states and events of a row,
and :mod:`.decisions` says what follows from it. Times are seconds of a monotonic clock.
"""

from collections.abc import Callable
from typing import Final, Literal

import msgspec

from discovery.base.command import Deregister
from discovery.cluster.store import Store
from discovery.host.agent.entries import Entry, Location, Name
from discovery.host.agent.permission import NO_PROOF, Proof
from discovery.host.agent.results import Results

NEVER: Final = -1e18
FOREVER: Final = 1e18
"""JSON has no infinite numbers."""
SILENCE_S_MIN: Final = 15.0
"""The attempts to register an instance can be this far apart whatever its TTL, because each waits for the cluster."""


class Row(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record of one entry. It is a stored format, but a restart discards its times.

    Args:
        copy: the last version that the registry has had; ``None`` once the entry is removed.
        history, created, location: identify that version, also after its removal. A later one may have the same name.
        proof: the permission of the client that has registered it.
        is_awaited: the registry has acknowledged a registration with that proof, and the store may not show it yet.
        undo: the copy, if it was deregistered from another host. That may be the mistake that a restore is meant to
            undo, so the host takes it back if the backup has the entry.
        lost_hold: a copy from before a restore, whose holds have yet to be put back.

        results: those of the checks of :attr:`entry`.
        is_doubted: the registry may be wrong about the entry, so the host's callers get what the row says.
        is_stopped: a local client has asked for the removal of the copy.
        renewed_s: when the client of a doubted entry has last tried to renew its lease.
        is_served: that was within the TTL. It stays false if the client returned only after contact did, because an
            operator may have deregistered the instance.
        is_distrusted: it is a container whose address may be another's by now.
        is_presumed: the only reason for that is a long stop of the agent. Its host has not rebooted.
        changed_s: when the last undelivered request or the distrust began. Earlier requests do not count.
        stored_s: when the registry got the entry from the host. That can be long after contact, as on a full disk.

        must_remove: the registry must remove the copy. That precedes the delivery of ``declared``.
        stop: the client's own request for that, if the cluster needs it to tell a clean stop from a loss.
        own_removal: whether the host has sent that removal itself, or has passed on a client's without a response.
        declared: what the registry should have in the end.
        write_proof: the permission of the client that has last asked for ``must_remove`` or ``declared``.
        revision: that of the store on which the write is based. A later deregistration overrules ``declared``.
        sent: an earlier declared version of a Consul service, which the cluster may have committed without a response.
        is_new_process: ``declared`` is not the process that the registry has lost, so the drains of that one end.
        is_status: ``declared`` is the copy with another status.
        is_conditional: the client needs the cluster's own response, so it repeats the request.
        lapses_s: when a status that is left to its client stops counting, even if another outage has begun.
    """

    name: Name

    copy: Entry | None = None
    history: str = ""
    created: int = 0
    location: Location | None = None
    proof: Proof = NO_PROOF
    is_awaited: bool = False
    undo: Entry | None = None
    lost_hold: Entry | None = None

    results: Results = {}
    is_doubted: bool = False
    is_stopped: bool = False
    renewed_s: float = NEVER
    is_served: bool = False
    is_distrusted: bool = False
    is_presumed: bool = False
    changed_s: float = NEVER
    stored_s: float = NEVER

    must_remove: bool = False
    stop: Deregister | None = None
    own_removal: Literal["", "sent", "unanswered"] = ""
    declared: Entry | None = None
    write_proof: Proof = NO_PROOF
    revision: int = 0
    sent: Entry | None = None
    is_new_process: bool = False
    is_status: bool = False
    is_conditional: bool = False
    lapses_s: float = FOREVER

    @property
    def entry(self) -> Entry | None:
        """The version that runs on the host."""
        return self.declared or (None if self.must_remove else self.copy)

    @property
    def entry_proof(self) -> Proof:
        """The permission to register :attr:`entry`."""
        return self.proof if self.declared is None else self.write_proof

    @property
    def is_container(self) -> bool:
        """Whether its latest version is a container."""
        latest = self.declared or self.copy
        return latest is not None and latest.is_container

    def may_be_rival(self, source: str) -> bool:
        """Return whether a request may be from a process that its entry has replaced. Only the cluster knows those."""
        record = None if self.entry is None else self.entry.instance
        registrant = None if record is None else record.registrant
        return registrant is not None and registrant.has_rivals and registrant.source != source

    @property
    def is_owed(self) -> bool:
        """Whether the registry lacks a registration or a removal."""
        return self.must_remove or self.declared is not None

    @property
    def is_vacant(self) -> bool:
        """Whether it only remembers an entry, or waits for one."""
        return not (self.copy or self.is_owed or self.lost_hold)

    @property
    def is_settled(self) -> bool:
        """Whether the host has nothing to show or to send for it."""
        if self.is_doubted or self.lost_hold is not None:
            return False
        return not self.results or all(result.source in ("store", "host") for result in self.results.values())

    @property
    def is_withdrawn(self) -> bool:
        """Whether the agent has promised a Consul client the removal of the copy."""
        return self.must_remove and self.name.kind != "instance"

    @property
    def follows_removal(self) -> bool:
        """Whether a registration would follow a local client's deregistration."""
        return self.is_stopped and (self.must_remove or self.copy is None)

    @property
    def is_left_to_client(self) -> bool:
        """Whether ``declared`` is a status that must not replace a stored one.

        Its client may since have given another agent the stored status again, which no revision would show.
        """
        return self.is_status and self.is_conditional

    @property
    def has_unreported_failure(self) -> bool:
        """Whether the agent has accepted a deregistration or a failing report that the registry lacks."""
        return self.is_withdrawn or any(result.is_unreported_failure for result in self.results.values())

    def differs_from(self, old: Row) -> bool:
        """Return whether it has a change that must be shown and saved. A repeated request makes none."""
        # Most changes are to these two, and the rest takes longer to compare.
        return (self.copy, self.proof) != (old.copy, old.proof) or self._lasting_fields != old._lasting_fields

    @property
    def _lasting_fields(self) -> object:
        results = [(id, result.status, result.source == "pending") for id, result in self.results.items()]
        stored = self.history, self.created, self.undo, self.lost_hold
        observed = results, self.is_stopped, self.is_served, self.is_distrusted
        removal = self.must_remove, self.stop, self.own_removal, self.revision
        declared = self.declared, self.write_proof, self.sent, self.is_new_process, self.is_status, self.is_conditional
        return stored, observed, removal, declared

    def is_alive(self, now: float) -> bool:
        """Return false if only a client's heartbeats keep the entry alive, and none has come in time."""
        entry = self.entry
        assert entry is not None
        ttl_s = entry.ttl_ms / 1000
        if self.declared is not None:
            ttl_s = max(ttl_s, SILENCE_S_MIN)
        return not entry.is_renewed_by_client or now - self.renewed_s < ttl_s

    def is_remnant(self, stored: Entry, store: Store) -> bool:
        """Return whether a stored entry is the last copy, and not a later entry of the same name."""
        if self.history == store.history:
            return stored.created <= self.created
        return self.created > 0 and stored.is_from_backup(store)


class Situation(msgspec.Struct, frozen=True):
    """What the decisions about a row depend on, besides the row and the stored entry.

    Args:
        or_default: gives an entry that has no proof that of an open cluster, if the cluster has no tokens.
        contact_s: since when the store has been current and has shown the agent alive; :data:`FOREVER` if it does not.
        resumed_s: when the process started, or continued after a pause.
        was_absent: earlier check results do not count, because that took so long. It ends with the next contact.
        distrust: why the containers from before the start of this process are distrusted, until the first contact.
    """

    store: Store
    agent: str
    or_default: Callable[[Proof], Proof]
    now: float
    contact_s: float
    resumed_s: float
    was_absent: bool
    distrust: Literal["", "long stop", "reboot"]

    @property
    def in_contact(self) -> bool:
        """Whether the store is current and shows the agent alive."""
        return self.contact_s != FOREVER
