"""What narrow tokens get from the routes for Envoy."""

from tests.unit.api.handlers.test_tokens import bearer, closed, create_token
from tests.unit.api.test_container_rule import edge

__all__ = ["closed", "edge"]


async def test_request_with_one_unreadable_service_is_refused(closed):
    reader = bearer(await create_token(closed, "reader", "read:a/web"))
    body = {"resource_names": ["web.a", "web.b"]}
    assert (await closed.request("POST", "/v3/discovery:endpoints", body, reader)).status == 403


async def test_rule_for_containers_gives_no_identity(edge):
    edge.join("register:containers:*")
    assert (await edge.send("GET", "namespaces/default/services/web/identity")).status == 403
