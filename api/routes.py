"""The route table of the native API: paths, methods, parameters, responses and permissions."""

from __future__ import annotations

from typing import Final

from discovery import limits
from discovery.api import pages
from discovery.api.agents import instance_checks, instance_status
from discovery.api.agents import routes as agents
from discovery.api.edge import renewals
from discovery.api.envoy import rest as envoy
from discovery.api.handlers import (
    audit,
    feed,
    instances,
    kv,
    leases,
    members,
    operator,
    outages,
    prometheus_targets,
    registrations,
    rotations,
    selection,
    service_sites,
    services,
    snapshot,
    syncs,
    tokens,
    topics,
    watch,
    whoami,
)
from discovery.api.identity import routes as identity
from discovery.api.join import routes as join
from discovery.api.login import routes as login
from discovery.api.request.context import BYTES, JSON
from discovery.api.request.pagination import PAGE_QUERY
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import requests, responses, views

_JSON_BYTES_MAX: Final = limits.HTTP_BODY_BYTES_MAX
_LEASE_QUERY: Final = frozenset({"lease"})
_IF_REVISION: Final = frozenset({"if_revision"})
_SERVICE: Final = "/api/v1/namespaces/{namespace}/services/{service}"
_INSTANCE: Final = _SERVICE + "/instances/{id}"

_PAGE: Final = instances.PAGED_QUERY

_API_ROUTES: Final = (
    Route(
        "namespaces",
        "/api/v1/namespaces",
        {
            "GET": Endpoint(
                services.list_namespaces,
                "read",
                PAGE_QUERY,
                topic=topics.namespaces,
                etag=True,
                responses={200: responses.Namespaces},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "services",
        "/api/v1/namespaces/{namespace}/services",
        {
            "GET": Endpoint(
                services.list_services,
                "read",
                PAGE_QUERY,
                topic=topics.services,
                etag=True,
                responses={200: responses.Services},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "service",
        _SERVICE,
        {
            "GET": Endpoint(
                services.get,
                "read",
                topic=topics.service,
                etag=True,
                responses={200: views.ServiceView},
                permission="read",
            ),
            "PUT": Endpoint(
                services.put,
                "write",
                _IF_REVISION,
                _JSON_BYTES_MAX,
                body=requests.SERVICE,
                responses={200: views.ServiceView, 201: views.ServiceView},
                permission="operate",
            ),
            "DELETE": Endpoint(services.delete, "write", _IF_REVISION, responses={204: None}, permission="operate"),
        },
    ),
    Route(
        "service_lost",
        _SERVICE + "/lost",
        {"DELETE": Endpoint(outages.dismiss, "write", responses={204: None}, permission="operate")},
    ),
    Route(
        "outages",
        "/api/v1/outages",
        {"GET": Endpoint(outages.list_all, "plain", responses={200: outages.Outages}, permission="read", scope="each")},
    ),
    Route(
        "service_instances",
        _SERVICE + "/instances",
        {
            "GET": Endpoint(
                instances.list_of_service,
                "read",
                _PAGE,
                topic=topics.instances,
                etag=True,
                is_cheap=instances.has_short_cached_list,
                responses={200: responses.Instances},
                permission="read",
            )
        },
    ),
    Route(
        "service_selection",
        _SERVICE + "/selection",
        {
            "GET": Endpoint(
                selection.get,
                "read",
                selection.QUERY,
                topic=selection.topic,
                etag=True,
                per_agent=True,
                responses={200: responses.Selection},
                permission="read",
            )
        },
    ),
    Route(
        "service_sites",
        _SERVICE + "/sites",
        {
            "GET": Endpoint(
                service_sites.get,
                "read",
                topic=service_sites.topic,
                responses={200: service_sites.ServiceSites},
                permission="read",
            )
        },
    ),
    Route(
        "service_checks",
        _SERVICE + "/checks",
        {
            "GET": Endpoint(
                instance_checks.list_results,
                "read",
                instance_checks.QUERY,
                topic=instance_checks.topic,
                responses={200: instance_checks.CheckResults},
                permission="read",
            )
        },
    ),
    Route(
        "instance",
        _INSTANCE,
        {
            "GET": Endpoint(
                instances.get,
                "read",
                topic=topics.instance,
                urgent=True,
                etag=True,
                responses={200: views.InstanceView},
                permission="read",
            ),
            "PUT": Endpoint(
                instances.put,
                "write",
                _LEASE_QUERY | _IF_REVISION,
                _JSON_BYTES_MAX,
                body=requests.INSTANCE,
                responses={200: views.InstanceView, 201: views.InstanceView},
                permission="register",
                scope="instance",
            ),
            "DELETE": Endpoint(
                instance_status.delete,
                "write",
                instances.DELETE_QUERY,
                responses={204: None},
                permission="register",
                scope="holder",
            ),
        },
    ),
    Route(
        "heartbeat",
        _INSTANCE + "/heartbeat",
        {
            "PUT": Endpoint(
                instances.heartbeat,
                "write",
                _LEASE_QUERY,
                responses={200: responses.Heartbeat},
                permission="register",
                scope="holder",
            )
        },
    ),
    Route(
        "status",
        _INSTANCE + "/status",
        {
            "PUT": Endpoint(
                instance_status.put,
                "write",
                _LEASE_QUERY | _IF_REVISION | {"keep_drain"},
                _JSON_BYTES_MAX,
                body=requests.SET_STATUS,
                responses={200: views.InstanceView},
                permission="register",
                scope="holder",
            )
        },
    ),
    Route(
        "weight",
        _INSTANCE + "/weight",
        {
            "PUT": Endpoint(
                instance_status.put_weight,
                "write",
                _IF_REVISION,
                _JSON_BYTES_MAX,
                body=requests.SET_WEIGHT,
                responses={200: views.InstanceView},
                permission="register",
            )
        },
    ),
    Route(
        "registrations",
        "/api/v1/registrations",
        {
            "POST": Endpoint(
                registrations.register,
                "write",
                body_max=limits.HTTP_BATCH_BYTES_MAX,
                body=registrations.BODY,
                responses={200: responses.Registrations},
                permission="register",
                scope="each",
            )
        },
    ),
    Route(
        "heartbeats",
        "/api/v1/heartbeats",
        {
            "POST": Endpoint(
                instances.heartbeats,
                "write",
                body_max=limits.HTTP_BATCH_BYTES_MAX,
                body=instances.BATCH,
                responses={200: responses.Heartbeats},
                permission="register",
                scope="each",
            )
        },
    ),
    Route(
        "instances",
        "/api/v1/instances",
        {
            "GET": Endpoint(
                instances.list_all,
                "read",
                _PAGE,
                topic=topics.all_instances,
                etag=True,
                responses={200: responses.Instances},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "instance_leases",
        "/api/v1/namespaces/{namespace}/leases",
        {
            "GET": Endpoint(
                leases.list_remaining,
                "read",
                leases.REMAINING_QUERY,
                topic=topics.anything,
                responses={200: responses.Remaining},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "leases",
        "/api/v1/leases",
        {
            "POST": Endpoint(
                leases.grant,
                "write",
                body_max=_JSON_BYTES_MAX,
                body=leases.GRANT,
                responses={201: responses.Granted},
                permission="register",
                scope="each",
            )
        },
    ),
    Route(
        "lease",
        "/api/v1/leases/{lease}",
        {
            "GET": Endpoint(
                leases.get,
                "read",
                topic=topics.lease,
                responses={200: responses.LeaseState},
                permission="read",
                scope="each",
            ),
            "PUT": Endpoint(
                leases.renew, "write", responses={200: views.LeaseView}, permission="register", scope="each"
            ),
            "DELETE": Endpoint(leases.revoke, "write", responses={204: None}, permission="register", scope="each"),
        },
    ),
    Route(
        "kv",
        "/api/v1/kv/{key*}",
        {
            "GET": Endpoint(
                kv.get,
                "read",
                kv.GET_QUERY,
                topic=topics.key,
                etag=True,
                responses={200: {BYTES: bytes, JSON: responses.Keys}},
                permission="read",
            ),
            "PUT": Endpoint(
                kv.put,
                "write",
                kv.PUT_QUERY,
                kv.BODY_BYTES_MAX,
                responses={200: responses.Revision},
                permission="register",
            ),
            "DELETE": Endpoint(
                kv.delete, "write", kv.DELETE_QUERY, responses={200: responses.Deleted}, permission="register"
            ),
        },
    ),
    Route(
        "txn",
        "/api/v1/txn",
        {
            "POST": Endpoint(
                kv.transact,
                "write",
                body_max=limits.HTTP_BATCH_BYTES_MAX,
                body=kv.TXN,
                responses={200: responses.Transacted},
                permission="register",
                scope="each",
            )
        },
    ),
    Route(
        "watch",
        "/api/v1/watch",
        {
            "GET": Endpoint(
                watch.get,
                "stream",
                watch.QUERY,
                responses={200: {watch.LINES: bytes, watch.EVENTS: bytes}},
                permission="read",
                scope="query",
            )
        },
    ),
    Route(
        "events",
        "/api/v1/events",
        {
            "GET": Endpoint(
                operator.events,
                "read",
                operator.EVENTS_QUERY,
                topic=topics.events,
                responses={200: responses.Events},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "cluster",
        "/api/v1/cluster",
        {
            "GET": Endpoint(
                operator.cluster,
                "read",
                topic=topics.anything,
                urgent=True,
                responses={200: responses.Cluster},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "quotas",
        "/api/v1/quotas",
        {"GET": Endpoint(operator.quotas, "plain", responses={200: responses.Quotas}, permission="read", scope="each")},
    ),
    Route(
        "members",
        "/api/v1/cluster/members",
        {
            "POST": Endpoint(
                members.add,
                "write",
                body_max=_JSON_BYTES_MAX,
                body=members.ADD,
                responses={200: responses.Cluster},
                permission="operate",
                scope="all",
            )
        },
    ),
    Route(
        "member",
        "/api/v1/cluster/members/{id}",
        {
            "PUT": Endpoint(
                members.update,
                "write",
                body_max=_JSON_BYTES_MAX,
                body=members.UPDATE,
                responses={200: responses.Cluster},
                permission="operate",
                scope="all",
            ),
            "DELETE": Endpoint(members.remove, "write", responses={204: None}, permission="operate", scope="all"),
        },
    ),
    Route(
        "leader",
        "/api/v1/cluster/leader",
        {
            "POST": Endpoint(
                members.transfer_leadership,
                "write",
                body_max=_JSON_BYTES_MAX,
                body=members.TRANSFER,
                responses={200: responses.Cluster},
                permission="operate",
                scope="all",
            )
        },
    ),
    Route(
        "snapshot",
        "/api/v1/snapshot",
        {
            "GET": Endpoint(
                snapshot.get,
                "read",
                topic=topics.anything,
                responses={200: bytes},
                media=BYTES,
                permission="operate",
                scope="all",
            ),
            "PUT": Endpoint(
                snapshot.put,
                "write",
                frozenset({"force"}),
                streams_body=True,
                responses={200: responses.Restored},
                permission="operate",
                scope="all",
            ),
        },
    ),
    Route(
        "resolve",
        "/api/v1/resolve",
        {
            "GET": Endpoint(
                operator.resolve,
                "read",
                operator.RESOLVE_QUERY,
                topic=topics.catalog,
                per_client=True,
                responses={200: responses.Resolved},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "prometheus",
        "/api/v1/sd/prometheus",
        {
            "GET": Endpoint(
                prometheus_targets.targets,
                "read",
                prometheus_targets.QUERY,
                topic=prometheus_targets.topic,
                responses={200: {JSON: list[responses.Targets]}},
                permission="read",
                scope="each",
            )
        },
    ),
    Route(
        "envoy",
        "/v3/discovery:endpoints",
        {
            "POST": Endpoint(
                envoy.endpoints,
                "write",
                body_max=_JSON_BYTES_MAX,
                body=envoy.REQUEST,
                responses={200: responses.Endpoints, 304: None},
                permission="read",
                scope="each",
            )
        },
    ),
    identity.ROUTE,
    *agents.ROUTES,
    *renewals.ROUTES,
    *syncs.ROUTES,
    *feed.ROUTES,
    *tokens.ROUTES,
    whoami.ROUTE,
    *login.ROUTES,
    *audit.ROUTES,
    *join.ROUTES,
    *rotations.ROUTES,
    *operator.HEALTH,
)
ROUTES: Final = pages.with_pages(_API_ROUTES)
