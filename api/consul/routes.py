"""Route table of the Consul API, and all else that the server needs to mount it."""

from __future__ import annotations

from functools import partial
from typing import Final

from discovery.access.acl import Permission
from discovery.api.consul import (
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
from discovery.api.consul.protocol import paths
from discovery.api.consul.protocol.request import Handler, with_plain_errors
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route, Scope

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
                "plain",
                permission=read if method == "GET" else write,
                scope=scope,
                facts=facts,
            )
            for method, handler in methods.items()
        },
    )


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
    _route("agent/services", "each", Fact.SHOWS_INSTANCES, GET=agent.services),
    _route("agent/service/register", "each", Fact.REGISTERS_SERVICE, Fact.NEEDS_AGENT, PUT=agent.register_service),
    _route(
        "agent/service/deregister/{id+}", "each", Fact.REMOVES_SERVICE, Fact.NEEDS_AGENT, PUT=agent.deregister_service
    ),
    _route(
        "agent/service/maintenance/{id+}",
        "each",
        Fact.SETS_MAINTENANCE,
        Fact.NEEDS_AGENT,
        PUT=agent.service_maintenance,
    ),
    _route("agent/service/{id+}", "each", Fact.SHOWS_INSTANCES, GET=agent.service),
    _route(
        "agent/maintenance", "all", Fact.WITHDRAWS_INSTANCES, Fact.NEEDS_AGENT, write="operate", PUT=agent.maintenance
    ),
    _route("agent/checks", "each", Fact.SHOWS_INSTANCES, GET=agent.checks),
    _route("agent/check/register", "each", Fact.REGISTERS_CHECK, Fact.NEEDS_AGENT, PUT=agent.register_check),
    _route("agent/check/deregister/{id+}", "each", Fact.NEEDS_AGENT, PUT=agent.deregister_check),
    _route("agent/check/pass/{id+}", "each", Fact.REPORTS_CHECK, Fact.NEEDS_AGENT, PUT=partial(agent.report, "pass")),
    _route("agent/check/warn/{id+}", "each", Fact.REPORTS_CHECK, Fact.NEEDS_AGENT, PUT=partial(agent.report, "warn")),
    _route("agent/check/fail/{id+}", "each", Fact.REPORTS_CHECK, Fact.NEEDS_AGENT, PUT=partial(agent.report, "fail")),
    _route(
        "agent/check/update/{id+}", "each", Fact.REPORTS_CHECK, Fact.NEEDS_AGENT, PUT=partial(agent.report, "update")
    ),
    _route("agent/health/service/id/{id+}", "each", Fact.SHOWS_INSTANCES, GET=agent.health_by_id),
    _route(
        "agent/health/service/name/{name+}",
        "each",
        Fact.SHOWS_INSTANCES,
        Fact.NAMES_CONSUL_SERVICE,
        GET=agent.health_by_name,
    ),
    _route("catalog/services", "each", Fact.SHOWS_INSTANCES, GET=catalog.services),
    _route("catalog/service/{name+}", "each", Fact.SHOWS_INSTANCES, Fact.NAMES_CONSUL_SERVICE, GET=catalog.service),
    _route("catalog/nodes", "each", GET=catalog.nodes),
    _route("catalog/node/{name+}", "each", Fact.SHOWS_INSTANCES, GET=catalog.node),
    _route("catalog/node-services/{name+}", "each", Fact.SHOWS_INSTANCES, GET=catalog.node_services),
    _route("catalog/register", "each", PUT=catalog.register, POST=catalog.register),
    _route("catalog/deregister", "each", Fact.REMOVES_FROM_CATALOG, PUT=catalog.deregister, POST=catalog.deregister),
    _route("health/service/{name+}", "each", Fact.SHOWS_INSTANCES, Fact.NAMES_CONSUL_SERVICE, GET=health.service),
    _route("health/checks/{name+}", "each", Fact.SHOWS_INSTANCES, Fact.NAMES_CONSUL_SERVICE, GET=health.checks),
    _route("health/node/{name+}", "each", Fact.SHOWS_INSTANCES, GET=health.node),
    _route("health/state/{state+}", "each", Fact.SHOWS_INSTANCES, GET=health.state),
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
    _route("query/{id+}/execute", "each", Fact.SHOWS_INSTANCES, GET=prepared_query.execute),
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
        PUT=operator.set_autopilot_configuration,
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
    _mesh_route("config/{path+}", unsupported.config_entry),
    *(_mesh_route(path, unsupported.empty_mesh_list) for path in _EMPTY_MESH_LISTS),
    *map(_mesh_route, _REFUSED_MESH_PATHS),
    _route("acl/{rest*}", "each", write="read", GET=status.acl, PUT=status.acl, POST=status.acl, DELETE=status.acl),
)
