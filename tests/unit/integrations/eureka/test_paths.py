"""The paths that Eureka clients send."""

from discovery.api.request.router import Router
from discovery.api.routes import ALL_ROUTES


def test_final_slash_is_ignored():
    router = Router(ALL_ROUTES)
    assert router.match("/eureka/apps/WEB/a/") == router.match("/eureka/apps/WEB/a")
    assert router.match("/eureka/apps/WEB/a") is not None
