"""The routes on which trackers report labels, and on which Traefik reads them."""

from typing import Final

from discovery.api.consul_wire.routes import route
from discovery.api.request.facts import Fact
from discovery.api.request.router import Endpoint, Route
from discovery.integrations.traefik import catalog, reports

ROUTES: Final = (
    Route.of(
        "traefik_labels",
        "/api/v1/traefik",
        POST=Endpoint(
            reports.report,
            body=reports.BODY,
            responses={204: None},
            permission="register",
            scope="each",
            facts=[Fact.CHANGES_NO_STATE],
        ),
    ),
    route("traefik/{project}/v1/catalog/services", "each", Fact.NEEDS_NODE, GET=catalog.services),
    route("traefik/{project}/v1/health/service/{name+}", "each", Fact.NEEDS_NODE, GET=catalog.service),
)
