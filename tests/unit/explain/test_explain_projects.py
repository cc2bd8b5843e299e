"""What the commands say about private projects and environments."""

import pytest

from discovery.traffic.projects import ContainerService
from harness.fakes.container_hosts import DOCKER, host


def adopted(number, *services, **network):
    """Describe a host with the container network."""
    defaults = {"has_overlay": True, "has_private_projects": True, "has_service_addresses": True}
    return host(number, DOCKER, container_services=services, **defaults | network)


def service(name, project="shop", **fields):
    return ContainerService(project, name, is_in_project=True, **fields)


async def test_opening_is_listed_under_the_names_that_the_cluster_uses(site):
    await site.add([adopted(1, service("my-web"), service("caddy", "proxy"), environment="staging")])
    await site.client.request("PUT", "/api/v1/agents/h1/overlay", {"range": "10.210.0.0/16"})

    assert (await site.text("overlay", "open", "My.Web.shop", "--to", "proxy")).stderr == ""

    rows = [line.split() for line in (await site.text("overlay", "list")).stdout.splitlines()]
    assert rows[1][-2:] == ["private", "staging"]
    assert rows[-1] == ["my-web.shop", "proxy"]


async def test_opening_of_an_unknown_project_gets_a_warning(site):
    await site.add([adopted(1, service("db"))])

    assert "did you mean shop?" in (await site.text("overlay", "open", "shpo", "--to", "*")).stderr


async def test_close_names_a_wider_opening_that_remains(site):
    await site.run("overlay", "open", "shop", "--to", "*")
    await site.run("overlay", "open", "db.shop", "--to", "proxy")

    result = await site.text("overlay", "close", "db.shop", "--to", "proxy")

    assert "discovery overlay close shop --to '*'" in result.stderr
    await site.text("overlay", "close", "db.shop", "--to", "proxy", code=1)


@pytest.mark.parametrize(
    ("target", "caller", "code"),
    [("*", "*", 1), ("shop/db", "a", 2), ("*.shop", "a", 2), ("a", "b.c", 2), ("", "a", 2)],
)
async def test_invalid_opening_is_refused(site, target, caller, code):
    assert "must be" in (await site.text("overlay", "open", target, "--to", caller, code=code)).stderr
