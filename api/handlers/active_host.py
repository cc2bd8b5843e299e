"""Refuse a change of a service's ``active_host`` that would lose its calls, or leave them with two hosts."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, NamedTuple

from discovery.api.request.context import Call
from discovery.api.schema import codec
from discovery.base import feature_levels
from discovery.base.errors import Conflict
from discovery.base.model import REPLICATED, Handover, Service, ServiceRecord, contenders, named_hosts
from discovery.base.reserved_keys.agents import HEARTBEAT_S
from discovery.base.text import brief
from discovery.cluster.catalog import agent_membership
from discovery.cluster.registry.agent_contacts import Lag, NodeRegistry
from discovery.cluster.registry.projects import Projects

SILENT_S_MAX: Final = 2.25 * HEARTBEAT_S  # an edge skips one heartbeat when it sends a new description
POLL_S: Final = 0.2  # an edge reports to only one node, and the others have to ask that


class Move(NamedTuple):
    """A write of the ``active_host`` that has passed the checks.

    Args:
        before: the setting that it replaces, or the former one of a handover.
        revision: that of the settings that were checked. It must guard the write.
        fencing: the hosts that lose the calls, and must report that their kernel has that change.
        is_change: false if it repeats the stored value.
        needs_date: a host may yet bring back what a rebuild has lost. Only a handover holds that off until the
            choice is dated, so this takes two steps even without fencing hosts.
    """

    before: str | None
    revision: int
    fencing: tuple[str, ...] = ()
    is_change: bool = True
    needs_date: bool = False

    def first_step(self, host: str | None) -> str | None:
        """Return the ``active_host`` to write in order to reach this one."""
        if host and (self.fencing or self.needs_date):
            return str(Handover(self.before, host, self.fencing))
        return host


async def check_change(call: Call, spec: Service, if_revision: int | None) -> Move | None:
    """Raise Conflict if a service must not get the ``active_host`` of ``spec``.

    Return ``None`` if the request is outdated. ``apply`` reports that, or has the result of its first attempt.
    """
    if spec.active_host is not None or (spec.namespace, spec.name) in call.store.active_hosts:
        await call.registry.barrier()
    record = call.store.service(spec.namespace, spec.name)
    stored = record.spec.active_host if record else None
    move = move_from(record)
    if if_revision not in (None, move.revision):
        return None
    if spec.active_host == stored:
        return move._replace(is_change=False)
    if Handover.of(spec.active_host) or contenders(spec.active_host):
        codec.reject("active_host", f"must be the name of a host, or {REPLICATED}", spec.active_host)

    if spec.active_host == REPLICATED and move.before is not None:
        _keep_standby_inactive(call, spec)
    if spec.active_host in (REPLICATED, move.before):
        return move
    fencing = await require_contact(call, spec, _losing_hosts(call, spec, move.before))
    needs_date = call.store.restored and call.registry.level >= feature_levels.HANDOVERS
    return move._replace(fencing=fencing, needs_date=needs_date)


def move_from(record: ServiceRecord | None) -> Move:
    """Return a move from some stored settings, without its fencing hosts."""
    if record is None:
        return Move(None, 0)
    handover = Handover.of(record.spec.active_host)  # until it ends, its former hosts may still be serving
    return Move(handover.former if handover else record.spec.active_host, record.mod_revision)


def _losing_hosts(call: Call, spec: Service, before: str | None) -> set[str]:
    """Return the hosts that must stop serving, unless the request has ``force``. Raises Conflict."""
    store = call.store
    name = f"{spec.name}.{spec.namespace}"
    projects = Projects(store, call.app.agents)
    reported = projects.copies().get(spec.namespace, {}).get(spec.name, {})
    copies = {host: copy for host, copy in reported.items() if not copy.is_apart}
    registered = {each.spec.agent.lower() for each in store.instances(spec.namespace, spec.name).values()}
    hosts = registered.union(copies)
    if spec.active_host is None:
        if len(hosts) > 1:
            raise Conflict(f"{name} is on several hosts, so it needs an active host: promote one, or declare replicas")
        return set()

    if spec.active_host in copies and copies[spec.active_host].is_replicated:
        raise Conflict(f"{name} has the label discovery.replicated on {spec.active_host}: deploy it without that first")
    if spec.active_host in reported.keys() - copies.keys():
        remedy = f"run `discovery project share {spec.namespace}` first"
        raise Conflict(f"the containers on {spec.active_host} are not part of the project {spec.namespace}: {remedy}")
    if spec.active_host not in hosts and (hosts or call.app.agents.hosts.named(spec.active_host) is None):
        others = brief(sorted(hosts - {""})) or "no host"
        raise Conflict(f"{spec.active_host} has no instance of {name}, which is on {others}: start one there first")

    if call.flag("force"):
        return set()
    if before in registered and spec.active_host not in registered:
        raise Conflict(f"{name} runs on {before}, but not on {spec.active_host}: start it there first, or add --force")
    former = hosts if before in (None, REPLICATED) else set(named_hosts(before))
    return former - {spec.active_host}


async def require_contact(call: Call, spec: Service, hosts: Collection[str]) -> tuple[str, ...]:
    """Return those of some hosts that report their rules. Raise Conflict if any may not hear of a change at once.

    A host without an agent has nothing to hear.
    """
    agents = call.app.agents
    with_agent = sorted(filter(agents.hosts.named, hosts))
    silent = [host for host in with_agent if host in call.store.suspect_hosts or not agents.is_alive(host)]
    reporting, in_order = [], []
    if with_agent and not silent and isinstance(call.registry, NodeRegistry):
        read_lags = call.registry.agents.lags
        if call.registry.level >= feature_levels.HANDOVERS:
            lags = await read_lags()
            reporting = [host for host in with_agent if _must_report(call, host, lags.get(host, Lag()))]
            # One that says that it has no rules is refused without a pause in calls. If it recovers, it must report.
            in_order = [host for host in reporting if not _has_no_rules(lags.get(host, Lag()))]
        silent = await silent_hosts([host for host in with_agent if host not in in_order], read_lags)
        if silent:
            _refuse_trouble(spec, silent, await read_lags())
    if silent:
        raise Conflict(
            f"{brief(silent)} cannot be reached, so the neighbors of {spec.name}.{spec.namespace} there can call it "
            "until that host hears of the change. Make sure that it is down, and repeat this with --force"
        )
    return tuple(reporting)


def _refuse_trouble(spec: Service, hosts: Collection[str], lags: Mapping[str, Lag]) -> None:
    """Raise Conflict for hosts that are in contact but cannot change their rules. Their copies may well be running."""
    troubled = [
        host for host in hosts if _is_in_contact(lags.get(host, Lag()), SILENT_S_MAX) and _has_no_rules(lags[host])
    ]
    if troubled:
        raise Conflict(
            f"{brief(troubled)} reports a problem with its container network, so the neighbors of "
            f"{spec.name}.{spec.namespace} there might keep calling it. Correct what `discovery status` reports there "
            "and repeat this, or make sure that the copy is down and add --force"
        )


def _must_report(call: Call, host: str, lag: Lag) -> bool:
    """Return whether to wait for a host's report."""
    if lag.installed_revision is not None:
        return True
    agent = agent_membership.find(call.store, host)  # a daemon that has just started reports nothing yet
    has_overlay = agent is not None and agent.network is not None and agent.network.has_overlay
    return agent is not None and has_overlay and feature_levels.is_above_floor(agent.version)


def _keep_standby_inactive(call: Call, spec: Service) -> None:
    """Raise Conflict if a service that fails over by promotion would become replicated. Its copies' data differs."""
    records = call.store.instances(spec.namespace, spec.name).values()
    # A promoted standby keeps its priority. It may be the only instance, because the old primary can return.
    has_standby = any(each.spec.priority > 0 for each in records)
    if has_standby and not call.flag("force"):
        raise Conflict(
            f"{spec.name}.{spec.namespace} has a standby, and as replicas all its copies could get calls, which "
            "splits a database's writes. To fail over, use `discovery service promote`; otherwise add --force"
        )


async def silent_hosts(hosts: list[str], read_lags: Callable[[], Awaitable[Mapping[str, Lag]]]) -> list[str]:
    """Wait for a contact of each host, and return those without one. A node answers at once, an edge at a heartbeat.

    An earlier contact does not count, because a failover often follows the loss of a host within seconds.
    """
    clock = asyncio.get_running_loop().time
    started_s = clock()
    while hosts:
        waited_s = clock() - started_s
        lags = await read_lags()
        hosts = [host for host in hosts if not _has_followed(lags.get(host, Lag()), waited_s)]
        if not hosts or waited_s > SILENT_S_MAX:
            break
        await asyncio.sleep(POLL_S)
    return hosts


def _has_followed(lag: Lag, within_s: float) -> bool:
    """Return whether a host has been in contact within this time, and could then change its rules."""
    return _is_in_contact(lag, within_s) and not _has_no_rules(lag)


def _is_in_contact(lag: Lag, within_s: float) -> bool:
    if lag.revisions is None or lag.contact_ms is None:
        return False
    return lag.contact_ms <= 1000 * within_s


def _has_no_rules(lag: Lag) -> bool:
    return any(each.name == "overlay" and each.kind == "problem" for each in lag.conditions)
