"""The rule that says which process holds an instance, in every API. No I/O.

The latest registration holds the ID. For example, a process on host A registers ``web``, and its successor on host B
registers ``web`` with another address. A is now a *rival*: its heartbeats, statuses and deregistration no longer count.
Everybody else is accepted, because an operator or a registrar may call from anywhere.

Most clients name no lease, so a process is recognized by its *source*, which is where its requests come from.
``docs/reference/holders.md`` has the table of requests and responses.
"""

from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import NoteRival, Register, Sender
from discovery.base.model import Instance, InstanceRecord, Registrant, Rival
from discovery.base.traffic.holds import own

Renewal = Literal["renew", "register", "replaced"]
"""What follows from a heartbeat: it counts, its client must register again, or its client must leave the ID alone."""

_Endpoint = Instance | Rival | NoteRival  # each has addresses and ports

UNKNOWN: Final = Registrant("")
"""Stands in for the registrant of an instance that has none."""


class Holders(NamedTuple):
    """A stored instance with the processes that have claimed its ID.

    Attributes:
        rivals: the oldest first.
        ttl_ms: that of the instance's lease, or 0.
    """

    record: InstanceRecord
    rivals: tuple[Rival, ...]
    ttl_ms: int

    def rival_of(self, sender: Sender, lease: int = 0) -> Rival | None:
        """Return the rival that has sent a request, or ``None`` if it may be from the holder or from an operator."""
        registrant = self.record.registrant or UNKNOWN
        if sender.stamp and sender.stamp == registrant.stamp:
            return None
        # If two processes share a source, only a lease or a timestamp tells them apart.
        is_shared = sender.source == registrant.source
        for rival in self.rivals:
            # Another source's timestamp from the holder's source shows one client whose source varies.
            has_its_stamp = 0 != sender.stamp == rival.stamp and not (is_shared and rival.source != sender.source)
            if has_its_stamp or 0 != lease == rival.lease:
                return rival
        if is_shared and not lease and not 0 < sender.stamp < registrant.stamp:
            return None
        return next((rival for rival in reversed(self.rivals) if rival.source == sender.source != ""), None)

    def on_heartbeat(self, sender: Sender) -> Renewal:
        """Judge a heartbeat that names no lease."""
        registrant = self.record.registrant or UNKNOWN
        if registrant.doubt == "outdated":
            return "register"
        if self.rival_of(sender) is not None:
            return "replaced"

        is_stranger = "" != registrant.source != sender.source
        if sender.stamp and registrant.stamp:
            lacks_registration = sender.stamp > registrant.stamp or (is_stranger and sender.stamp < registrant.stamp)
            return "register" if lacks_registration else "renew"
        return "register" if registrant.doubt and is_stranger else "renew"

    def is_replaced(self, sender: Sender, now_ms: int) -> bool:
        """Return whether a rival asks to change or remove the instance.

        A rival that is gone must not lock out an operator on its host, so it counts only for a while.
        """
        rival = self.rival_of(sender)
        return rival is not None and not has_lapsed(rival, self.ttl_ms, now_ms)

    def refuses(self, command: Register, sender: Sender, now_ms: int) -> bool:
        """Return whether a registration must leave the instance to its holder.

        One that offers a ready instance is accepted, because it may be a rollback to a rival's host.
        """
        record = self.record
        registrant = record.registrant or UNKNOWN
        spec = command.instance
        if offers_instance(command) or _names_lease(record, command) or registrant.doubt == "outdated":
            return False

        is_moved = has_moved(record.spec, spec)
        rival = next((rival for rival in self.rivals if _is_rival(rival, sender, spec)), None)
        is_from_elsewhere = sender.source != registrant.source
        if not sender.can_wait:
            # It needs a lease, and may be a registrar, or the next process on the rival's host.
            return rival is not None and is_from_elsewhere and self._may_live(rival, now_ms)
        if rival is not None:
            return is_moved or is_from_elsewhere
        return is_moved and own(record.spec).status == "ready"

    def after_note(self, note: NoteRival, now_ms: int) -> tuple[Rival, ...]:
        """Return the rivals after one of them was heard, or has stopped."""
        sender = note.sender
        if note.addresses:
            known = next((rival for rival in self.rivals if _is_rival(rival, sender, note)), None)
        else:
            known = self.rival_of(sender, note.lease)
        if known is None and note.has_left:
            return self.rivals

        rival = known or Rival(sender.source, note.addresses, note.ports, 0, note.lease, now_ms, now_ms)
        is_return = rival.has_left and not note.has_left
        since_ms = now_ms if is_return else rival.since_ms
        stamp = sender.stamp or rival.stamp
        rival = replace(rival, stamp=stamp, since_ms=since_ms, heard_ms=now_ms, has_left=note.has_left)
        return with_rival(tuple(each for each in self.rivals if each is not known), rival)

    def needs_note(self, sender: Sender, lease: int, now_ms: int) -> bool:
        """Return whether a refused heartbeat is worth a write. One for each TTL shows that its process lives."""
        rival = self.rival_of(sender, lease)
        return rival is None or now_ms - rival.heard_ms >= _note_interval_ms(self.ttl_ms)

    def live_rivals(self, now_ms: int) -> list[Rival]:
        """Return the rivals that still claim the ID."""
        return [rival for rival in self.rivals if rival.heard_ms > rival.since_ms and self._may_live(rival, now_ms)]

    def _may_live(self, rival: Rival, now_ms: int) -> bool:
        return not rival.has_left and now_ms - rival.heard_ms < 3 * _note_interval_ms(self.ttl_ms)


def offers_instance(command: Register) -> bool:
    """Return whether a registration is meant to take the ID, rather than to report a failure or a shutdown."""
    is_deliberate = command.if_revision is not None or command.sender is None or command.sender.is_new
    return is_deliberate or not command.status_given or command.instance.status == "ready"


def is_successor(record: InstanceRecord, command: Register, sender: Sender) -> bool:
    """Return whether a registration is from another process. Another source alone does not show that."""
    if _names_lease(record, command):
        return False
    if has_moved(record.spec, command.instance):
        return True
    registrant = record.registrant or UNKNOWN
    is_other_run = sender.is_new or bool(command.join) or sender.stamp != registrant.stamp
    return is_other_run and registrant.source not in ("", sender.source)


def is_restart(record: InstanceRecord | None, command: Register, sender: Sender, *, replaces_status: bool) -> bool:
    """Return whether a registration shows that the holder's process was restarted, which ends its drains."""
    if sender.is_new:
        return True
    if record is None or _names_lease(record, command):
        return False
    is_moved = has_moved(record.spec, command.instance)
    if replaces_status:
        return is_moved or bool(command.join)
    # An operator may have moved a permanent instance, and no process belongs to that.
    has_process = bool(record.lease or record.spec.node)
    return has_process and is_moved and (record.registrant or UNKNOWN).source not in ("", sender.source)


def starts_afresh(record: InstanceRecord | None, command: Register, sender: Sender | None) -> bool:
    """Return whether a registration without a status must not inherit that of the process before it.

    That process may have been stopping, and can no longer remove the instance.
    """
    if record is None or sender is None:
        return False
    return is_restart(record, command, sender, replaces_status=record.spec.status_is_reported)


def after_registration(
    old: InstanceRecord | None, rivals: tuple[Rival, ...], command: Register, sender: Sender, now_ms: int
) -> tuple[Registrant, tuple[Rival, ...]]:
    """Return the registrant and the rivals of an instance after an accepted registration."""
    spec = command.instance
    previous = None if old is None else old.registrant
    if old is None or previous is None:
        rivals = rivals and _without_sender(rivals, command, sender, now_ms)
        return Registrant(sender.source, sender.stamp, bool(rivals)), rivals

    if not is_successor(old, command, sender):
        if sender.source == previous.source:
            return Registrant(sender.source, sender.stamp, bool(rivals)), rivals
        rivals = tuple(rival for rival in rivals if rival.source != sender.source)
        # An operator may repeat the registration of a service, whose own requests must still be recognized.
        is_by_other = is_own_address(previous.source, spec) and not is_own_address(sender.source, spec)
        return Registrant(previous.source if is_by_other else sender.source, sender.stamp, bool(rivals)), rivals

    replaced = as_rival(old, now_ms)
    own_entry = next((rival for rival in rivals if _is_rival(rival, sender, spec)), None)
    if own_entry is not None and not (own_entry.has_left or sender.is_new or has_lapsed(own_entry, 0, now_ms)):
        replaced = replace(replaced, since_ms=own_entry.since_ms)  # the two take the ID from each other
    rivals = with_rival(_without_sender(rivals, command, sender, now_ms), replaced)
    # A backup may lack further processes, so its doubt passes on.
    return Registrant(sender.source, sender.stamp, bool(rivals), "restored" if previous.doubt else ""), rivals


def _without_sender(rivals: tuple[Rival, ...], command: Register, sender: Sender, now_ms: int) -> tuple[Rival, ...]:
    """Drop the rivals that may be the registering process itself, and those that have left long ago."""
    spec = command.instance
    is_other_run = sender.is_new or bool(command.join or sender.stamp)
    kept = []
    for rival in rivals:
        is_sender = _is_rival(rival, sender, spec) or not (is_other_run or has_moved(rival, spec))
        if not is_sender and not (rival.has_left and has_lapsed(rival, 0, now_ms)):
            kept.append(rival)
    return tuple(kept)


def is_own_address(source: str, spec: Instance) -> bool:
    """Return whether the client at a source registers itself or its host, and so is no registrar."""
    return any(word in spec.addresses for word in source.split())


def as_rival(record: InstanceRecord, now_ms: int, *, has_left: bool = False) -> Rival:
    """Return the holder of an instance as it is remembered after it has lost the ID."""
    registrant = record.registrant or UNKNOWN
    spec = record.spec
    is_probed = not record.lease and bool(spec.node or spec.checks)
    endpoint = spec.addresses, spec.ports
    return Rival(registrant.source, *endpoint, registrant.stamp, record.lease, now_ms, now_ms, has_left, is_probed)


def with_rival(rivals: tuple[Rival, ...], rival: Rival) -> tuple[Rival, ...]:
    """Add a rival, in place of an earlier run of the same process, and forget the oldest if there are too many."""
    if not (rival.source or rival.stamp or rival.lease):  # nothing would recognize it
        return rivals
    others = (each for each in rivals if each.source != rival.source or has_moved(each, rival))
    return (*others, rival)[-limits.RIVALS_PER_INSTANCE_MAX :]


def has_lapsed(rival: Rival, ttl_ms: int, now_ms: int) -> bool:
    """Return whether a rival is taken for dead. Silence does not show that for one that sends no heartbeats."""
    if rival.is_probed and not rival.has_left:
        return False
    return now_ms - rival.heard_ms >= max(limits.RIVAL_SILENCE_MS, 2 * ttl_ms)


def _note_interval_ms(ttl_ms: int) -> int:
    return min(ttl_ms or limits.LEASE_TTL_MS_DEFAULT, limits.RIVAL_SILENCE_MS // 4)


def _names_lease(record: InstanceRecord, command: Register) -> bool:
    return record.lease != 0 and record.lease in (command.holder, command.join)


def has_moved(old: _Endpoint, new: _Endpoint) -> bool:
    """Return whether two registrations differ in where they take calls."""
    return old.addresses != new.addresses or old.ports != new.ports


def _is_rival(rival: Rival, sender: Sender, endpoint: _Endpoint) -> bool:
    """Return whether a registration is from a rival. One that was only heard has no known address."""
    return rival.source == sender.source and not (rival.addresses and has_moved(rival, endpoint))
