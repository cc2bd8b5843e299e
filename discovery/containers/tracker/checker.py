"""Run the checks of claims, and pass the claims on with the status that the checks give them.

The tracker probes because it may be the only one that can reach a container, and because it also combines the result
with the container's own health. A claim is held back until its checks have results. An instance therefore never appears
unchecked, and a restarted tracker adopts a registration without changing its status. After that first result, a check
changes only when it reaches its threshold of consecutive successes or failures. A single failure only makes the
instance suspect (:mod:`.ports`).
"""

import asyncio
import ipaddress
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from discovery.base.model import Check, is_host_name
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system import resources
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges
from discovery.containers.model.desired import Claim, Key
from discovery.containers.tracker.plan import Cause, ClaimSink
from discovery.containers.tracker.tasks import TrackerTasks
from discovery.containers.tracker.telemetry import Telemetry
from discovery.host.checks.probes import Prober

_STARTING_DELAY_S_MAX: Final = 30.0


@dataclass
class _Probe:
    """One check of one run of a container."""

    task: asyncio.Task[None]
    passes: bool | None = None  # the published result
    has_just_failed: bool = False  # it counted as passing at its last, failed probe


class ClaimChecker:
    """The checks of one engine's containers. ``host`` is the tracker's name in ``User-Agent``.

    Attributes:
        on_health_change: called with a container's ID before another status of its instances is passed on.
    """

    def __init__(self, sink: ClaimSink, host: str, telemetry: Telemetry, tasks: TrackerTasks) -> None:
        self.claims: Final[dict[str, tuple[Sequence[Claim], Cause]]] = {}
        self.on_health_change: Callable[[str], None] = lambda _: None
        self._statuses: dict[str, list[str]] = {}  # those that were last passed on, by container
        self._sink: Final = sink
        self._prober: Final = Prober(host, Allowlist())
        self._telemetry: Final = telemetry
        self._tasks: Final = tasks
        self._probes: dict[str, dict[tuple[str, Check], _Probe]] = {}  # by container, and its start and check

    def failing(self) -> Iterator[Key]:
        """Yield the instances that were passing a check until its last probe."""
        for container, probes in self._probes.items():
            failed = {check for (_, check), probe in probes.items() if probe.has_just_failed}
            yield from (claim.key for claim in self.claims[container][0] if not failed.isdisjoint(claim.checks))

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause) -> None:
        """Replace a container's claims, and start and stop its checks accordingly."""
        wanted = {(claim.started_at, check): claim for claim in claims for check in claim.checks}
        probes = self._probes.pop(container, {})
        for subject in probes.keys() - wanted.keys():
            probes.pop(subject).task.cancel()
        for subject in wanted.keys() - probes.keys():
            probes[subject] = _Probe(self._tasks.spawn("checker", self._probe(wanted[subject], subject[1])))
        if probes:
            self._probes[container] = probes
        self.claims[container] = claims, cause
        self._publish(container)
        if not claims:
            del self.claims[container]

    def _publish(self, container: str) -> None:
        claims, cause = self.claims[container]
        checked = []
        for claim in claims:
            results = [self._probes[container][claim.started_at, check].passes for check in claim.checks]
            if None not in results:
                checked.append(claim if all(results) or claim.status != "ready" else replace(claim, status="not_ready"))
        before = self._statuses.pop(container, None)
        if checked:
            self._statuses[container] = [claim.status for claim in checked]
            if before not in (None, self._statuses[container]):
                self.on_health_change(container)
        self._sink.set_claims(container, checked, cause)

    async def _probe(self, claim: Claim, check: Check) -> None:
        """Probe at the check's interval, and more often while the application may still be starting."""
        probe = self._probes[claim.container][claim.started_at, check]
        interval_s = check.interval_ms / 1000
        # An image chooses its redirects, so they must not lead to another host, or to this host's ports on loopback.
        is_loopback = not is_host_name(check.target) and ipaddress.ip_address(check.target).is_loopback
        privileges = Privileges(is_loopback, check.target)
        attempts = 0
        is_starting = True
        contrary = 0  # consecutive results that differ from the published one
        while True:
            try:
                with resources.detecting_shortage():
                    result = await self._prober.attempt(
                        check, check.target, privileges, redirects=not is_loopback, same_host=True
                    )
            except resources.Shortage as shortage:
                resources.report(f"cannot check its containers, which keep their last status: {shortage}")
                await asyncio.sleep(interval_s)
                continue
            attempts += 1
            passes = result.status != "critical"
            delay_s = retry_delay_s(attempts + 1, interval_s)
            is_starting = is_starting and not passes and delay_s < min(interval_s, _STARTING_DELAY_S_MAX)

            # The doubt outlasts the change of the status by one probe, so that the instance does not return in between.
            probe.has_just_failed = bool(probe.passes) and not passes
            contrary = 0 if passes == probe.passes else contrary + 1
            threshold = check.successes if passes else check.failures
            if probe.passes is None or contrary >= threshold:
                contrary = 0
                probe.passes = passes
                self._publish(claim.container)

            if not (passes or is_starting or probe.passes):
                reason = result.error or f"status {result.http_status}"
                message = f"{claim.key[1]} is not ready, because its {check.type} check failed: {reason}"
                self._telemetry.container_warning(claim.container, claim.name, message)
            await asyncio.sleep(delay_s if is_starting else interval_s)
