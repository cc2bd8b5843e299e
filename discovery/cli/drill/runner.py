"""Run a drill: check the cluster, get confirmation, start the workload, run the scenarios, clean up and report.

The drill undoes its faults even after a failed command, an unreachable cluster or Ctrl-C. An interrupted drill still
reports what it measured.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final

import aiohttp

from discovery import __version__
from discovery.api.schema.responses.keys import Deleted
from discovery.api.schema.responses.leases import Granted
from discovery.base.limits import DELETIONS_PER_COMMAND_MAX
from discovery.cli.drill import sandbox
from discovery.cli.drill.cluster import (
    ClusterError,
    NoResponse,
    RequestDenied,
    TargetCluster,
    discover_cluster,
)
from discovery.cli.drill.context import KEY_PREFIX, NAMESPACE, DrillContext, Scale
from discovery.cli.drill.edges import find_edges
from discovery.cli.drill.expiry_workload import remove_brake_exemptions
from discovery.cli.drill.faults import CommandInjector, FaultInjector, InjectionError
from discovery.cli.drill.local_injector import LocalInjector
from discovery.cli.drill.plan import FaultPlan, InvalidPlan
from discovery.cli.drill.real_services import RealServices
from discovery.cli.drill.report.evaluation import Limits, evaluate, overload
from discovery.cli.drill.report.impact import AtRisk
from discovery.cli.drill.report.model import INCONCLUSIVE, DrillReport, Result, build_timeline
from discovery.cli.drill.report.observations import Span
from discovery.cli.drill.report.text import result_outcome
from discovery.cli.drill.scenarios import SCENARIOS, Scenario
from discovery.cli.drill.workload import running, session

LOCK_KEY: Final = "drill/lock"
LOCK_TTL_S: Final = 60
LOCK_RENEW_S: Final = 10.0
CLEANUP_TIMEOUT_S: Final = 30.0
INTERRUPTED: Final = "interrupted"
_WORKLOAD_ERRORS: Final = (NoResponse, RuntimeError, aiohttp.ClientError, OSError)  # an overload can cause these


class Interrupted(Exception):
    """The user interrupted the drill."""


@dataclass(frozen=True)
class DrillOptions:
    """The options of a drill.

    Args:
        names: the scenario names. ``all`` selects every scenario that can run on this cluster.
        plan: the parsed ``--config`` file. If ``None``, the drill signals the processes of a local Procfile cluster.
    """

    names: Sequence[str]
    servers: Sequence[str]
    token: str = ""
    plan: FaultPlan | None = None
    limits: Limits = field(default_factory=Limits)
    scale: Scale = field(default_factory=Scale)


@dataclass(frozen=True)
class ChosenScenarios:
    """The scenarios to run, and the skipped ones with their reasons."""

    target: TargetCluster
    injector: FaultInjector | None
    scenarios: Sequence[Scenario]
    skipped: Sequence[Result]
    at_risk: AtRisk = field(default_factory=AtRisk)
    warnings: Sequence[str] = ()


async def run_drill(
    options: DrillOptions,
    confirm: Callable[[ChosenScenarios], None],
    progress: Callable[[str], None],
    stop: asyncio.Event,
) -> DrillReport:
    """Run a drill and return its report.

    Args:
        confirm: called before anything is written or broken. It raises to cancel the drill.
        progress: called with each progress line.
        stop: when set, the current scenario is aborted and the results so far are reported.

    Raises:
        ClusterError: the cluster is unhealthy, or another drill is running on it.
        InvalidPlan: a requested scenario cannot run on this cluster.
    """
    async with session(options.token) as http:
        target = await discover_cluster(http, options.servers, options.plan or FaultPlan())
        if problems := await target.problems():
            raise ClusterError("the cluster is not healthy: " + "; ".join(problems))
        selection = select_scenarios(options, target)
        await find_edges(target, options.plan or FaultPlan())
        selection = replace(selection, at_risk=await RealServices(target).read())
        confirm(selection)
        run_id = secrets.token_hex(3)
        async with _drill_lock(target, run_id, progress):
            context = DrillContext(target, selection.injector, options.scale, run_id, progress, options.plan)
            return await _run_scenarios(options, selection, context, stop)


def select_scenarios(options: DrillOptions, target: TargetCluster) -> ChosenScenarios:
    """Select the scenarios and the fault injector.

    Raises:
        InvalidPlan: an explicitly named scenario cannot run, or an injector is needed and none is available.
    """
    names = list(SCENARIOS) if "all" in options.names else list(dict.fromkeys(options.names))
    if options.plan is not None:  # a scheduled `drill all` must not become more dangerous with an upgrade
        names = [name for name in names if name in options.names or not SCENARIOS[name].warning]
    wanted = [SCENARIOS[name] for name in names]
    injects = any(scenario.actions or scenario.section or (scenario.cuts_edge and options.plan) for scenario in wanted)
    injector, injector_error = _select_injector(options, target) if injects else (None, "")

    reasons = {name: _skip_reason(SCENARIOS[name], options, target, injector, injector_error) for name in names}
    if errors := [f"{name}: {reason}" for name, reason in reasons.items() if reason and name in options.names]:
        raise InvalidPlan("; ".join(errors))
    if injector is None and injector_error:
        raise InvalidPlan(injector_error)

    scenarios = [SCENARIOS[name] for name, reason in reasons.items() if not reason]
    skipped = [Result(n, SCENARIOS[n].title, "", skipped=reason) for n, reason in reasons.items() if reason]
    warnings = [scenario.warning for scenario in scenarios if scenario.warning and not _is_sandboxed(scenario, options)]
    return ChosenScenarios(target, injector, scenarios, skipped, warnings=warnings)


def _is_sandboxed(scenario: Scenario, options: DrillOptions) -> bool:
    return bool(scenario.section) and options.plan is None


def _select_injector(options: DrillOptions, target: TargetCluster) -> tuple[FaultInjector | None, str]:
    if options.plan is not None:
        return CommandInjector(options.plan), ""
    try:
        return LocalInjector({address.node: address.url for address in target.nodes.values()}), ""
    except (InjectionError, OSError) as error:
        return None, f"this is not a `discovery dev` cluster ({error}): pass --config with commands to kill its nodes"


def _skip_reason(
    scenario: Scenario,
    options: DrillOptions,
    target: TargetCluster,
    injector: FaultInjector | None,
    injector_error: str,
) -> str:
    """Return the reason why a scenario cannot run on this cluster, or an empty string if it can."""
    if len(target.nodes) < scenario.min_nodes:
        return f"needs {scenario.min_nodes} nodes, the cluster has {len(target.nodes)}"
    if scenario.cuts_edge and not (options.plan and options.plan.edge):
        return "needs a --config file with an [edge] section"
    if _is_sandboxed(scenario, options) and injector is not None:
        return sandbox.unavailable_reason()
    if scenario.section and not getattr(options.plan, scenario.section, None):
        return f"needs a --config file with a [{scenario.section}] section"
    host = options.plan.host if scenario.section == "host" and options.plan else None
    if host and host.name in target.nodes and len(target.nodes) < 3:
        return "the cluster would lose its quorum with that node: set host.name to an edge"
    if scenario.actions and injector is None:
        return injector_error
    for node in target.nodes:
        if missing := sorted(scenario.actions - (injector.actions(node) if injector else frozenset())):
            return f"no command configured to {' or '.join(missing)} {node}"
    return ""


async def _run_scenarios(
    options: DrillOptions, selection: ChosenScenarios, context: DrillContext, stop: asyncio.Event
) -> DrillReport:
    started_at = datetime.now(UTC)
    started = time.monotonic()
    try:
        async with context.load():
            results = await _run_in_turn(selection.scenarios, context, options, stop)
    finally:
        await asyncio.shield(asyncio.ensure_future(_clean_up(context)))
    reason = "drill interrupted" if stop.is_set() else "an earlier scenario did not complete"
    results += [
        Result(skipped.name, skipped.title, "", skipped=reason) for skipped in selection.scenarios[len(results) :]
    ]
    replies = [reply for probe in context.probes.values() for by_name in probe.replies.values() for reply in by_name]
    return DrillReport(
        __version__,
        started_at.isoformat(timespec="seconds"),
        time.monotonic() - started,
        {address.node: address.url for address in selection.target.nodes.values()},
        selection.target.zone,
        selection.injector.description if selection.injector else "none",
        len(context.writers.acknowledged()),
        sum(reply.is_answer for reply in replies),
        [*results, *selection.skipped],
        interrupted=stop.is_set(),
        at_risk=replace(selection.at_risk, unknown=list(context.real.unknown.values())),
        edges=list(selection.target.edges),
        unqueried_edges=selection.target.unqueried_edges,
    )


async def _run_in_turn(
    scenarios: Sequence[Scenario], context: DrillContext, options: DrillOptions, stop: asyncio.Event
) -> list[Result]:
    """Run scenarios until one cannot complete, and add to each result what happened to real services."""
    results = []
    real = context.real
    begin = time.monotonic()
    for scenario in scenarios:
        if stop.is_set():
            break
        result = await _run_scenario(scenario, context, options, stop)
        if result.verdict == INCONCLUSIVE:  # the next scenario must not count the instances that this one lost
            await context.wait_for_live_instances()
        await real.wait_for_return(begin, context.scale.confirm_s, stop)
        ended_sessions = await real.ended_sessions()
        span = Span(begin, time.monotonic())
        result = replace(result, impact=real.history.impact(span, ended_sessions, span.end))
        context.progress(f"  {result_outcome(result)}")
        results.append((result, span))
        begin = span.end
        if result.failure and not result.failure_inconclusive:
            break
    # An instance may have returned during a later scenario.
    return [
        replace(result, impact=real.history.impact(span, result.impact.ended_sessions, time.monotonic()))
        for result, span in results
    ]


async def _run_scenario(
    scenario: Scenario, context: DrillContext, options: DrillOptions, stop: asyncio.Event
) -> Result:
    """Run one scenario, wait until the cluster is healthy again, and evaluate the observations."""
    context.progress(f"{scenario.name}: {scenario.title.lower()}")
    if _is_sandboxed(scenario, options):
        return await _run_in_sandbox(scenario, context, options, stop)
    await context.start_scenario()
    failure = ""
    is_workload_error = False
    try:
        await _run_until(stop, scenario.run(context))
        await context.target.wait_healthy(CLEANUP_TIMEOUT_S)
    except (Interrupted, InjectionError, ClusterError, *_WORKLOAD_ERRORS) as error:
        is_workload_error = isinstance(error, _WORKLOAD_ERRORS)
        failure = str(error) or type(error).__name__
        if isinstance(error, RequestDenied) and scenario.floods and scenario.name not in options.names:
            context.progress(f"  {failure}")
            return Result(scenario.name, scenario.title, "", skipped=failure)
        context.progress(f"  scenario did not complete: {failure}")
        await context.restore(CLEANUP_TIMEOUT_S)

    try:
        observations = await context.collect_observations()
    except ClusterError as error:
        return Result(scenario.name, scenario.title, "", failure=failure or str(error))
    overload_signs = overload(observations)
    is_own_failure = is_workload_error and bool(overload_signs) and await _becomes_healthy(context.target)
    return Result(
        scenario.name,
        scenario.title,
        "" if failure else scenario.description,
        evaluate(scenario.name, observations, options.limits),
        build_timeline(observations, context.log.marks, context.leader_terms),
        failure=failure,
        overload=overload_signs,
        failure_inconclusive=is_own_failure,
    )


async def _run_in_sandbox(
    scenario: Scenario, context: DrillContext, options: DrillOptions, stop: asyncio.Event
) -> Result:
    context.progress("  start a temporary cluster in private network namespaces")
    job = sandbox.Job(scenario.name, options.limits, options.scale)
    try:
        result = await _run_until(stop, sandbox.run(job, context.progress))
    except (Interrupted, InjectionError, OSError) as error:
        return Result(scenario.name, scenario.title, "", failure=str(error))
    return replace(result, title=f"{result.title}, on a temporary cluster", sandboxed=True)


async def _becomes_healthy(target: TargetCluster) -> bool:
    try:
        await target.wait_healthy(CLEANUP_TIMEOUT_S)
    except ClusterError:
        return False
    return True


async def _run_until[T](stop: asyncio.Event, work: Coroutine[Any, Any, T]) -> T:
    """Await ``work``. If ``stop`` is set first, cancel it and raise :class:`Interrupted`."""
    work_task = asyncio.ensure_future(work)
    stop_task = asyncio.ensure_future(stop.wait())
    async with running(work_task, stop_task):
        await asyncio.wait((work_task, stop_task), return_when=asyncio.FIRST_COMPLETED)
        if not work_task.done():
            raise Interrupted(INTERRUPTED)
    return work_task.result()


async def _clean_up(context: DrillContext) -> None:
    """Undo the remaining faults and deregister the live instances. Any that remain expire with their leases."""
    await context.restore()
    with contextlib.suppress(TimeoutError, ClusterError):
        async with asyncio.timeout(CLEANUP_TIMEOUT_S):
            await context.live_instances.deregister(context.target.http)


@asynccontextmanager
async def _drill_lock(target: TargetCluster, run_id: str, progress: Callable[[str], None]) -> AsyncIterator[None]:
    """Hold the cluster-wide drill lock. Delete leftover drill keys on entry, and this drill's keys on exit.

    Raises:
        ClusterError: another drill holds the lock.
    """
    granted = (await target.request("POST", "/api/v1/leases", {"ttl": LOCK_TTL_S})).decode(Granted)
    lease = granted.id if granted else None
    reply = await target.request("PUT", f"/api/v1/kv/{LOCK_KEY}?lease={lease}&if_revision=0", data=run_id.encode())
    if reply.status >= 300:
        await target.request("DELETE", f"/api/v1/leases/{lease}")
        raise ClusterError(f"another drill is running; if it was killed, its lock expires within {LOCK_TTL_S} s")
    renewal = asyncio.create_task(_renew_lock(target, f"/api/v1/leases/{lease}"))
    try:
        await _remove_writes(target, progress)
        yield
    finally:
        renewal.cancel()
        await asyncio.shield(asyncio.ensure_future(_unlock(target, f"/api/v1/leases/{lease}", progress)))


async def _renew_lock(target: TargetCluster, path: str) -> None:
    while True:
        await asyncio.sleep(LOCK_RENEW_S)
        with contextlib.suppress(ClusterError):
            await target.request("PUT", path)


async def _unlock(target: TargetCluster, path: str, progress: Callable[[str], None]) -> None:
    with contextlib.suppress(ClusterError):
        await _remove_writes(target, progress)
        await remove_brake_exemptions(target, NAMESPACE)
        await target.request("DELETE", path)


async def _remove_writes(target: TargetCluster, progress: Callable[[str], None]) -> None:
    """Delete the drill keys in batches, because a request can delete only so many."""
    path = f"/api/v1/kv/{KEY_PREFIX}/?prefix=true"
    more = True
    while more:
        reply = await target.request("DELETE", f"{path}&limit={DELETIONS_PER_COMMAND_MAX}")
        if reply.status >= 300:
            progress(f"FAILED to delete the keys under {KEY_PREFIX}/; do it manually: {reply.detail}")
        deleted = reply.decode(Deleted)
        more = bool(deleted and deleted.more)
