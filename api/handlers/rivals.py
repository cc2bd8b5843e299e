"""List the live processes that compete for an instance ID, for ``status`` and ``explain``."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from discovery.api.request import senders
from discovery.api.request.context import Call
from discovery.api.schema.responses.rivals import RivalView
from discovery.base import limits
from discovery.base.model import Instance, Rival

LISTED_MAX: Final = 100
OVERLAP_MS_MAX: Final = 60_000
"""Two processes overlap in every rolling restart. They compete after this long, or after two TTLs."""


def of_service(call: Call, namespace: str, service: str) -> list[RivalView]:
    """Return the rivals for the instances of a service."""
    names = (each for each in _recently_heard(call) if each[:2] == (namespace, service))
    return list(islice(_views(call, names, is_lasting=False), LISTED_MAX))


def lasting(call: Call) -> list[RivalView]:
    """Return the rivals that have outlasted a restart, in the services that the client may read."""
    names = (each for each in _recently_heard(call) if call.can_read(*each[:2]))
    return list(islice(_views(call, names, is_lasting=True), LISTED_MAX))


def _recently_heard(call: Call) -> Iterator[tuple[str, str, str]]:
    return call.store.rivals.heard_since(senders.now_ms() - limits.RIVAL_SILENCE_MS)


def _views(call: Call, instances: Iterable[tuple[str, str, str]], *, is_lasting: bool) -> Iterator[RivalView]:
    now_ms = senders.now_ms()
    for names in instances:
        record = call.store.instance(*names)
        if record is None:
            continue
        holders = call.store.holders(record)
        overlap_ms = min(OVERLAP_MS_MAX, 2 * holders.ttl_ms or OVERLAP_MS_MAX) if is_lasting else 0
        for rival in holders.live_rivals(now_ms):
            duration_ms = rival.heard_ms - rival.since_ms
            if duration_ms >= overlap_ms:
                source = rival.source.removesuffix(senders.OPERATOR)
                yield RivalView(*names, source, _endpoint(rival), _endpoint(record.spec), duration_ms / 1000)


def _endpoint(process: Instance | Rival) -> str:
    """Return the first address with the first port."""
    if not process.addresses:
        return ""
    address = process.addresses[0]
    if not process.ports:
        return address
    host = f"[{address}]" if ":" in address else address
    return f"{host}:{process.ports[0].port}"
