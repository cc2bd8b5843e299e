"""The routes of the API as data: path, methods, what each takes."""

from __future__ import annotations

from typing import Final

from discovery import limits
from discovery.api import (
    answers,
    envoy,
    feed,
    instance,
    kv,
    lease,
    members,
    operate,
    pages,
    prometheus,
    service,
    snapshot,
    spec,
    tokens,
    topic,
    view,
    watch,
)
from discovery.api.call import BYTES, JSON
from discovery.api.paging import PAGE_QUERY
from discovery.api.route import Endpoint, Route

_JSON: Final = limits.HTTP_BODY_BYTES_MAX
_HOLDER: Final = frozenset({"lease"})
_IF_REVISION: Final = frozenset({"if_revision"})
_SERVICE: Final = "/api/v1/namespaces/{namespace}/services/{service}"
_INSTANCE: Final = _SERVICE + "/instances/{id}"

_PAGE: Final = PAGE_QUERY | instance.LIST_QUERY

ROUTES: Final = (
    Route(
        "namespaces",
        "/api/v1/namespaces",
        {
            "GET": Endpoint(
                service.list_namespaces,
                "read",
                PAGE_QUERY,
                topic=topic.namespaces,
                tagged=True,
                answers={200: answers.Namespaces},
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
                service.list_services,
                "read",
                PAGE_QUERY,
                topic=topic.services,
                tagged=True,
                answers={200: answers.Services},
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
                service.get, "read", topic=topic.service, tagged=True, answers={200: view.ServiceView}, right="read"
            ),
            "PUT": Endpoint(
                service.put,
                "write",
                _IF_REVISION,
                _JSON,
                body=spec.SERVICE,
                answers={200: view.ServiceView, 201: view.ServiceView},
                right="operate",
            ),
            "DELETE": Endpoint(service.delete, "write", answers={204: None}, right="operate"),
        },
    ),
    Route(
        "service_instances",
        _SERVICE + "/instances",
        {
            "GET": Endpoint(
                instance.list_of_service,
                "read",
                _PAGE,
                topic=topic.instances,
                tagged=True,
                answers={200: answers.Instances},
                right="read",
            )
        },
    ),
    Route(
        "instance",
        _INSTANCE,
        {
            "GET": Endpoint(
                instance.get,
                "read",
                topic=topic.instance,
                urgent=True,
                tagged=True,
                answers={200: view.InstanceView},
                right="read",
            ),
            "PUT": Endpoint(
                instance.put,
                "write",
                _HOLDER | _IF_REVISION,
                _JSON,
                body=spec.INSTANCE,
                answers={200: view.InstanceView, 201: view.InstanceView},
                right="register",
            ),
            "DELETE": Endpoint(instance.delete, "write", instance.DELETE_QUERY, answers={204: None}, right="register"),
        },
    ),
    Route(
        "heartbeat",
        _INSTANCE + "/heartbeat",
        {"PUT": Endpoint(instance.heartbeat, "write", _HOLDER, answers={200: answers.Heartbeat}, right="register")},
    ),
    Route(
        "status",
        _INSTANCE + "/status",
        {
            "PUT": Endpoint(
                instance.put_status,
                "write",
                _HOLDER,
                _JSON,
                body=spec.SET_STATUS,
                answers={200: view.InstanceView},
                right="register",
            )
        },
    ),
    Route(
        "heartbeats",
        "/api/v1/heartbeats",
        {
            "POST": Endpoint(
                instance.heartbeats,
                "write",
                body_max=limits.HTTP_BATCH_BYTES_MAX,
                body=instance.BATCH,
                answers={200: answers.Heartbeats},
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
                instance.list_all,
                "read",
                _PAGE,
                topic=topic.all_instances,
                tagged=True,
                answers={200: answers.Instances},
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
                lease.of,
                "read",
                lease.OF,
                topic=topic.anything,
                answers={200: answers.Remaining},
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
                lease.grant,
                "write",
                body_max=_JSON,
                body=lease.GRANT,
                answers={201: answers.Granted},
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
                lease.get, "read", topic=topic.lease, answers={200: answers.LeaseState}, right="read", over="each"
            ),
            "PUT": Endpoint(lease.renew, "write", answers={200: view.LeaseView}, right="register", over="each"),
            "DELETE": Endpoint(lease.revoke, "write", answers={204: None}, right="register", over="each"),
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
                topic=topic.key,
                tagged=True,
                answers={200: {BYTES: bytes, JSON: answers.Keys}},
                right="read",
            ),
            "PUT": Endpoint(
                kv.put, "write", kv.PUT_QUERY, limits.VALUE_BYTES_MAX, answers={200: answers.Revision}, right="register"
            ),
            "DELETE": Endpoint(kv.delete, "write", kv.DELETE_QUERY, answers={200: answers.Deleted}, right="register"),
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
                answers={200: answers.Transacted},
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
                operate.events,
                "read",
                operate.EVENTS_QUERY,
                topic=topic.events,
                answers={200: answers.Events},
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
                operate.cluster,
                "read",
                topic=topic.anything,
                urgent=True,
                answers={200: answers.Cluster},
                right="read",
                over="each",
            )
        },
    ),
    Route(
        "quotas",
        "/api/v1/quotas",
        {"GET": Endpoint(operate.quotas, "plain", answers={200: answers.Quotas}, right="read", over="each")},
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
                answers={200: answers.Cluster},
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
                answers={200: answers.Cluster},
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
                answers={200: answers.Cluster},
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
                topic=topic.anything,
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
                answers={200: answers.Restored},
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
                operate.resolve,
                "read",
                operate.RESOLVE_QUERY,
                topic=topic.catalog,
                personal=True,
                answers={200: answers.Resolved},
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
                topic=topic.targets,
                answers={200: {JSON: list[answers.Targets]}},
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
                answers={200: answers.Endpoints, 304: None},
                right="read",
                over="each",
            )
        },
    ),
    *feed.ROUTES,
    *tokens.ROUTES,
    *operate.HEALTH,
    *pages.ROUTES,
)
