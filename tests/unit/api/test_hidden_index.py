"""An index header does not distinguish a service that the token may not read from one that does not exist."""

import pytest

from discovery.base.credentials import tokens
from harness.api.server import serving

PATHS = [
    "/api/v1/events?namespace=default&service={}",
    "/api/v1/events?namespace={}",
    "/api/v1/sd/prometheus?namespace=default&service={}",
    "/api/v1/namespaces/{}/services",
    "/v1/health/service/{}",
    "/v1/health/checks/{}",
    "/v1/catalog/service/{}",
    "/v1/agent/health/service/name/{}",
]


@pytest.mark.parametrize("path", PATHS)
async def test_hidden_service_has_the_index_of_an_absent_one(registry, path):
    for namespace, service in (("default", "web"), ("default", "hidden"), ("hidden", "web")):
        registry.register("a", namespace=namespace, service=service)
    secret, token = tokens.generate("reader@n1", ("read:default/web",))
    header = "X-Consul-Index" if path.startswith("/v1/") else "X-Registry-Index"
    async with serving(registry, "none", token) as client:
        client.session.headers["Authorization"] = f"Bearer {secret}"
        hidden, absent = [await client.request("GET", path.format(name)) for name in ("hidden", "absent")]
    assert (hidden.headers[header], hidden.body) == (absent.headers[header], absent.body)
