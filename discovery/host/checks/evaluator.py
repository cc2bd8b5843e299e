"""Decide what a probe may connect to on this agent, and run it."""

from collections.abc import Callable
from typing import Final

from discovery.base.model import Checks, is_host_name
from discovery.base.reserved_keys.agents import stored_settings
from discovery.base.system import resources
from discovery.cluster.catalog.checks.allowlist import Allowlist, Privileges
from discovery.cluster.catalog.checks.redaction import has_hidden_values
from discovery.cluster.catalog.checks.results import Outcome
from discovery.cluster.store import Store
from discovery.host.checks import live_nodes, outputs
from discovery.host.checks.probes import Prober
from discovery.host.checks.scheduler import Probe
from discovery.host.checks.scripts import Scripts
from discovery.host.checks.subjects import CheckedConsul


class Evaluator:
    """The executor of one agent's probes.

    Args:
        agent, address: the agent's name, and a function that returns its advertised address, or an empty
            string while that is unknown.
        consul_alias: evaluates the Consul alias check that is stored at a key.
    """

    def __init__(
        self,
        agent: str,
        address: Callable[[], str],
        allowlist: Allowlist,
        consul_alias: Callable[[Store, str], Outcome],
        prober: Prober | None = None,
        scripts: Scripts | None = None,
    ) -> None:
        self._agent: Final = agent
        self._address: Final = address
        self._allowlist: Final = allowlist
        self._consul_alias: Final = consul_alias
        self._prober: Final = prober or Prober(agent, allowlist)
        self._scripts: Final = scripts or Scripts()

    async def run(self, probe: Probe, store: Store) -> Outcome | None:
        """Return the outcome of a probe.

        It is ``None`` if this host lacks the resources or the check's secrets, or if only the check's own agent can
        tell and may yet return.
        """
        if has_hidden_values(probe.check):  # the target would refuse it, which says nothing about its health
            return None
        try:
            with resources.detecting_shortage():
                return await self._run(probe, store)
        except resources.Shortage as shortage:
            resources.report(f"cannot run health checks, which keep their last status: {shortage}")
            return None

    async def _run(self, probe: Probe, store: Store) -> Outcome | None:
        subject = probe.subject
        if isinstance(subject, CheckedConsul):
            return await self._consul(probe, subject, store)
        if probe.check.alias is not None:
            return _alias(store, *probe.check.alias)
        checks = subject.record.spec.checks
        assert checks is not None
        result = await self._prober.attempt(probe.check, probe.host, self._privileges(checks, probe.host, store))
        only_for_home = result.forbidden or (checks.local and result.status == "critical")
        if (only_for_home and self._is_restarting(checks.node, store)) or (result.forbidden and not self._address()):
            return None
        return outputs.native(probe.check, probe.host, result)

    async def _consul(self, probe: Probe, subject: CheckedConsul, store: Store) -> Outcome | None:
        record = subject.record
        if record.locality != "remote" and record.agent != self._agent:
            if self._is_restarting(record.agent, store):
                return None
            return Outcome("critical", f"Agent {record.agent}, which runs this check, is not alive")
        if record.script_id:
            return await self._scripts.run(record)
        if probe.check.type == "alias":
            return self._consul_alias(store, record.key)
        privileges = Privileges(record.locality == "host", "" if record.locality == "remote" else self._address())
        same_host = stored_settings(store.key).check_targets == "instance"
        result = await self._prober.attempt(
            probe.check, probe.host, privileges, redirects=record.redirects, same_host=same_host
        )
        if result.forbidden and (self._is_restarting(record.agent, store) or not self._address()):
            return None
        return outputs.consul(probe.check, probe.host, result)

    def _is_restarting(self, home: str, store: Store) -> bool:
        """Return whether this node stands in for an agent whose liveness lease has not expired yet."""
        return home != self._agent and live_nodes.is_alive(store, home)

    def _privileges(self, checks: Checks, host: str, store: Store) -> Privileges:
        # Nodes that listen only on loopback share a host. They store no privilege for a loopback IP address.
        shared_host = self._allowlist.loopback_only and (checks.loopback or not is_host_name(host))
        if checks.node == self._agent:
            return Privileges(checks.loopback or shared_host, self._address() if checks.local else "")
        return Privileges(shared_host and not live_nodes.is_edge(store, checks.node))


def _alias(store: Store, namespace: str, service: str, id: str) -> Outcome:
    """Evaluate a native alias check. It passes if the instance is ready, or without an ID if any instance is."""
    name = f"alias {namespace}/{service}/{id}".removesuffix("/")
    records = [store.instance(namespace, service, id)] if id else store.instances(namespace, service).values()
    outcome = Outcome("critical", f"{name}: no ready instance")
    for record in records:
        if record is not None and record.spec.status == "ready":
            if not record.spec.warning:
                return Outcome("passing")
            outcome = Outcome("warning", f"{name}: a check warns")
    return outcome
