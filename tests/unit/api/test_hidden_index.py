"""An index header does not distinguish a service that the token may not read from one that does not exist."""

import pytest

from discovery.command import Register
from discovery.model import Instance
from discovery.security import tokens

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
async def test_hidden_service_has_the_index_of_an_absent_one(registry, node, path):
    for namespace, service in (("default", "web"), ("default", "hidden"), ("hidden", "web")):
        await registry.write(Register(Instance(namespace, service, "a", ("10.0.0.7",)), True, None, True, 0, 0, 0))
    secret, token = tokens.generate("reader@n1", ("read:default/web",))
    header = "X-Consul-Index" if path.startswith("/v1/") else "X-Registry-Index"
    async with node(registry, "none", token) as client:
        client.session.headers["Authorization"] = f"Bearer {secret}"
        hidden, absent = [await client.request("GET", path.format(name)) for name in ("hidden", "absent")]
    assert (hidden.headers[header], hidden.body) == (absent.headers[header], absent.body)
