"""The handler that tells a client who it is and what it may do."""

from collections.abc import Callable
from typing import Final

from aiohttp import web

from discovery.api.request.context import Call
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.api.request.token_access import TokenAccess
from discovery.api.schema import codec, requests, views
from discovery.api.schema.responses.whoami import Whoami
from discovery.base.access import stored_rules
from discovery.base.access.acl import EVERYTHING, Access, AccessTarget, Permission
from discovery.base.reserved_keys import catalog_names

_PERMISSIONS: Final[tuple[Permission, ...]] = ("read", "register", "operate")
_QUERY: Final = frozenset({"services", "key"})


async def whoami(call: Call) -> web.Response:
    """Get the caller's token name, rules and permissions, also for the services and the key in the query."""
    query, access = codec.parse_query(call.raw_query, _QUERY), call.access
    token = access.token if isinstance(access, TokenAccess) else None
    services = filter(None, str(query.get("services", "")).split(","))
    keys = [str(query["key"])] if "key" in query else []
    body = Whoami(
        name=access.name or None,
        allow=list(stored_rules.to_show(token.rules)) if token else [],
        expires=views.timestamp(token.expires_ms or None) if token else None,
        everywhere=_on(access, EVERYTHING),
        somewhere=_granted(access.allows_any),
        services={name: _on(access, _service(name)) for name in services},
        keys={key: _on(access, AccessTarget(key=key)) for key in keys},
    )
    return call.json_response(body, {"Cache-Control": "no-store"})


def _service(name: str) -> AccessTarget:
    namespace, slash, service = name.partition("/")
    if not slash:
        codec.reject("services", "must be NAMESPACE/SERVICE, separated by commas", name)
    return AccessTarget(*requests.names(namespace, service)[:2])


def _on(access: Access, target: AccessTarget) -> list[Permission]:
    return _granted(lambda permission: access.allows(*catalog_names.required_permission(permission, target)))


def _granted(allows: Callable[[Permission], bool]) -> list[Permission]:
    return list(filter(allows, _PERMISSIONS))


ROUTE: Final = Route.of(
    "whoami",
    "/api/v1/whoami",
    GET=Endpoint(whoami, _QUERY, responses={200: Whoami}, permission="open", scope="caller", facts=[Fact.NEEDS_NODE]),
)
