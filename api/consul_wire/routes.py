"""Build a route that follows Consul's conventions."""

from typing import Any

from discovery.api.consul_wire import unsupported
from discovery.api.consul_wire.paths import PREFIX
from discovery.api.consul_wire.request import Handler, with_plain_errors
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route, Scope
from discovery.base.access.acl import Permission


def route(
    path: str,
    scope: Scope = "default",
    *facts: Fact,
    write: Permission = "register",
    read: Permission = "read",
    recorded_by: Any = None,
    **methods: Handler,
) -> Route:
    """Return a route below ``/v1/``.

    Args:
        scope: the resources that the permission must cover: ``default`` (that namespace), ``all``, ``consul key`` (the
            key in the path), ``consul keys`` (all of them), or ``each`` if the handler checks every resource itself.
        facts: those of all its methods.
        write: the permission for all methods except GET.
        read: the permission for GET.
        recorded_by: that of all its endpoints.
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
                recorded_by=recorded_by,
            )
            for method, handler in methods.items()
        },
        foreign_api="Consul",
        check=unsupported.check,
    )
