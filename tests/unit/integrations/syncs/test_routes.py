"""What the list of syncs says about an export to Kubernetes."""

import json

import pytest

from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from harness.api.server import serving

PREFIX = "sync/kubernetes-export/blue/"


async def announce(client, value):
    """Store the key of a new replica, and return its path."""
    lease = (await client.request("POST", "/api/v1/leases", {"ttl": 60})).json["id"]
    path = f"/api/v1/kv/{PREFIX}replica/{lease}?lease={lease}"
    assert (await client.request("PUT", path, value)).status < 300
    return path


def report(warning, **instances):
    return json.dumps({"report": {"instances": list(instances.items()), "warnings": [warning]}}).encode()


async def export(client):
    [view] = (await client.request("GET", "/api/v1/syncs")).json["syncs"]
    return view["instances"], view["warnings"]


async def test_latest_report_of_each_namespace_counts(client):
    live = await announce(client, report("old", shop=1))
    await announce(client, report("stopped", shop=7))
    await announce(client, report("other", blog=3))

    await client.request("PUT", live, report("new", shop=2))

    assert await export(client) == (5, ["new", "other"])


@pytest.mark.parametrize("value", [b'{"namespaces": ["shop"], "layout": 1}', b"\xff", report("starting")])
async def test_replica_without_a_report_hides_none(client, value):
    await announce(client, report("weights", shop=2))

    await announce(client, value)

    assert await export(client) == (2, ["weights"])


async def test_warnings_need_the_right_to_read_the_keys_of_the_sync(client, registry):
    await announce(client, report("secret/db", secret=2))
    token, stored = tokens.generate("app", ("read:default",))
    registry.apply(PutToken(stored))

    async with serving(registry, anonymous="none") as closed:
        response = await closed.request("GET", "/api/v1/syncs", None, {"Authorization": f"Bearer {token}"})

    assert response.json["syncs"] == []


async def test_name_of_a_site_may_start_with_an_underscore(client):
    await client.request("PUT", "/api/v1/kv/sync/cluster/_lab/stale", b"{}")
    assert [each["sync"] for each in (await client.request("GET", "/api/v1/syncs")).json["syncs"]] == ["cluster/_lab"]
