"""Plan the registration of a service from a file: in a node's registry, or in the view of a host. No I/O."""

from msgspec.structs import replace

from discovery.base.access.acl import Access
from discovery.base.reserved_keys.agents import AgentInfo, Caller
from discovery.cluster.catalog import check_definition, parsing
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.planner import CatalogPlan
from discovery.cluster.catalog.scope import AgentScope
from discovery.cluster.store import Store
from discovery.host.agent import commands, entries
from discovery.host.agent.entries import Entry
from discovery.host.agent.files.model import Definition


def caller_of(agent: AgentInfo) -> Caller:
    """Return an agent as the client that registers its files."""
    return Caller(agent.name, agent.address, "127.0.0.1", "host", from_file=True)


def register_service(
    definition: Definition, agent: AgentInfo, allowlist: Allowlist, catalog: CatalogPlan, scope: AgentScope
) -> None:
    """Add a service to a plan. Raises ConsulError or ClientError."""
    parsed = parsing.service(scope.node, definition.body, datacenter=agent.datacenter)
    checks = tuple(
        check_definition.admit(check, scope.caller, allowlist, own_agent=agent.name) for check in parsed.checks
    )
    scope.register(catalog, replace(parsed, checks=checks), replace_checks=False)


def rehearse(
    view: Store, definition: Definition, agent: AgentInfo, allowlist: Allowlist, access: Access
) -> Entry | None:
    """Return a service as it would be once its file is applied. Raises ConsulError or ClientError."""
    catalog = CatalogPlan(view, access)
    scope = AgentScope(caller_of(agent), agent)
    register_service(definition, agent, allowlist, catalog, scope)
    catalog.instances.finish()
    if catalog.plan.empty:
        entry = entries.read(view, agent.name, definition.name)
    else:
        entry = commands.after_batch(view, catalog.plan.batch(), agent.name, definition.name)
    if entry is None:
        return None
    kept = tuple(check for check in entry.checks if not check.file_agent or check.id in definition.check_ids)
    return replace(entry, checks=kept)
