"""``explain`` with the responses of a newer server."""

import json
from dataclasses import replace

import pytest

from discovery.base.model import Instance, Port
from discovery.client.http import Client


@pytest.fixture
async def edit(site, monkeypatch):
    """Register ``web`` with a policy, and return a function that makes a hook edit each JSON object of the API."""
    site.registry.register(Instance("default", "web", "a", ("10.0.0.1",), (Port("http", 80),)))
    await site.client.request("PUT", "/api/v1/namespaces/default/services/web", {"use_priority": True})
    send = Client.send

    def install(hook):
        def send_edited(*arguments, **options):
            response = send(*arguments, **options)
            return replace(response, body=json.dumps(json.loads(response.body, object_hook=hook)).encode())

        monkeypatch.setattr(Client, "send", send_edited)

    return install


async def test_json_passes_on_unknown_fields(site, edit):
    edit(lambda part: part | {"later": "x"} if part else part)

    explanation = await site.explain("web")

    assert explanation["service"]["later"] == "x"
    assert explanation["answers"][0]["later"] == "x"
    assert explanation["instances"][0]["ports"][0]["later"] == "x"
    assert explanation["selection"]["position"]["later"] == "x"


async def test_unknown_rule_is_printed(site, edit):
    edit(lambda part: part | {"rule": "later"} if "rule" in part else part)

    assert "no, later" in (await site.text("explain", "web", "--skip-resolver")).stdout


async def test_body_that_does_not_fit_is_a_gap(site, edit):
    edit(lambda part: {key: value for key, value in part.items() if key != "rcode"})

    explanation = await site.explain("web", code=1)

    assert explanation["resolves"] is None
    assert "Cannot read the DNS answer" in explanation["verdict"]


async def test_unknown_suspect_reason_leaves_the_instance_listed(site, edit):
    edit(lambda part: part | {"suspect": "later"} if "addresses" in part else part)

    assert [report["id"] for report in (await site.explain("web"))["instances"]] == ["a"]
