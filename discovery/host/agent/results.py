"""The results of an entry's checks as its host knows them, by check ID. No I/O."""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.catalog_records import EXPIRED, UNPROVEN, CheckRecord
from discovery.base.traffic import health, holds
from discovery.base.traffic.health import CheckStatus
from discovery.host.agent.entries import Entry

NATIVE: Final = ""
"""The check ID for an instance of ``/api/v1``. The store has one result for all its checks, and so has the host."""

Source = Literal["store", "host", "pending", "replayed"]
"""Who knows a result. ``store``: it was read from the registry. ``host``: it is from a probe, or from a client's report
that the registry has acknowledged. ``pending``: the registry lacks it. ``replayed``: the agent has delivered a report
late. The registry started the TTL only then, so the agent must report when the TTL has really run out."""


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last known result of a check. It is a stored format.

    Args:
        at_s: when its TTL began.
        ttl_s: 0 for an active check.
        stored, revision: the status that the registry has, and the revision of that.
        probed_revision: the revision for which the host has last asked for a new probe.
        heard_s: when the request or probe began that gave this process the result; 0 if none did.
    """

    status: CheckStatus
    output: str = ""
    source: Source = "store"
    at_s: float = 0.0
    ttl_s: float = 0.0
    stored: CheckStatus = "critical"
    revision: int = 0
    probed_revision: int = -1
    heard_s: float = 0.0

    @property
    def is_unreported_failure(self) -> bool:
        """Whether it is a failure that the registry lacks."""
        return self.source == "pending" and self.status == "critical"

    def needs_probe(self, *, in_contact: bool) -> bool:
        """Return whether it is that of an active check which has none yet, or whose stored result differs."""
        is_unclear = self.output == UNPROVEN or (in_contact and self.status != self.stored)
        return is_unclear and not self.ttl_s and self.probed_revision != self.revision


Results = dict[str, Result]


def of(entry: Entry, agent: str, now: float, source: Source = "store") -> Results:
    """Return the results that an entry itself has for the checks that its host maintains."""
    record = entry.instance
    heard_s = 0.0 if source == "store" else now
    if record is not None and record.spec.checks is not None:
        own_status = "not_ready" if holds.own(record.spec).status == "not_ready" else "ready"
        status = health.as_check(own_status, record.spec.warning)
        return {NATIVE: Result(status, "", source, now, stored=status, revision=record.mod_revision, heard_s=heard_s)}
    found = {}
    for check in entry.checks:
        if catalog_records.is_maintained_by(check, agent):
            ttl_s = check.ttl_ms / 1000 if check.kind == "ttl" else 0.0
            found[check.id] = Result(
                check.status, check.output, source, now, ttl_s, check.status, check.modify, heard_s=heard_s
            )
    return found


def carried_over(results: Results, before: Entry | None, after: Entry | None) -> Results:
    """Return the results of one version of an entry that hold for another, which has the same checks."""
    if not results or before is None or after is None:
        return {}
    old = _definitions(before)
    new = _definitions(after)
    return {id: result for id, result in results.items() if old[id] == new.get(id)}


def _definitions(entry: Entry) -> dict[str, object]:
    spec = None if entry.instance is None else entry.instance.spec
    if spec is not None and spec.checks is not None:
        return {NATIVE: (spec.checks.items, spec.addresses, spec.ports)}
    return {check.id: "ttl" if check.kind == "ttl" else check.definition for check in entry.checks}


def continued(own: Result, new: Result) -> Result:
    """Return the host's result for a check, with the TTL and the stored result of a new version of that check."""
    return replace(own, ttl_s=new.ttl_s, stored=new.stored, revision=new.revision)


def unproven(result: Result, now: float) -> Result:
    """Return a result that is critical until its check passes again."""
    if result.status == "critical":
        return result
    return replace(result, status="critical", output=UNPROVEN, source="host", at_s=now, probed_revision=-1, heard_s=0.0)


def expired(results: Results, entry: Entry, now: float) -> Results:
    """Return the results that become critical, because their TTL has run out."""
    found = {}
    for id, result in results.items():
        has_run_out = 0 < result.ttl_s < now - result.at_s and result.status != "critical"
        # The client of a cluster-wide ID may report at any agent, so only a report that came here can run out.
        if has_run_out and not (result.source == "store" and entry.has_cluster_wide_id):
            source = "pending" if result.source == "replayed" else result.source
            found[id] = replace(result, status="critical", output=EXPIRED, source=source)
    return found


def checks_with(entry: Entry, results: Results) -> tuple[CheckRecord, ...]:
    """Return the checks of an entry with the host's results."""
    checks = {check.id: check for check in entry.checks}
    for id in checks.keys() & results.keys():
        checks[id] = replace(checks[id], status=results[id].status, output=results[id].output)
    return tuple(checks.values())


def applied(entry: Entry, results: Results, node_checks: Sequence[CheckRecord] = ()) -> Entry:
    """Return an entry with the host's results, and with the status that they give its instance."""
    checks = checks_with(entry, results)
    record = entry.instance
    service = entry.service
    if record is None or (service is None and NATIVE not in results):
        return replace(entry, checks=checks)
    spec = holds.own(record.spec)
    if service is None:
        status, warning = health.state([results[NATIVE].status], hold=health.hold_of(spec.status))
    else:
        counted = [*checks, *(node_checks if service.local else ())]
        status, warning = catalog_records.state_of(counted, draining=spec.status == "draining")
        spec = replace(spec, weight=service.warning if warning else service.passing)
    spec = holds.with_holds_of(replace(spec, status=status, warning=warning), record.spec)
    return replace(entry, instance=replace(record, spec=spec), checks=checks)
