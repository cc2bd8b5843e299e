"""What a route of an integration can ask of the server."""

import pytest

from discovery.api import app
from discovery.api.http.problem import BadRequest
from discovery.api.request.router import Endpoint, Route
from harness.api.server import serving


class Visits:
    def __init__(self, application):
        self.count = 0
        self.is_closed = False
        application.on_shutdown.append(self.close)

    async def close(self):
        self.is_closed = True


async def visit(call):
    visits = call.app.state(Visits)
    visits.count += 1
    return call.json_response(visits.count)


def refuse_query(pattern, raw_query, headers):
    if raw_query:
        raise BadRequest(f"{pattern} takes no query")


@pytest.fixture(autouse=True)
def mounted(monkeypatch):
    methods = {"GET": Endpoint(visit, permission="read", scope="all")}
    routes = [Route(name, f"/{name}", methods, foreign_api="Test", check=refuse_query, state=Visits) for name in "ab"]
    monkeypatch.setattr(app, "ALL_ROUTES", routes)
    monkeypatch.setattr("harness.api.server._routers", [])  # the other tests share one router


async def test_state_is_shared_by_the_routes_of_one_server(registry):
    async with serving(registry) as first, serving(registry) as second:
        assert (await first.request("GET", "/a")).json == 1
        assert (await first.request("GET", "/b")).json == 2
        assert (await second.request("GET", "/a")).json == 1


async def test_state_is_closed_with_its_server(registry):
    async with serving(registry) as client:
        visits = client.server.app.state(Visits)
        assert not visits.is_closed
    assert visits.is_closed


async def test_check_comes_before_authorization(registry):
    async with serving(registry, "none") as client:
        assert (await client.request("GET", "/a")).status == 401
        assert (await client.request("GET", "/a?x=1")).status == 400
