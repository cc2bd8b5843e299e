"""Handlers for the identity of a service. They wait for no write, so they need no quorum."""

import asyncio
import re
import time
from collections.abc import Iterable
from typing import Final, Protocol, cast
from urllib.parse import urlsplit

import msgspec
from aiohttp import hdrs, web

from discovery.api.auth import Authorizer, logger, request_token
from discovery.api.caller import AGENT_TOKEN
from discovery.api.http.request_guard import RateLimiter
from discovery.api.join.authority import Authority
from discovery.api.request.application import Application
from discovery.api.request.context import UNCACHED_WRITE, Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.api.request.token_access import EdgeAccess, TokenAccess
from discovery.api.schema.types import TEXT, Body, Field
from discovery.base import limits
from discovery.base.access import mesh
from discovery.base.access.acl import Access, AccessTarget, parse_rule
from discovery.base.errors import ClientError, Conflict, Forbidden, ServerError, Unauthorized
from discovery.base.naming import sites
from discovery.base.reserved_keys.agents import PERMISSION_TARGET
from discovery.integrations.envoy.identity.audit import IdentityAudit
from discovery.security import identity

REQUEST: Final = Body({"csr": Field(TEXT, "A certificate request in PEM. Only its P-256 key is used", required=True)})
_REASON: Final = re.compile(r"(?:cannot issue an identity for \S+: )?(.+?)(?:\. |; |$)")


class IdentityVersion(msgspec.Struct):
    """The state of the CAs. A service asks again after ``check_after`` seconds, and renews if ``version`` changes."""

    version: str
    check_after: float


class ServiceIdentity(IdentityVersion):
    """A SPIFFE ID, its certificate chain and the CAs to trust, as PEM. Times are in seconds from now.

    ``distrusted`` gets a new value when an operator has distrusted a CA. The service should then close its connections.
    """

    id: str
    certificate: str
    ca: str
    renew_after: float
    expires_after: float
    distrusted: str


class Signing:
    """What the identity requests of one node share.

    Attributes:
        turn: held while signing, so that a burst leaves threads for the node's other work.
    """

    def __init__(self, app: Application[Call]) -> None:
        self.audit: Final = IdentityAudit(app.registry, app.registry.node_id)
        app.node_metrics.append(self.audit.samples)
        app.on_shutdown.append(self.audit.close)
        self.limiter: Final = RateLimiter(limits.IDENTITY_SIGNATURES_MAX, "token")
        self.turn: Final = asyncio.Lock()


class _App(Protocol):
    """The part of :class:`discovery.api.app.App` that identities need."""

    authority: Authority | None
    authorizer: Authorizer | None


async def get(call: Call) -> web.StreamResponse:
    """Return a version that changes when the service must renew its certificate at once."""
    authority = await _authorize(call, *call.service_in_path())
    body = IdentityVersion(authority.issuer().version, identity.check_interval_s())
    return call.json_response(body, {hdrs.CACHE_CONTROL: "no-store"})


async def post(call: Call) -> web.StreamResponse:
    """Sign a certificate that proves the identity of a service. Needs a token that names exactly that service."""
    (namespace, service), audit = call.service_in_path(), call.app.state(Signing).audit
    try:
        issued = await _issue(call, namespace, service)
    except ClientError as error:
        audit.add(call.actor, "refused", f"{namespace}/{service}", _reason(error))
        raise
    except ServerError:
        audit.count_failure()
        raise
    validity = f"valid for {issued.expires_after / 3600:.3g}h"
    audit.add(call.actor, "issued", f"{namespace}/{service}", validity)
    logger.info("issued the identity %s to %s, %s", issued.id, call.actor, validity)
    return call.json_response(issued, UNCACHED_WRITE)


def _reason(error: ClientError) -> str:
    """Return the cause of a refusal, without what failed and the remedy."""
    return match[1] if (match := _REASON.match(error.detail)) else error.detail


async def _issue(call: Call, namespace: str, service: str) -> ServiceIdentity:
    authority, signing = await _authorize(call, namespace, service), call.app.state(Signing)
    signing.limiter.check(call.access.name, time.monotonic())
    id, host = mesh.identity(namespace, service), f"{service}.{namespace}.svc.{call.app.zone}"
    _refuse_name_of_node(call, host, call.app.certificate_names())
    csr = REQUEST.read(call.body)["csr"]
    async with signing.turn:
        issuer = authority.issuer()
        lifetime_s = identity.lifetime_s(is_cut_off=call.registry.staleness_ms() >= limits.STALE_AFTER_S * 1000)
        chain, valid_s = await asyncio.to_thread(authority.sign, issuer, csr, id, host, lifetime_s)
    return ServiceIdentity(
        issuer.version, identity.check_interval_s(), id, chain, issuer.trusted, valid_s / 3, valid_s, issuer.distrusted
    )


async def _authorize(call: Call, namespace: str, service: str) -> Authority:
    """Set ``call.access``, and return the CA if the client may have the identity.

    Raises:
        Unauthorized, Forbidden: it may not.
        Conflict: this cluster has no identities.
        Unavailable: this node cannot find out whether the token exists.
    """
    app, failure = cast(_App, call.app), f"cannot issue an identity for {namespace}/{service}"
    if app.authorizer is None:
        raise Conflict(
            f"{failure}: this node checks no tokens, so anyone could get one. Create the cluster with "
            "`discovery init`, or restart its nodes with `discovery serve --http-anonymous none`"
        )
    if fault := await _token_fault(call, app.authorizer, namespace, service):
        error = Forbidden if call.access.name else Unauthorized
        raise error(f"{failure}: {fault}. Use a token with the rule register:{namespace}/{service}")
    if namespace == PERMISSION_TARGET.namespace or sites.is_mirror(namespace):
        owner = "another site" if sites.is_mirror(namespace) else "the cluster itself"
        raise Forbidden(f"{failure}: its namespace belongs to {owner}. Use `discovery run --namespace` with another")
    if app.authority is None:
        raise Conflict(
            f"{failure}: this node does not have the CA key. Create the cluster with `discovery init`, or give its "
            "nodes the key with tls.ca_key (docs/security.md)"
        )
    return app.authority


async def _token_fault(call: Call, authorizer: Authorizer, namespace: str, service: str) -> str:
    """Set ``call.access``, and return why its token does not prove the identity, or an empty string."""
    if not (text := request_token(call)):
        return "the request has no token"
    try:
        access = call.access = await authorizer.authenticate(text)
    except Unauthorized as error:
        return error.detail
    if isinstance(access, EdgeAccess) or text == call.request.headers.get(AGENT_TOKEN):
        return f"the token {access.name} belongs to an edge, not to a service"
    # A rule for many services, such as that of a sync or a container tracker, must not be able to impersonate them.
    if access.allows("operate") or any(rule.names(namespace, service) for rule in access.rules):
        return ""
    own_rules = access.token.rules if isinstance(access, TokenAccess) else ()  # without those of anonymous clients
    if Access(filter(None, map(parse_rule, own_rules))).allows("register", AccessTarget(namespace, service)):
        return f"the token {access.name} has no rule to register exactly this service, and wildcards do not count"
    return f"the token {access.name} may not register this service"


def _refuse_name_of_node(call: Call, host: str, own_names: Iterable[str]) -> None:
    """Raise Conflict if clients that check only the CA and the host name would take the service for a node."""
    advertised = (urlsplit(member.http).hostname or "" for member in call.registry.status().members)
    if {host, f"*.{host.partition('.')[2]}"} & {name.removesuffix(".") for name in (*own_names, *advertised)}:
        raise Conflict(
            f"cannot issue an identity for {host}: it is also the name of a node, which the service could then "
            "impersonate. Use `discovery run` with another name or --namespace"
        )


ROUTE: Final = Route.of(
    "identity",
    "/api/v1/namespaces/{namespace}/services/{service}/identity",
    state=Signing,
    GET=Endpoint(get, responses={200: IdentityVersion}, permission="register", scope="exact"),
    POST=Endpoint(
        post,
        body_max=limits.IDENTITY_REQUEST_BYTES_MAX,
        body=REQUEST,
        responses={200: ServiceIdentity},
        permission="register",
        scope="exact",
        facts=[Fact.CHANGES_NO_STATE, Fact.NEEDS_NO_LEADER],
    ),
)
