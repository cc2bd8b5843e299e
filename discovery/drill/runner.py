"""A whole drill: look, ask for leave, let the load loose, play one scenario after the other, clean up, report.

Whatever happens on the way — a failed command, a lost cluster, Ctrl-C — the nodes that it broke are brought back. Who
calls it off gets the report of what was measured until then.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

import aiohttp

from discovery import __version__
from discovery.drill.brake import remove_exemptions
from discovery.drill.cluster import ClusterError, RequestDenied, TargetCluster, discover_cluster
from discovery.drill.context import KEY_PREFIX, NAMESPACE, DrillContext, Scale
from discovery.drill.fault_injector import CommandInjector, FaultInjector, InjectionError
from discovery.drill.local_injector import LocalInjector
from discovery.drill.plan import InvalidPlan, Plan
from discovery.drill.report.evaluation import Limits, evaluate, is_answer
from discovery.drill.report.model import Report, Result, build_timeline
from discovery.drill.scenarios import SCENARIOS, Scenario
from discovery.drill.workload import session
from discovery.limits import DELETIONS_PER_COMMAND_MAX

LOCK_KEY: Final = "drill/lock"
LOCK_TTL_S: Final = 60
LOCK_RENEW_S: Final = 10.0
CLEANUP_TIMEOUT_S: Final = 30.0
INTERRUPTED: Final = "called off before its end"


class Interrupted(Exception):
    """Somebody wants the drill to end."""


@dataclass(frozen=True)
class DrillOptions:
    """What was asked for.

    Args:
        names: of scenarios; ``all`` stands for every one that is possible here.
        plan: the operator's file; ``None``: the drill acts by itself on a Procfile cluster.
    """

    names: Sequence[str]
    servers: Sequence[str]
    token: str = ""
    plan: Plan | None = None
    limits: Limits = field(default_factory=Limits)
    scale: Scale = field(default_factory=Scale)


@dataclass(frozen=True)
class Selection:
    """What will be played, and what not and why."""

    target: TargetCluster
    injector: FaultInjector | None
    scenarios: Sequence[Scenario]
    skipped: Sequence[Result]

    @property
    def injects_faults(self) -> bool:
        """Whether anything is done to a node."""
        return any(scenario.actions for scenario in self.scenarios)

    @property
    def floods(self) -> bool:
        """Whether a scenario overloads the nodes with requests."""
        return any(scenario.floods for scenario in self.scenarios)


async def run_drill(
    options: DrillOptions, confirm: Callable[[Selection], None], progress: Callable[[str], None], stop: asyncio.Event
) -> Report:
    """The whole drill.

    Args:
        leave: asked before anything is written or broken; raises to call it off.
        say: takes each line of progress.
        stop: once set, the scenario under way is broken off, and what was measured is reported.

    Raises:
        Unfit: the cluster is not healthy, or another drill runs on it.
        BadPlan: a scenario was named that cannot be played here.
    """
    async with session(options.token) as http:
        target = await discover_cluster(http, options.servers, options.plan or Plan())
        if problems := await target.problems():
            raise ClusterError("it is not healthy: " + "; ".join(problems))
        chosen = select_scenarios(options, target)
        confirm(chosen)
        run = secrets.token_hex(3)
        async with _drill_lock(target, run, progress):
            stage = DrillContext(target, chosen.injector, options.scale, run, progress)
            return await _run_scenarios(options, chosen, stage, stop)


def select_scenarios(order: DrillOptions, target: TargetCluster) -> Selection:
    """Which scenarios can be played, and who acts. Raises :class:`InvalidPlan` when a named one, or none, can."""
    wanted = list(SCENARIOS) if "all" in order.names else list(dict.fromkeys(order.names))
    actor, why = _select_injector(order, target) if any(SCENARIOS[name].actions for name in wanted) else (None, "")
    reasons = {name: _skip_reason(SCENARIOS[name], target, actor, why) for name in wanted}
    if refused := [f"{name}: {reason}" for name, reason in reasons.items() if reason and name in order.names]:
        raise InvalidPlan("; ".join(refused))
    if actor is None and why:
        raise InvalidPlan(why)
    scenarios = [SCENARIOS[name] for name, reason in reasons.items() if not reason]
    skipped = [Result(n, SCENARIOS[n].title, "", skipped=reason) for n, reason in reasons.items() if reason]
    return Selection(target, actor, scenarios, skipped)


def _select_injector(order: DrillOptions, target: TargetCluster) -> tuple[FaultInjector | None, str]:
    if order.plan is not None:
        return CommandInjector(order.plan), ""
    try:
        return LocalInjector({place.node: place.url for place in target.nodes.values()}), ""
    except (InjectionError, OSError) as problem:
        return None, f"this is not the cluster of `make run` ({problem}): say with --config how to kill its nodes"


def _skip_reason(scenario: Scenario, target: TargetCluster, actor: FaultInjector | None, why: str) -> str:
    """Why a scenario cannot be played here, or nothing."""
    if len(target.nodes) < scenario.min_nodes:
        return f"needs {scenario.min_nodes} nodes, the cluster has {len(target.nodes)}"
    if scenario.actions and actor is None:
        return why
    for node in target.nodes:
        if missing := sorted(scenario.actions - (actor.actions(node) if actor else frozenset())):
            return f"there is no command to {' or '.join(missing)} {node}"
    return ""


async def _run_scenarios(order: DrillOptions, chosen: Selection, stage: DrillContext, stop: asyncio.Event) -> Report:
    started, began = datetime.now(UTC), time.monotonic()
    results: list[Result] = []
    try:
        async with stage.load():
            for scenario in chosen.scenarios:
                if stop.is_set():
                    break
                results.append(await _run_scenario(scenario, stage, order, stop))
                if results[-1].failure:
                    break
    finally:
        await asyncio.shield(asyncio.ensure_future(_clean_up(stage)))
    why = "called off" if stop.is_set() else "the one before did not end well"
    results += [Result(one.name, one.title, "", skipped=why) for one in chosen.scenarios[len(results) :]]
    replies = [reply for probe in stage.probes.values() for found in probe.replies.values() for reply in found]
    return Report(
        __version__,
        started.isoformat(timespec="seconds"),
        time.monotonic() - began,
        {place.node: place.url for place in chosen.target.nodes.values()},
        chosen.target.zone,
        chosen.injector.description if chosen.injector else "nothing is done to a node",
        len(stage.writers.acknowledged()),
        sum(map(is_answer, replies)),
        [*results, *chosen.skipped],
        called_off=stop.is_set(),
    )


async def _run_scenario(scenario: Scenario, stage: DrillContext, order: DrillOptions, stop: asyncio.Event) -> Result:
    """One scenario from a healthy cluster to a healthy cluster."""
    stage.progress(f"{scenario.name}: {scenario.title.lower()}")
    await stage.start_scenario()
    failure = ""
    try:
        await _run_until(stop, scenario.run(stage))
        await stage.target.wait_healthy(CLEANUP_TIMEOUT_S)
    except (
        Interrupted,
        InjectionError,
        ClusterError,
        RuntimeError,
        aiohttp.ClientError,
        OSError,
        TimeoutError,
    ) as problem:
        failure = f"{problem or type(problem).__name__}"
        if isinstance(problem, RequestDenied) and scenario.floods and scenario.name not in order.names:
            stage.progress(f"  skipped: {failure}")
            return Result(scenario.name, scenario.title, "", skipped=failure)
        stage.progress(f"  it did not come to its end: {failure}")
        await stage.restore(CLEANUP_TIMEOUT_S)
    try:
        evidence = await stage.collect_observations()
    except ClusterError as problem:
        return Result(scenario.name, scenario.title, "", failure=failure or str(problem))
    result = Result(
        scenario.name,
        scenario.title,
        "" if failure else scenario.description,
        evaluate(scenario.name, evidence, order.limits),
        build_timeline(evidence, stage.log.marks, stage.leader_terms),
        failure=failure,
    )
    stage.progress(f"  {result.verdict}")
    return result


async def _run_until(stop: asyncio.Event, work: Coroutine[Any, Any, None]) -> None:
    """Do the work until ``stop`` is set. Raises :class:`Interrupted` then, and whatever the work raises."""
    working, stopping = asyncio.ensure_future(work), asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise Interrupted(INTERRUPTED)
        await working
    finally:
        for task in (working, stopping):
            task.cancel()
        await asyncio.gather(working, stopping, return_exceptions=True)


async def _clean_up(stage: DrillContext) -> None:
    """Bring back what is broken, and remove what was created; what cannot be removed goes with its leases."""
    await stage.restore()
    with contextlib.suppress(TimeoutError, ClusterError):
        async with asyncio.timeout(CLEANUP_TIMEOUT_S):
            await stage.live_instances.deregister(stage.target.http)


@asynccontextmanager
async def _drill_lock(target: TargetCluster, run: str, say: Callable[[str], None]) -> AsyncIterator[None]:
    """Hold the lock of all drills on this cluster; remove the keys of this one, and of any that was killed before.

    Raises:
        Unfit: another drill holds it.
    """
    lease = (await _send(target, "POST", "/api/v1/leases", json={"ttl": LOCK_TTL_S})).get("id")
    taken = await _send(target, "PUT", f"/api/v1/kv/{LOCK_KEY}?lease={lease}&if_revision=0", data=run.encode())
    if "revision" not in taken:
        await _send(target, "DELETE", f"/api/v1/leases/{lease}")
        raise ClusterError(f"another drill runs on this cluster; if none does, its lock goes within {LOCK_TTL_S} s")
    keeping = asyncio.create_task(_renew_lock(target, f"/api/v1/leases/{lease}"))
    try:
        await _remove_writes(target, say)
        yield
    finally:
        keeping.cancel()
        await asyncio.shield(asyncio.ensure_future(_unlock(target, f"/api/v1/leases/{lease}", say)))


async def _renew_lock(target: TargetCluster, path: str) -> None:
    while True:
        await asyncio.sleep(LOCK_RENEW_S)
        with contextlib.suppress(ClusterError):
            await _send(target, "PUT", path)


async def _unlock(target: TargetCluster, path: str, say: Callable[[str], None]) -> None:
    with contextlib.suppress(ClusterError):
        await _remove_writes(target, say)
        await remove_exemptions(target, NAMESPACE)
        await _send(target, "DELETE", path)


async def _remove_writes(target: TargetCluster, say: Callable[[str], None]) -> None:
    """In steps, as very many are not removed at once; a cluster of feature level 1 knows neither bound nor steps."""
    path, more = f"/api/v1/kv/{KEY_PREFIX}/?prefix=true", True
    while more:
        status, body = await target.request("DELETE", f"{path}&limit={DELETIONS_PER_COMMAND_MAX}")
        if status == 409:
            status, body = await target.request("DELETE", path)
        if status >= 300:
            say(f"COULD NOT remove the keys below {KEY_PREFIX}/, do it by hand: {body.get('detail') or status}")
        more = status < 300 and bool(body.get("more"))


async def _send(
    target: TargetCluster, method: str, path: str, json: object = None, data: bytes | None = None
) -> dict[str, object]:
    """A request to the first node that can serve it; an empty answer when it is refused with a 4xx.

    Raises:
        Unfit: no node could.
    """
    status, body = await target.request(method, path, json, data)
    return body if status < 300 else {}
