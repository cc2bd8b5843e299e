"""Route table of the Consul API, and all else that the server needs to mount it."""

from functools import partial
from typing import Final

from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route, Scope
from discovery.base.access.acl import Permission
from discovery.integrations.consul.api import (
    agent,
    catalog,
    event,
    health,
    kv,
    operator,
    prepared_query,
    session,
    snapshot,
    status,
    txn,
    unsupported,
)
from discovery.integrations.consul.protocol import paths
from discovery.integrations.consul.protocol.request import Handler, with_plain_errors
from discovery.integrations.traefik import catalog as traefik

PREFIX: Final = paths.PREFIX

check_supported: Final = unsupported.check


def redirect(path: str, query: str) -> dict[str, str] | None:
    """Return the headers of the 301 that Consul sends for a raw path with ``//``, ``.`` or ``..``, or ``None``."""
    clean = paths.clean(path)
    return paths.redirect_headers(clean, query) if clean != path and clean.startswith(PREFIX) else None


def _route(
    path: str,
    scope: Scope = "default",
    *facts: Fact,
    write: Permission = "register",
    read: Permission = "read",
    **methods: Handler,
) -> Route:
    """Build a route.

    Args:
        scope: the resources that the permission must cover: ``default`` (that namespace), ``all``, ``consul key`` (the
            key in the path), ``consul keys`` (all of them), or ``each`` if the handler checks every resource itself.
        facts: those of all its methods.
        write: the permission for all methods except GET.
        read: the permission for GET.
    """
    name = f"consul_{path.partition('{')[0].strip('/').replace('/', '_').replace('-', '_')}"
    return Route(
        name,
        PREFIX + path,
        {
            method: Endpoint(
                with_plain_errors(handler),
                permission=read if method == "GET" else write,
                scope=scope,
                facts=facts,
            )
            for method, handler in methods.items()
        },
    )


def _agent_write(path: str, put: Handler, *facts: Fact) -> Route:
    return _route(path, "each", Fact.NEEDS_AGENT, *facts, PUT=put)


def _instance_read(path: str, get: Handler, *facts: Fact) -> Route:
    return _route(path, "each", Fact.SHOWS_INSTANCES, *facts, GET=get)


def _mesh_route(path: str, get: Handler = unsupported.refuse_mesh) -> Route:
    """Build a route that refuses all writes. It needs no permission to write, because it changes nothing."""
    return _route(
        path,
        "each",
        write="read",
        GET=get,
        PUT=unsupported.refuse_mesh,
        POST=unsupported.refuse_mesh,
        DELETE=unsupported.refuse_mesh,
    )


_EMPTY_MESH_LISTS: Final = (
    "catalog/connect/{name+}", "catalog/gateway-services/{name+}", "health/connect/{name+}", "health/ingress/{name+}",
    "connect/intentions", "peerings", "exported-services", "imported-services",
)  # fmt: skip
_REFUSED_MESH_PATHS: Final = (
    "connect/{rest*}", "agent/connect/{rest*}", "config", "discovery-chain/{rest*}", "peering/{rest*}",
    "namespace", "namespace/{rest*}", "namespaces", "partition", "partition/{rest*}", "partitions",
)  # fmt: skip

ROUTES: Final = (
    _route("status/leader", "each", Fact.NEEDS_NO_STATE, GET=status.leader),
    _route("status/peers", "each", Fact.NEEDS_NO_STATE, GET=status.peers),
    _route("agent/self", "each", GET=status.agent_self),
    _route("agent/members", "each", GET=status.members),
    _route("agent/metrics", "each", GET=operator.metrics),
    _route("agent/force-leave/{name+}", "all", write="operate", PUT=operator.force_leave),
    _route("agent/reload", "all", Fact.CONCERNS_PROCESS, write="operate", PUT=operator.reload),
    _route("agent/join/{address+}", "all", Fact.CONCERNS_PROCESS, write="operate", PUT=operator.join),
    _route("agent/leave", "all", Fact.CONCERNS_PROCESS, write="operate", PUT=operator.leave),
    _instance_read("agent/services", agent.services),
    _agent_write("agent/service/register", agent.register_service, Fact.REGISTERS_SERVICE),
    _agent_write("agent/service/deregister/{id+}", agent.deregister_service, Fact.REMOVES_SERVICE),
    _agent_write("agent/service/maintenance/{id+}", agent.service_maintenance, Fact.SETS_MAINTENANCE),
    _instance_read("agent/service/{id+}", agent.service),
    _route(
        "agent/maintenance", "all", Fact.WITHDRAWS_INSTANCES, Fact.NEEDS_AGENT, write="operate", PUT=agent.maintenance
    ),
    _instance_read("agent/checks", agent.checks),
    _agent_write("agent/check/register", agent.register_check, Fact.REGISTERS_CHECK),
    _agent_write("agent/check/deregister/{id+}", agent.deregister_check),
    _agent_write("agent/check/pass/{id+}", partial(agent.report, "pass"), Fact.REPORTS_CHECK),
    _agent_write("agent/check/warn/{id+}", partial(agent.report, "warn"), Fact.REPORTS_CHECK),
    _agent_write("agent/check/fail/{id+}", partial(agent.report, "fail"), Fact.REPORTS_CHECK),
    _agent_write("agent/check/update/{id+}", partial(agent.report, "update"), Fact.REPORTS_CHECK),
    _instance_read("agent/health/service/id/{id+}", agent.health_by_id),
    _instance_read("agent/health/service/name/{name+}", agent.health_by_name, Fact.NAMES_CONSUL_SERVICE),
    _instance_read("catalog/services", catalog.services),
    _instance_read("catalog/service/{name+}", catalog.service, Fact.NAMES_CONSUL_SERVICE),
    _route("catalog/nodes", "each", GET=catalog.nodes),
    _instance_read("catalog/node/{name+}", partial(catalog.node, by_id=True)),
    _instance_read("catalog/node-services/{name+}", partial(catalog.node, by_id=False)),
    _route("catalog/register", "each", PUT=catalog.register, POST=catalog.register),
    _route("catalog/deregister", "each", Fact.REMOVES_FROM_CATALOG, PUT=catalog.deregister, POST=catalog.deregister),
    _instance_read("health/service/{name+}", health.service, Fact.NAMES_CONSUL_SERVICE),
    _instance_read("health/checks/{name+}", health.checks, Fact.NAMES_CONSUL_SERVICE),
    _instance_read("health/node/{name+}", health.node),
    _instance_read("health/state/{state+}", health.state),
    _route("kv", "each", Fact.SHOWS_KEYS, GET=kv.add_slash),
    _route("kv/{key*}", "consul key", Fact.SHOWS_KEYS, GET=kv.get, PUT=kv.put, DELETE=kv.delete),
    _route("session/create", "consul keys", PUT=session.create),
    _route("session/renew/{id+}", "consul keys", Fact.CHANGES_NO_STATE, PUT=session.renew),
    _route("session/destroy/{id+}", "consul keys", PUT=session.destroy),
    _route("session/info/{id+}", "consul keys", GET=session.info),
    _route("session/list", "consul keys", GET=session.list_all),
    _route("session/node/{node+}", "consul keys", GET=session.list_node),
    _route("txn", "each", Fact.REMOVES_IN_TRANSACTION, PUT=txn.transact),
    _route("event/fire/{name+}", PUT=event.fire),
    _route("event/list", GET=event.list_all),
    _route("query", "default", Fact.SHOWS_INSTANCES, GET=prepared_query.list_all, POST=prepared_query.create),
    _route(
        "query/{id+}",
        "default",
        Fact.SHOWS_INSTANCES,
        GET=prepared_query.get,
        PUT=prepared_query.update,
        DELETE=prepared_query.delete,
    ),
    _instance_read("query/{id+}/execute", prepared_query.execute),
    _route("query/{id+}/explain", "default", Fact.SHOWS_INSTANCES, GET=prepared_query.explain),
    _route("catalog/datacenters", "each", GET=status.datacenters),
    _route("coordinate/nodes", "each", GET=status.coordinate_nodes),
    _route("coordinate/datacenters", "each", GET=status.coordinate_datacenters),
    _route("coordinate/node/{name+}", "each", GET=status.coordinate_node),
    _route("operator/raft/configuration", "each", Fact.NEEDS_NODE, GET=operator.raft_configuration),
    _route("operator/raft/peer", "all", write="operate", DELETE=operator.remove_peer),
    _route("operator/autopilot/health", "each", Fact.NEEDS_NODE, GET=operator.autopilot_health),
    _route("operator/autopilot/state", "each", Fact.NEEDS_NODE, GET=operator.autopilot_state),
    _route(
        "operator/autopilot/configuration",
        "each",
        Fact.NEEDS_NODE,
        write="operate",
        GET=operator.autopilot_configuration,
        PUT=operator.configure_autopilot,
    ),
    _route(
        "snapshot",
        "all",
        Fact.TRANSFERS_BACKUP,
        read="operate",
        write="operate",
        GET=snapshot.save,
        PUT=snapshot.restore,
    ),
    _route("traefik/{project}/v1/catalog/services", "each", Fact.NEEDS_NODE, GET=traefik.services),
    _route("traefik/{project}/v1/health/service/{name+}", "each", Fact.NEEDS_NODE, GET=traefik.service),
    _mesh_route("config/{path+}", unsupported.config_entry),
    *(_mesh_route(path, unsupported.empty_mesh_list) for path in _EMPTY_MESH_LISTS),
    *map(_mesh_route, _REFUSED_MESH_PATHS),
    _route("acl/{rest*}", "each", write="read", GET=status.acl, PUT=status.acl, POST=status.acl, DELETE=status.acl),
)
