"""Send the definitions, corrections and check results of a node's host to its own registry."""

from collections.abc import Callable

from discovery.api import auth
from discovery.api.agents import check_results, corrections
from discovery.base.access import acl
from discovery.base.config.addresses import is_loopback
from discovery.base.config.schema import Config
from discovery.base.errors import Forbidden, NotApplied, Unauthorized
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.base.reserved_keys.catalog_records import CheckRecord
from discovery.base.system import shared_range
from discovery.cluster.catalog import check_definition, check_plan, parsing, service_plan
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.fields import reject
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.scope import CLUSTER, AgentScope
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.registry.service import Registry
from discovery.cluster.registry.token_index import token_of_voucher
from discovery.cluster.store import Store
from discovery.host.agent.entries import Correction, Name, Outcome
from discovery.host.agent.files import registration
from discovery.host.agent.files.model import Definition
from discovery.host.checks.runner import Backend, Runner


class NodeTransport:
    """The :class:`discovery.host.agent.transport.Transport` of a node. Without a token, it may register anything.

    Args:
        authorizer: verifies the tokens of definitions; ``None`` if this node ignores tokens.
    """

    def __init__(
        self, registry: Registry, agent: AgentInfo, allowlist: Allowlist, authorizer: auth.Authorizer | None
    ) -> None:
        self._registry = registry
        self._agent = agent
        self._caller = registration.caller_of(agent)
        self._allowlist = allowlist
        self._authorizer = authorizer

    @property
    def store(self) -> Store:
        """The node's state."""
        return self._registry.store

    def describe(self) -> AgentInfo:
        """Return this agent, also during an outage."""
        return self._agent

    def agent(self) -> AgentInfo:
        """Return this agent. Raises NotApplied until the cluster has a state."""
        if not self.store.history:
            raise NotApplied("the cluster has no state yet")
        return self._agent

    async def catch_up(self) -> None:
        """Wait until the state includes every acknowledged write."""
        await self._registry.barrier()

    async def register(self, definition: Definition) -> None:
        """Register a service or a check."""
        datacenter, service_id = self._agent.datacenter, definition.service_id

        def service(catalog: CatalogPlan, scope: AgentScope) -> None:
            registration.register_service(definition, self._agent, self._allowlist, catalog, scope)

        def check(catalog: CatalogPlan, scope: AgentScope) -> None:
            node = scope.find_service(catalog.plan, service_id, "disrupt") if service_id else scope.node
            record = catalog.service(node, service_id) if service_id else None
            if service_id and record is None:
                reject(f'ServiceID "{service_id}" does not exist', 404)
            admitted = self._admit(parsing.check(node, definition.body, record, datacenter=datacenter))
            scope.ensure_node(catalog, node)
            check_plan.put_check(catalog, scope.owned(admitted, node))

        await self._write(service if definition.name.kind == "service" else check, definition.token)

    async def deregister(self, name: Name, token: str) -> None:
        """Remove an entry if it is still from this node's files. The node needs no token for that."""

        def operation(catalog: CatalogPlan, scope: AgentScope) -> None:
            for node in (CLUSTER, scope.node):
                if name.kind == "check":
                    if (check := catalog.check(node, name.id)) and scope.may_remove(check):
                        check_plan.remove_check(catalog, check)
                elif (record := catalog.service(node, name.id)) and scope.may_remove(record):
                    service_plan.remove_service(catalog, record)

        await self._write(operation, "")

    async def correct(self, correction: Correction, token: str) -> Outcome:
        """Apply a correction. Raises Forbidden or Unauthorized if the token that registered its entry has ended."""
        if self._authorizer is not None and (correction.voucher or token):
            await self._registry.barrier()
            try:
                if correction.voucher:
                    token_of_voucher(self.store, correction.voucher)
                else:
                    await self._authorizer.authenticate(token)
            except Forbidden, Unauthorized:
                await corrections.keep_hold(self._registry, correction, self._agent.name, self._agent.address)
                raise
        return await corrections.apply(self._registry, correction, self._caller, acl.FULL, self._agent.address)

    def _admit(self, check: CheckRecord) -> CheckRecord:
        return check_definition.admit(check, self._caller, self._allowlist, own_agent=self._agent.name)

    async def _write(self, operation: Callable[[CatalogPlan, AgentScope], None], token: str) -> None:
        access = await self._authorizer.authenticate(token) if token and self._authorizer else acl.FULL

        def in_scope(catalog: CatalogPlan) -> None:
            operation(catalog, AgentScope(self._caller, self._agent))

        await CatalogWriter(self._registry, f"{self._agent.address} {access.name}".rstrip(), access).request(in_scope)


def check_runner(
    registry: Registry, config: Config, address: Callable[[], str], fatal: Callable[[str, BaseException], object]
) -> Runner:
    """Return a runner that writes its results through Raft. ``address`` returns the agent's advertised address."""
    backend = Backend(
        address,
        StoredChecks(),
        lambda report: check_results.apply(registry, report, registry.node_id),
        cluster=registry,
        runs_scripts=config.checks.scripts,
    )
    loopback_only = all(map(is_loopback, (*config.http.listen, config.raft.listen)))
    allowlist = Allowlist(config.checks.allow, loopback=loopback_only, is_in_shared_range=shared_range.has_host)
    return Runner(registry, backend, allowlist, fatal)
