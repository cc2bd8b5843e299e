"""Route table of agents and cluster settings. Where the scope is ``each``, the handler checks the permission."""

from typing import Final

from discovery.api.agents import (
    check_results,
    check_secrets,
    container_leases,
    corrections,
    hold_effect,
    holds,
    membership,
    overlay,
    ports,
    projects,
    settings,
    vouchers,
)
from discovery.api.handlers import calls, refusals
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route, for_operators
from discovery.api.schema.responses.agents import Agents
from discovery.api.schema.responses.calls import Calls
from discovery.api.schema.responses.holds import HoldEffect, Holds
from discovery.api.schema.responses.projects import ProjectList
from discovery.api.schema.responses.refusals import Refusals
from discovery.base import limits
from discovery.base.reserved_keys.agents import ClusterSettings, Registration
from discovery.base.reserved_keys.overlay_blocks import OverlayHosts
from discovery.base.traffic.roles import Roles
from discovery.cluster.registry import topics

ROUTES: Final = (
    Route.of(
        "agents",
        "/api/v1/agents",
        GET=Endpoint(
            membership.list_all,
            topic=lambda call: topics.ANYTHING,
            responses={200: Agents},
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NODE],
        ),
    ),
    Route.of(
        "agent",
        "/api/v1/agents/{name}",
        PUT=Endpoint(
            membership.register,
            body=membership.AGENT,
            responses={200: Registration},
            permission="register",
            scope="each",
        ),
        DELETE=for_operators(membership.remove, responses={204: None}),
    ),
    Route.of(
        "agent_heartbeat",
        "/api/v1/agents/{name}/heartbeat",
        PUT=Endpoint(
            membership.heartbeat,
            body=membership.HEARTBEAT,
            responses={204: None},
            permission="register",
            scope="each",
            facts=[Fact.CHANGES_NO_STATE],
        ),
    ),
    Route.of(
        "agent_container_heartbeats",
        "/api/v1/agents/{name}/containers/heartbeats",
        POST=Endpoint(
            container_leases.renew,
            body=container_leases.BODY,
            responses={204: None},
            permission="open",  # the handler checks the key in the body
            facts=[Fact.CHANGES_NO_STATE],
        ),
    ),
    Route.of(
        "agent_leave",
        "/api/v1/agents/{name}/leave",
        POST=Endpoint(
            membership.leave, body=membership.LEAVE, responses={204: None}, permission="register", scope="each"
        ),
    ),
    Route.of(
        "agent_checks",
        "/api/v1/agents/{name}/checks",
        POST=Endpoint(
            check_results.post,
            body=check_results.BODY,
            responses={200: check_results.Receipt},
            permission="register",
            scope="each",
        ),
    ),
    Route.of(
        "agent_check_secrets",
        "/api/v1/agents/{name}/checks/secrets",
        POST=Endpoint(
            check_secrets.post,
            body=check_secrets.BODY,
            responses={200: check_secrets.CheckDefinitions},
            permission="register",
            scope="each",
            facts=[Fact.CHANGES_NO_STATE, Fact.NEEDS_NO_LEADER],
        ),
    ),
    Route.of(
        "agent_ports",
        "/api/v1/agents/{name}/ports",
        POST=Endpoint(ports.post, body=ports.BODY, responses={204: None}, permission="register", scope="each"),
    ),
    Route.of(
        "agent_calls",
        "/api/v1/agents/{name}/calls",
        POST=Endpoint(
            calls.report,
            body_max=limits.HTTP_BATCH_BYTES_MAX,
            body=calls.BODY,
            responses={204: None},
            permission="register",
            scope="each",
            facts=[Fact.CHANGES_NO_STATE],
        ),
    ),
    Route.of(
        "agent_refusals",
        "/api/v1/agents/{name}/refusals",
        POST=Endpoint(
            refusals.report,
            body=refusals.BODY,
            responses={204: None},
            permission="register",
            scope="each",
            facts=[Fact.CHANGES_NO_STATE, Fact.NEEDS_NO_LEADER],
        ),
    ),
    Route.of(
        "service_refusals",
        "/api/v1/namespaces/{namespace}/services/{service}/refusals",
        GET=Endpoint(refusals.list_of_service, responses={200: Refusals}, permission="read", facts=[Fact.NEEDS_NODE]),
    ),
    Route.of(
        "calls",
        "/api/v1/calls",
        GET=Endpoint(
            calls.list_all,
            query=calls.QUERY,
            topic=lambda call: topics.ANYTHING,
            responses={200: Calls},
            permission="read",
            scope="each",
            facts=[Fact.NEEDS_NODE],
        ),
    ),
    Route.of(
        "agent_corrections",
        "/api/v1/agents/{name}/corrections",
        POST=Endpoint(
            corrections.post,
            body_max=limits.HTTP_BATCH_BYTES_MAX,
            body=corrections.BODY,
            responses={200: corrections.Receipt},
            permission="register",
            scope="each",
        ),
    ),
    Route.of(
        "agent_vouchers",
        "/api/v1/agents/{name}/vouchers",
        POST=Endpoint(vouchers.issue, responses={200: vouchers.Issued}, permission="register", scope="each"),
    ),
    Route.of(
        "agent_overlay",
        "/api/v1/agents/{name}/overlay",
        PUT=Endpoint(
            overlay.claim,
            body=overlay.BODY,
            responses={200: OverlayHosts},
            permission="register",
            scope="each",
        ),
        DELETE=Endpoint(overlay.release, responses={204: None}, permission="register", scope="each"),
    ),
    Route.of(
        "agent_roles",
        "/api/v1/agents/{name}/roles",
        PUT=Endpoint(
            projects.request_roles,
            body_max=limits.HTTP_BATCH_BYTES_MAX,
            body=projects.ROLES,
            responses={200: Roles},
            permission="register",
            scope="each",
        ),
    ),
    Route.of(
        "holds",
        "/api/v1/holds",
        GET=Endpoint(
            holds.list_all,
            topic=lambda call: topics.ANYTHING,
            responses={200: Holds},
            permission="read",
            scope="each",
        ),
    ),
    Route.of(
        "hold_effect",
        "/api/v1/holds/effect",
        GET=Endpoint(
            hold_effect.preview,
            query=hold_effect.QUERY,
            topic=lambda call: topics.ANYTHING,
            responses={200: HoldEffect},
            permission="read",
            scope="each",
        ),
    ),
    Route.of(
        "host_maintenance",
        "/api/v1/hosts/{name}/maintenance",
        PUT=for_operators(
            holds.start_host_maintenance,
            responses={204: None},
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
        DELETE=for_operators(
            holds.end_host_maintenance,
            frozenset({"status"}),
            responses={204: None},
            facts=[Fact.HONORS_IDEMPOTENCY_KEY],
        ),
    ),
    Route.of(
        "overlay",
        "/api/v1/overlay",
        GET=Endpoint(
            overlay.list_hosts,
            query=overlay.QUERY,
            topic=lambda call: topics.ANYTHING,
            responses={200: OverlayHosts},
            permission="read",
            scope="all",
        ),
    ),
    Route.of(
        "overlay_opening",
        "/api/v1/overlay/openings/{target}/{caller}",
        PUT=for_operators(overlay.open_target, responses={204: None}),
        DELETE=for_operators(overlay.close_target, responses={204: None}),
    ),
    Route.of(
        "projects",
        "/api/v1/projects",
        GET=Endpoint(
            projects.list_all,
            topic=lambda call: topics.ANYTHING,
            responses={200: ProjectList},
            permission="read",
            scope="each",
        ),
    ),
    Route.of(
        "project",
        "/api/v1/projects/{project}",
        PUT=for_operators(projects.share, frozenset({"force"}), body=projects.SHARE, responses={204: None}),
        DELETE=for_operators(projects.release, frozenset({"host"}), responses={204: None}),
    ),
    Route.of(
        "settings",
        "/api/v1/settings",
        GET=Endpoint(
            settings.get,
            topic=settings.topic,
            responses={200: ClusterSettings},
            permission="read",
            scope="each",
        ),
        PUT=for_operators(
            settings.put,
            body=settings.BODY,
            responses={200: ClusterSettings},
        ),
    ),
)
