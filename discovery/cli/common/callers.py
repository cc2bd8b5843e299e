"""Name the callers of services. For every command but ``calls``, they are extra information that may be missing."""

import contextlib
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

import click

from discovery.base.system import threads
from discovery.base.text import brief
from discovery.cli.common import decoding, output
from discovery.client import http
from discovery.client.service_names import Service
lazy from discovery.api.schema.responses.calls import Calls, CallView

PATH: Final = http.path("calls")
WAIT_S: Final = 0.8  # a node waits 0.5 s for another one that has just failed
LISTED_MAX: Final = 10
UNKNOWN: Final = "the server did not name the callers; see `discovery calls`"
_DENIALS: Final = {
    "private": "the project is private",
    "other_network": "no shared network",
    "port_not_open": "the port is not open to other hosts",
}
_REASONS: Final = _DENIALS | {"no_instance": "no ready instance", "closed": "nothing listens"}


def read_briefly(client: http.Client, path: str, **query: object) -> http.Response | None:
    """Return the response to a GET request, or ``None`` if none arrives within :data:`WAIT_S`."""
    responses = []

    def fetch(url: str) -> None:
        # This thread may outlive the command's client, so it has its own.
        own = http.Client(client.server_list, client.token, client.timeout_s)
        with own, contextlib.suppress(http.Unreachable, ValueError):
            responses.append(own.get(url))

    threads.run_each(fetch, [http.with_query(path, query)], WAIT_S)
    return responses[0] if responses else None


def note_affected(client: http.Client, services: Iterable[Service]) -> None:
    """Name the callers of services on stderr. Call this after a change, so that it cannot delay that."""
    if wanted := set(services):
        note_selected(client, lambda rows: [row for row in rows if callee(row) in wanted], **narrowing(wanted))


def note_selected(client: http.Client, select: Callable[[list[CallView]], list[CallView]], **query: object) -> None:
    """Like :func:`note_affected`, for the calls that ``select`` returns. It never says that there is no caller."""
    if click.get_current_context().params.get("as_json"):  # no person reads this
        return
    response = read_briefly(client, PATH, **query)
    if (body := decoding.decode_optional(response, Calls)) is None:
        output.hint(UNKNOWN)
        return
    # A caller that finds no instance depends on the service, unlike one that was never let in.
    admitted = [row for row in body.calls if row.connections > _denied(row)]
    by_service: dict[Service, dict[str, CallView]] = {}
    for row in latest_first(select(admitted)):
        by_service.setdefault(callee(row), {}).setdefault(name(row), row)
    for service, latest in sorted(by_service.items())[:LISTED_MAX]:
        names = brief((f"{caller} ({last_seen(row)})" for caller, row in latest.items()), LISTED_MAX)
        output.note(f"note: this affects the callers of {service}: {names}")
    if len(by_service) > LISTED_MAX:
        output.note(f"note: this also affects the callers of {brief(map(str, sorted(by_service)[LISTED_MAX:]))}")
    warn_of_gaps(body, with_uncounted=False)
    if by_service:
        output.hint("not every call is counted; see `discovery calls`")


def _denied(row: CallView) -> int:
    return sum(count for why, count in row.reasons.items() if why in _DENIALS)


def narrowing(services: Collection[Service]) -> dict[str, str | None]:
    """Return the narrowest parameters of one request that covers all these services."""
    first, *others = services
    if any(other.namespace != first.namespace for other in others):
        return {}
    return {"namespace": first.namespace, "service": None if others else first.name}


def warn_of_gaps(body: Calls, *, with_uncounted: bool = True) -> None:
    """Name the hosts whose calls an answer lacks."""
    gaps = {"that did not answer": body.silent_hosts, "whose counts have reached their bound": body.truncated_hosts}
    if with_uncounted:
        gaps["that have no container network, and count nothing"] = body.uncounted_hosts
    for description, hosts in gaps.items():
        if hosts:
            output.warn(f"calls are missing from the hosts {description}: {brief(hosts, LISTED_MAX)}")


def table(rows: Iterable[CallView]) -> str:
    """Format calls. The called address stands for a service that is unknown."""
    cells = []
    for row in rows:
        service = callee(row) if row.service else row.address
        refused = ", ".join(f"{count:,} ({_REASONS.get(why, why)})" for why, count in row.reasons.items())
        hosts = brief(row.hosts, 3)
        cells.append((service, name(row), hosts, row.port, f"{row.connections:,}", last_seen(row), refused or 0))
    return output.table(("SERVICE", "CALLER", "HOSTS", "PORT", "CONNECTIONS", "LAST SEEN", "REFUSED"), cells)


def latest_first(rows: Iterable[CallView]) -> list[CallView]:
    """Sort calls by the time of their last connection."""
    return sorted(rows, key=lambda row: -row.last_seen_ms)


def callee(row: CallView) -> Service:
    """Return the called service."""
    return Service(row.namespace, row.service)


def name(row: CallView) -> str:
    """Name a caller as exactly as its host could."""
    caller = row.caller
    if caller.kind == "service":
        return f"{caller.namespace}/{caller.service}".removesuffix("/")
    hosts = brief(row.hosts)
    return {"host": f"host {hosts}", "container": f"container on {hosts}"}.get(caller.kind, "hidden service")


def last_seen(row: CallView) -> str:
    """Format the age of the last connection in its largest unit."""
    age_s = max(time.time() - row.last_seen_ms / 1000, 0)  # the caller's host has its own clock
    for unit, unit_s in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if age_s >= unit_s:
            return f"{age_s // unit_s:.0f} {unit} ago"
    return f"{age_s:.0f} s ago"
