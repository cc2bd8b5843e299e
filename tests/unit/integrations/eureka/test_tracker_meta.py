"""A Eureka client cannot give an instance a cluster address."""

from tests.unit.api.test_tracker_meta import cluster, eureka

__all__ = ["cluster"]


async def test_eureka_client_cannot_add_the_keys_later(cluster):
    await cluster.send("register:default", *eureka({}))

    path = "/eureka/apps/WEB/a/metadata?container.cluster_address=10.210.1.2"
    assert (await cluster.send("register:default", "PUT", path)).status == 403
