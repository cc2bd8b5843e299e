"""Route table of the Consul API."""

from functools import partial
from typing import Any, Final

from discovery.api.consul_wire.request import Handler
from discovery.api.consul_wire.routes import route
from discovery.api.request.facts import Fact
from discovery.api.request.router import Route
from discovery.integrations.consul import recording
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


def _agent_write(path: str, put: Handler, *facts: Fact, recorded_by: Any = None) -> Route:
    return route(path, "each", Fact.NEEDS_AGENT, *facts, recorded_by=recorded_by, PUT=put)


def _check_report(verb: str) -> Route:
    put, recorded_by = partial(agent.report, verb), partial(recording.check_report, verb)
    return _agent_write(f"agent/check/{verb}/{{id+}}", put, Fact.REPORTS_CHECK, recorded_by=recorded_by)


def _instance_read(path: str, get: Handler, *facts: Fact) -> Route:
    return route(path, "each", Fact.SHOWS_INSTANCES, *facts, GET=get)


def _mesh_route(path: str, get: Handler = unsupported.refuse_mesh) -> Route:
    """Build a route that refuses all writes. It needs no permission to write, because it changes nothing."""
    return route(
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
    route("status/leader", "each", Fact.REPORTS_HEALTH, read="open", GET=status.leader),
    route("status/peers", "each", Fact.REPORTS_HEALTH, read="open", GET=status.peers),
    route("agent/self", "each", GET=status.agent_self),
    route("agent/members", "each", GET=status.members),
    route("agent/metrics", "each", GET=operator.metrics),
    route("agent/force-leave/{name+}", "all", write="operate", PUT=operator.force_leave),
    route("agent/reload", "all", Fact.CONCERNS_PROCESS, write="operate", PUT=operator.reload),
    route("agent/join/{address+}", "all", Fact.CONCERNS_PROCESS, write="operate", PUT=operator.join),
    route("agent/leave", "all", Fact.CONCERNS_PROCESS, write="operate", PUT=operator.leave),
    _instance_read("agent/services", agent.services),
    _agent_write("agent/service/register", agent.register_service, recorded_by=recording.service_registration),
    _agent_write("agent/service/deregister/{id+}", agent.deregister_service, recorded_by=recording.service_removal),
    _agent_write("agent/service/maintenance/{id+}", agent.service_maintenance, recorded_by=recording.maintenance),
    _instance_read("agent/service/{id+}", agent.service),
    route(
        "agent/maintenance", "all", Fact.WITHDRAWS_INSTANCES, Fact.NEEDS_AGENT, write="operate", PUT=agent.maintenance
    ),
    _instance_read("agent/checks", agent.checks),
    _agent_write("agent/check/register", agent.register_check, recorded_by=recording.check_registration),
    _agent_write("agent/check/deregister/{id+}", agent.deregister_check),
    *map(_check_report, ("pass", "warn", "fail", "update")),
    _instance_read("agent/health/service/id/{id+}", agent.health_by_id, Fact.REPORTS_HEALTH),
    _instance_read(
        "agent/health/service/name/{name+}", agent.health_by_name, Fact.NAMES_CONSUL_SERVICE, Fact.REPORTS_HEALTH
    ),
    _instance_read("catalog/services", catalog.services),
    _instance_read("catalog/service/{name+}", catalog.service, Fact.NAMES_CONSUL_SERVICE),
    route("catalog/nodes", "each", GET=catalog.nodes),
    _instance_read("catalog/node/{name+}", partial(catalog.node, by_id=True)),
    _instance_read("catalog/node-services/{name+}", partial(catalog.node, by_id=False)),
    route("catalog/register", "each", PUT=catalog.register, POST=catalog.register),
    route(
        "catalog/deregister",
        "each",
        recorded_by=recording.catalog_removal,
        PUT=catalog.deregister,
        POST=catalog.deregister,
    ),
    _instance_read("health/service/{name+}", health.service, Fact.NAMES_CONSUL_SERVICE),
    _instance_read("health/checks/{name+}", health.checks, Fact.NAMES_CONSUL_SERVICE),
    _instance_read("health/node/{name+}", health.node),
    _instance_read("health/state/{state+}", health.state),
    route("kv", "each", Fact.SHOWS_KEYS, GET=kv.add_slash),
    route("kv/{key*}", "consul key", Fact.SHOWS_KEYS, GET=kv.get, PUT=kv.put, DELETE=kv.delete),
    route("session/create", "consul keys", PUT=session.create),
    route("session/renew/{id+}", "consul keys", Fact.CHANGES_NO_STATE, PUT=session.renew),
    route("session/destroy/{id+}", "consul keys", PUT=session.destroy),
    route("session/info/{id+}", "consul keys", GET=session.info),
    route("session/list", "consul keys", GET=session.list_all),
    route("session/node/{node+}", "consul keys", GET=session.list_node),
    route("txn", "each", recorded_by=recording.transaction, PUT=txn.transact),
    route("event/fire/{name+}", PUT=event.fire),
    route("event/list", GET=event.list_all),
    route("query", "default", Fact.SHOWS_INSTANCES, GET=prepared_query.list_all, POST=prepared_query.create),
    route(
        "query/{id+}",
        "default",
        Fact.SHOWS_INSTANCES,
        GET=prepared_query.get,
        PUT=prepared_query.update,
        DELETE=prepared_query.delete,
    ),
    _instance_read("query/{id+}/execute", prepared_query.execute),
    route("query/{id+}/explain", "default", Fact.SHOWS_INSTANCES, GET=prepared_query.explain),
    route("catalog/datacenters", "each", GET=status.datacenters),
    route("coordinate/nodes", "each", GET=status.coordinate_nodes),
    route("coordinate/datacenters", "each", GET=status.coordinate_datacenters),
    route("coordinate/node/{name+}", "each", GET=status.coordinate_node),
    route("operator/raft/configuration", "each", Fact.NEEDS_NODE, GET=operator.raft_configuration),
    route("operator/raft/peer", "all", write="operate", DELETE=operator.remove_peer),
    route("operator/autopilot/health", "each", Fact.NEEDS_NODE, Fact.REPORTS_HEALTH, GET=operator.autopilot_health),
    route("operator/autopilot/state", "each", Fact.NEEDS_NODE, GET=operator.autopilot_state),
    route(
        "operator/autopilot/configuration",
        "each",
        Fact.NEEDS_NODE,
        write="operate",
        GET=operator.autopilot_configuration,
        PUT=operator.configure_autopilot,
    ),
    route(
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
    route("acl/{rest*}", "each", write="read", GET=status.acl, PUT=status.acl, POST=status.acl, DELETE=status.acl),
)
