"""The HTTP routes for Envoy and the mesh: endpoints for clients that poll, and the identities of services."""

from typing import Final

from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.integrations.envoy import rest
from discovery.integrations.envoy.identity import routes as identity

ROUTES: Final = (
    Route.of(
        "envoy",
        "/v3/discovery:endpoints",
        POST=Endpoint(
            rest.endpoints,
            body=rest.REQUEST,
            responses={200: rest.Endpoints, 304: None},
            permission="read",
            scope="each",
            facts=[Fact.SHOWS_INSTANCES, Fact.READS_BY_POST],
        ),
    ),
    identity.ROUTE,
)
