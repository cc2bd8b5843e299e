"""The routes of the API as data: path, methods, what each takes."""

from __future__ import annotations

from typing import Final

from discovery import limits
from discovery.api import pages
from discovery.api.handlers import (
    envoy,
    feed,
    instances,
    kv,
    leases,
    members,
    operator,
    prometheus,
    services,
    snapshot,
    tokens,
    topics,
    watch,
)
from discovery.api.request.context import BYTES, JSON
from discovery.api.request.pagination import PAGE_QUERY
from discovery.api.request.router import Endpoint, Route
from discovery.api.schema import requests, responses, views

_JSON: Final = limits.HTTP_BODY_BYTES_MAX
_HOLDER: Final = frozenset({"lease"})
_IF_REVISION: Final = frozenset({"if_revision"})
_SERVICE: Final = "/api/v1/namespaces/{namespace}/services/{service}"
_INSTANCE: Final = _SERVICE + "/instances/{id}"

_PAGE: Final = PAGE_QUERY | instances.LIST_QUERY

ROUTES: Final = (
    Route(
        "namespaces",
        "/api/v1/namespaces",
        {
            "GET": Endpoint(
                services.list_namespaces,
                "read",
                PAGE_QUERY,
                topic=topics.namespaces,
                tagged=True,
                answers={200: responses.Namespaces},
                right="read",
                over="each",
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
                tagged=True,
                answers={200: responses.Services},
                right="read",
                over="each",
            )
        },
    ),
    Route(
        "service",
        _SERVICE,
        {
            "GET": Endpoint(
                services.get, "read", topic=topics.service, tagged=True, answers={200: views.ServiceView}, right="read"
            ),
            "PUT": Endpoint(
                services.put,
                "write",
                _IF_REVISION,
                _JSON,
                body=requests.SERVICE,
                answers={200: views.ServiceView, 201: views.ServiceView},
                right="operate",
            ),
            "DELETE": Endpoint(services.delete, "write", answers={204: None}, right="operate"),
        },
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
                tagged=True,
                answers={200: responses.Instances},
                right="read",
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
                tagged=True,
                answers={200: views.InstanceView},
                right="read",
            ),
            "PUT": Endpoint(
                instances.put,
                "write",
                _HOLDER | _IF_REVISION,
                _JSON,
                body=requests.INSTANCE,
                answers={200: views.InstanceView, 201: views.InstanceView},
                right="register",
            ),
            "DELETE": Endpoint(
                instances.delete, "write", instances.DELETE_QUERY, answers={204: None}, right="register"
            ),
        },
    ),
    Route(
        "heartbeat",
        _INSTANCE + "/heartbeat",
        {"PUT": Endpoint(instances.heartbeat, "write", _HOLDER, answers={200: responses.Heartbeat}, right="register")},
    ),
    Route(
        "status",
        _INSTANCE + "/status",
        {
            "PUT": Endpoint(
                instances.put_status,
                "write",
                _HOLDER,
                _JSON,
                body=requests.SET_STATUS,
                answers={200: views.InstanceView},
                right="register",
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
                answers={200: responses.Heartbeats},
                right="register",
                over="each",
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
                tagged=True,
                answers={200: responses.Instances},
                right="read",
                over="each",
            )
        },
    ),
    Route(
        "instance_leases",
        "/api/v1/namespaces/{namespace}/leases",
        {
            "GET": Endpoint(
                leases.of,
                "read",
                leases.OF,
                topic=topics.anything,
                answers={200: responses.Remaining},
                right="read",
                over="each",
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
                body_max=_JSON,
                body=leases.GRANT,
                answers={201: responses.Granted},
                right="register",
                over="each",
            )
        },
    ),
    Route(
        "lease",
        "/api/v1/leases/{lease}",
        {
            "GET": Endpoint(
                leases.get, "read", topic=topics.lease, answers={200: responses.LeaseState}, right="read", over="each"
            ),
            "PUT": Endpoint(leases.renew, "write", answers={200: views.LeaseView}, right="register", over="each"),
            "DELETE": Endpoint(leases.revoke, "write", answers={204: None}, right="register", over="each"),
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
                tagged=True,
                answers={200: {BYTES: bytes, JSON: responses.Keys}},
                right="read",
            ),
            "PUT": Endpoint(
                kv.put,
                "write",
                kv.PUT_QUERY,
                limits.VALUE_BYTES_MAX,
                answers={200: responses.Revision},
                right="register",
            ),
            "DELETE": Endpoint(kv.delete, "write", kv.DELETE_QUERY, answers={200: responses.Deleted}, right="register"),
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
                answers={200: responses.Transacted},
                right="register",
                over="each",
            )
        },
    ),
    Route(
        "watch",
        "/api/v1/watch",
        {
            "GET": Endpoint(
                watch.get,
                "follow",
                watch.QUERY,
                answers={200: {watch.LINES: bytes, watch.EVENTS: bytes}},
                right="read",
                over="query",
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
                answers={200: responses.Events},
                right="read",
                over="each",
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
                answers={200: responses.Cluster},
                right="read",
                over="each",
            )
        },
    ),
    Route(
        "quotas",
        "/api/v1/quotas",
        {"GET": Endpoint(operator.quotas, "plain", answers={200: responses.Quotas}, right="read", over="each")},
    ),
    Route(
        "members",
        "/api/v1/cluster/members",
        {
            "POST": Endpoint(
                members.add,
                "write",
                body_max=_JSON,
                body=members.ADD,
                answers={200: responses.Cluster},
                right="operate",
                over="all",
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
                body_max=_JSON,
                body=members.UPDATE,
                answers={200: responses.Cluster},
                right="operate",
                over="all",
            ),
            "DELETE": Endpoint(members.remove, "write", answers={204: None}, right="operate", over="all"),
        },
    ),
    Route(
        "leader",
        "/api/v1/cluster/leader",
        {
            "POST": Endpoint(
                members.lead,
                "write",
                body_max=_JSON,
                body=members.LEAD,
                answers={200: responses.Cluster},
                right="operate",
                over="all",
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
                answers={200: bytes},
                media=BYTES,
                right="operate",
                over="all",
            ),
            "PUT": Endpoint(
                snapshot.put,
                "write",
                frozenset({"force"}),
                streams=True,
                answers={200: responses.Restored},
                right="operate",
                over="all",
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
                personal=True,
                answers={200: responses.Resolved},
                right="read",
                over="each",
            )
        },
    ),
    Route(
        "prometheus",
        "/api/v1/sd/prometheus",
        {
            "GET": Endpoint(
                prometheus.targets,
                "read",
                prometheus.QUERY,
                topic=topics.targets,
                answers={200: {JSON: list[responses.Targets]}},
                right="read",
                over="each",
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
                body_max=_JSON,
                body=envoy.REQUEST,
                answers={200: responses.Endpoints, 304: None},
                right="read",
                over="each",
            )
        },
    ),
    *feed.ROUTES,
    *tokens.ROUTES,
    *operator.HEALTH,
    *pages.ROUTES,
)
