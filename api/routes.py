"""The route table: paths, methods, parameters, responses and permissions. The integrations add their own routes."""

from typing import Final

from discovery import mounts
from discovery.api import pages
from discovery.api.agents import holds, instance_checks, instance_status
from discovery.api.agents import routes as agents
from discovery.api.edge import renewals
from discovery.api.handlers import (
    audit,
    feed,
    instances,
    kv,
    leases,
    members,
    operator,
    outages,
    overview,
    prometheus_targets,
    registrations,
    rotations,
    selection,
    service_sites,
    services,
    snapshot,
    tokens,
    topics,
    watch,
    whoami,
)
from discovery.api.join import routes as join
from discovery.api.request.context import BYTES, JSON
from discovery.api.request.facts import Fact
from discovery.api.request.pagination import PAGE_QUERY
from discovery.api.request.router import Endpoint, Route, for_operators
from discovery.api.schema import requests
from discovery.api.schema.responses.check_results import CheckResults
from discovery.api.schema.responses.cluster import Cluster, Quotas
from discovery.api.schema.responses.events import Events
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.keys import Deleted, Keys, Revision, Transacted
from discovery.api.schema.responses.leases import Granted, Heartbeat, Heartbeats, LeaseState, LeaseView, Remaining
from discovery.api.schema.responses.outages import Outages
from discovery.api.schema.responses.registrations import Registrations
from discovery.api.schema.responses.resolve import Resolved
from discovery.api.schema.responses.selection import Selection
from discovery.api.schema.responses.services import Namespaces, Services, ServiceSites, ServiceView
from discovery.api.schema.responses.snapshot import Restored
from discovery.api.schema.responses.targets import Targets
from discovery.base import limits

_LEASE_QUERY: Final = frozenset({"lease"})
_IF_REVISION: Final = frozenset({"if_revision"})
_SERVICE: Final = "/api/v1/namespaces/{namespace}/services/{service}"
_INSTANCE: Final = _SERVICE + "/instances/{id}"

_API_ROUTES: Final = (
    Route.of(
        "namespaces",
        "/api/v1/namespaces",
        GET=Endpoint(
            services.list_namespaces,
            PAGE_QUERY,
            topic=topics.namespaces,
            etag=True,
            responses={200: Namespaces},
            permission="read",
            scope="each",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "services",
        "/api/v1/namespaces/{namespace}/services",
        GET=Endpoint(
            services.list_services,
            PAGE_QUERY,
            topic=topics.services,
            etag=True,
            responses={200: Services},
            permission="read",
            scope="each",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "service",
        _SERVICE,
        GET=Endpoint(
            services.get,
            topic=topics.service_with_address,
            etag=True,
            responses={200: ServiceView},
            permission="read",
            facts=[Fact.SHOWS_INSTANCES],
        ),
        PUT=Endpoint(
            services.put,
            _IF_REVISION | {"force"},
            body=requests.SERVICE,
            responses={200: ServiceView, 201: ServiceView},
            permission="operate",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
        DELETE=Endpoint(
            services.delete,
            _IF_REVISION,
            responses={204: None},
            permission="operate",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "service_address",
        _SERVICE + "/address",
        DELETE=Endpoint(services.release_address, responses={204: None}, permission="operate"),
    ),
    Route.of(
        "service_lost",
        _SERVICE + "/lost",
        DELETE=Endpoint(outages.dismiss, responses={204: None}, permission="operate"),
    ),
    Route.of(
        "outages",
        "/api/v1/outages",
        GET=Endpoint(
            outages.list_all,
            responses={200: Outages},
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NODE],
        ),
    ),
    Route.of(
        "service_instances",
        _SERVICE + "/instances",
        GET=Endpoint(
            instances.list_of_service,
            instances.PAGED_QUERY,
            topic=topics.instances,
            etag=True,
            is_cheap=instances.has_short_cached_list,
            responses={200: Instances},
            permission="read",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "service_selection",
        _SERVICE + "/selection",
        GET=Endpoint(
            selection.get,
            selection.QUERY,
            topic=selection.topic,
            etag=True,
            per_agent=True,
            responses={200: Selection},
            permission="read",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "service_sites",
        _SERVICE + "/sites",
        GET=Endpoint(
            service_sites.get,
            topic=service_sites.topic,
            responses={200: ServiceSites},
            permission="read",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "service_checks",
        _SERVICE + "/checks",
        GET=Endpoint(
            instance_checks.list_results,
            instance_checks.QUERY,
            topic=instance_checks.topic,
            responses={200: CheckResults},
            permission="read",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "instance",
        _INSTANCE,
        GET=Endpoint(
            instances.get,
            topic=topics.instance,
            urgent=True,
            etag=True,
            responses={200: InstanceView},
            permission="read",
            facts=[Fact.SHOWS_INSTANCES],
        ),
        PUT=Endpoint(
            instances.put,
            _LEASE_QUERY | _IF_REVISION,
            body=requests.INSTANCE,
            responses={200: InstanceView, 201: InstanceView},
            permission="register",
            scope="instance",
            facts=[Fact.REGISTERS_INSTANCE, Fact.HONORS_IDEMPOTENCY_KEY],
        ),
        DELETE=Endpoint(
            instance_status.delete,
            instances.DELETE_QUERY,
            responses={204: None},
            permission="register",
            scope="holder",
            facts=[Fact.REMOVES_INSTANCE, Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "heartbeat",
        _INSTANCE + "/heartbeat",
        PUT=Endpoint(
            instances.heartbeat,
            _LEASE_QUERY,
            responses={200: Heartbeat},
            permission="register",
            scope="holder",
            facts=[Fact.RENEWS_INSTANCE, Fact.CHANGES_NO_STATE],
        ),
    ),
    Route.of(
        "status",
        _INSTANCE + "/status",
        PUT=Endpoint(
            instance_status.put,
            _LEASE_QUERY | _IF_REVISION | {"keep_drain"},
            body=requests.SET_STATUS,
            responses={200: InstanceView},
            permission="register",
            scope="holder",
            facts=[Fact.SETS_STATUS, Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "weight",
        _INSTANCE + "/weight",
        PUT=Endpoint(
            instance_status.put_weight,
            _IF_REVISION,
            body=requests.SET_WEIGHT,
            responses={200: InstanceView},
            permission="register",
        ),
    ),
    Route.of(
        "hold",
        _INSTANCE + "/holds/{kind}",
        PUT=Endpoint(
            holds.put,
            _IF_REVISION,
            responses={200: InstanceView},
            permission="register",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
        DELETE=Endpoint(
            holds.delete,
            _IF_REVISION | {"status"},
            responses={200: InstanceView, 204: None},
            permission="register",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "registrations",
        "/api/v1/registrations",
        POST=Endpoint(
            registrations.register,
            body_max=limits.HTTP_BATCH_BYTES_MAX,
            body=registrations.BODY,
            responses={200: Registrations},
            permission="register",
            scope="each",
            facts=[Fact.REGISTERS_INSTANCES, Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "heartbeats",
        "/api/v1/heartbeats",
        POST=Endpoint(
            instances.heartbeats,
            body_max=limits.HTTP_BATCH_BYTES_MAX,
            body=instances.BATCH,
            responses={200: Heartbeats},
            permission="register",
            scope="each",
            facts=[Fact.RENEWS_INSTANCES, Fact.CHANGES_NO_STATE],
        ),
    ),
    Route.of(
        "instances",
        "/api/v1/instances",
        GET=Endpoint(
            overview.list_all,
            instances.ALL_QUERY | overview.QUERY,
            topic=overview.topic,
            etag=True,
            responses={200: overview.AllInstances},
            permission="read",
            scope="each",
            facts=[Fact.SHOWS_INSTANCES, Fact.LISTS_ALL_INSTANCES],
        ),
    ),
    Route.of(
        "instance_leases",
        "/api/v1/namespaces/{namespace}/leases",
        GET=Endpoint(
            leases.list_remaining,
            leases.REMAINING_QUERY,
            topic=topics.anything,
            responses={200: Remaining},
            permission="read",
            scope="each",
        ),
    ),
    Route.of(
        "leases",
        "/api/v1/leases",
        POST=Endpoint(
            leases.grant,
            body=leases.GRANT,
            responses={201: Granted},
            permission="register",
            scope="each",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "lease",
        "/api/v1/leases/{lease}",
        GET=Endpoint(
            leases.get,
            topic=topics.lease,
            responses={200: LeaseState},
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NODE],
        ),
        PUT=Endpoint(
            leases.renew,
            responses={200: LeaseView},
            permission="register",
            scope="each",
            facts=[Fact.RENEWS_LEASE, Fact.CHANGES_NO_STATE, Fact.HONORS_IDEMPOTENCY_KEY],
        ),
        DELETE=Endpoint(
            leases.revoke,
            responses={204: None},
            permission="register",
            scope="each",
            facts=[Fact.WITHDRAWS_INSTANCES, Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "kv",
        "/api/v1/kv/{key*}",
        GET=Endpoint(
            kv.get,
            kv.GET_QUERY,
            topic=topics.key,
            etag=True,
            responses={200: {BYTES: bytes, JSON: Keys}},
            permission="read",
            facts=[Fact.SHOWS_KEYS],
        ),
        PUT=Endpoint(
            kv.put,
            kv.PUT_QUERY,
            kv.BODY_BYTES_MAX,
            responses={200: Revision},
            permission="register",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
        DELETE=Endpoint(
            kv.delete,
            kv.DELETE_QUERY,
            responses={200: Deleted},
            permission="register",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "txn",
        "/api/v1/txn",
        POST=Endpoint(
            kv.transact,
            body_max=limits.HTTP_BATCH_BYTES_MAX,
            body=kv.TXN,
            responses={200: Transacted},
            permission="register",
            scope="each",
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "watch",
        "/api/v1/watch",
        GET=Endpoint(
            watch.get,
            watch.QUERY,
            kind="stream",
            responses={200: {watch.LINES: bytes, watch.EVENTS: bytes}},
            permission="read",
            scope="query",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "events",
        "/api/v1/events",
        GET=Endpoint(
            operator.events,
            operator.EVENTS_QUERY,
            topic=topics.events,
            responses={200: Events},
            permission="read",
            scope="each",
        ),
    ),
    Route.of(
        "cluster",
        "/api/v1/cluster",
        GET=Endpoint(
            operator.cluster,
            topic=topics.anything,
            urgent=True,
            responses={200: Cluster},
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NO_STATE],
        ),
    ),
    Route.of(
        "quotas",
        "/api/v1/quotas",
        GET=Endpoint(
            operator.quotas,
            responses={200: Quotas},
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NODE],
        ),
    ),
    Route.of(
        "members",
        "/api/v1/cluster/members",
        POST=for_operators(
            members.add,
            body=members.ADD,
            responses={200: Cluster},
            facts=[Fact.NEEDS_NO_STATE],
        ),
    ),
    Route.of(
        "member",
        "/api/v1/cluster/members/{id}",
        PUT=for_operators(
            members.update,
            body=members.UPDATE,
            responses={200: Cluster},
            facts=[Fact.NEEDS_NO_STATE],
        ),
        DELETE=for_operators(
            members.remove,
            responses={204: None},
            facts=[Fact.NEEDS_NO_STATE],
        ),
    ),
    Route.of(
        "leader",
        "/api/v1/cluster/leader",
        POST=for_operators(
            members.transfer_leadership,
            body=members.TRANSFER,
            responses={200: Cluster},
            facts=[Fact.NEEDS_NO_STATE],
        ),
    ),
    Route.of(
        "snapshot",
        "/api/v1/snapshot",
        GET=for_operators(
            snapshot.get,
            topic=topics.anything,
            responses={200: bytes},
            media=BYTES,
            facts=[Fact.TRANSFERS_BACKUP],
        ),
        PUT=for_operators(
            snapshot.put,
            frozenset({"force", "from_cluster", "undo"}),
            streams_body=True,
            responses={200: Restored},
            facts=[Fact.TRANSFERS_BACKUP],
        ),
    ),
    Route.of(
        "resolve",
        "/api/v1/resolve",
        GET=Endpoint(
            operator.resolve,
            operator.RESOLVE_QUERY,
            topic=topics.catalog,
            per_client=True,
            responses={200: Resolved},
            permission="read",
            scope="each",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    Route.of(
        "prometheus",
        "/api/v1/sd/prometheus",
        GET=Endpoint(
            prometheus_targets.targets,
            prometheus_targets.QUERY,
            topic=prometheus_targets.topic,
            per_agent=True,
            responses={200: {JSON: list[Targets]}},
            permission="read",
            scope="each",
            facts=[Fact.SHOWS_INSTANCES],
        ),
    ),
    *agents.ROUTES,
    *renewals.ROUTES,
    *feed.ROUTES,
    *tokens.ROUTES,
    whoami.ROUTE,
    *audit.ROUTES,
    *join.ROUTES,
    *rotations.ROUTES,
    *operator.HEALTH,
)
_MOUNTED: Final[tuple[Route, ...]] = tuple(route for module in mounts.load("routes") for route in module.ROUTES)

ROUTES: Final = pages.with_pages((*_API_ROUTES, *(route for route in _MOUNTED if not route.foreign_api)))
"""The native API, which ``/openapi.json`` describes."""
ALL_ROUTES: Final = (*ROUTES, *(route for route in _MOUNTED if route.foreign_api))
"""The native API, and then those of other products."""
