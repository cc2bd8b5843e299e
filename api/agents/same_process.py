"""Find out whether a process has outlived its instance, where its registration cannot show that.

The store applies the rule (:func:`discovery.base.traffic.holds.is_same_process`). Agents and heartbeats can know more
than the store does, and the command ``ExpectReturn`` tells it.
"""

from discovery.base.command import ExpectReturn
from discovery.base.model import Instance
from discovery.base.reserved_keys import core_keys
from discovery.base.traffic import holds
from discovery.cluster.store import Store
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction


def before_restoration(store: Store, correction: Correction) -> list[ExpectReturn]:
    """Return the command, if any, with which an agent vouches for the process of an instance that it restores."""
    record = correction.entry.instance
    if correction.action != "restore" or record is None:
        return []
    if record.lease and record.spec.checks is None:  # the lease says as much, unless a check may have removed it
        return []
    names = entries.location_of(record.spec)
    absence = store.absence(*names)
    if absence is None or absence.host not in ("", record.spec.agent) or is_successor(store, correction):
        return []
    return [ExpectReturn(*names)]


def has_restarted(store: Store, recorded: Instance, *, is_consul: bool) -> bool:
    """Return whether another process than the recorded one has registered since the restore. It may have left again."""
    stored = store.instance(*entries.location_of(recorded))
    process = holds.process_of(recorded)
    if process and stored is not None:  # a client with a stamp names no lease
        return process != holds.process_of(stored.spec)
    events = store.events(namespace=recorded.namespace, service=recorded.service)
    own_events = (event for event in events if event.id == recorded.id and event.revision > store.base)
    if is_consul:  # it is the same process until its client deregisters it
        return any(event.kind == "deregistered" for event in own_events)
    return any(event.is_new_process for event in own_events)


def is_successor(store: Store, correction: Correction) -> bool:
    """Return whether an entry is the successor of the absent instance to which the store's drains belong."""
    if correction.is_new_process:
        return True
    record = correction.entry.instance
    if not correction.is_inherited or record is None:
        return False
    names = entries.location_of(record.spec)
    key = store.key(core_keys.key(core_keys.HOLDS, *names))
    if key is None or store.intent(*names).absence is None:
        return False
    # The backup lacks this registration. Had the same process returned, it would show the holds.
    return record.create_revision > key.create_revision and record.spec.declared is None
