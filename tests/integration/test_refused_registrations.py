"""A refused Eureka registration, in the log of the host that got it and in ``discovery explain`` on every host."""

import base64
import json
import os
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from discovery.cli.explain import collect
from discovery.cli.services.explain import explain
from harness.cluster.nodes import Node
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

pytestmark = pytest.mark.serve(size=3)


def register(host: Node, app: str, token: str, **fields: Any) -> int:
    usual = {"instanceId": "one", "app": app, "hostName": "h", "ipAddr": "10.0.0.1", "dataCenterInfo": {"name": "x"}}
    password = base64.b64encode(f"eureka:{token}".encode()).decode()
    headers = {"Authorization": f"Basic {password}", "Content-Type": "application/json"}
    return host.request("POST", f"/eureka/apps/{app}", {"instance": usual | fields}, headers=headers).status


def refusals(secured: SecuredCluster, host: Node, service: str) -> list[dict[str, str]]:
    """Return the findings of ``discovery explain`` about refused registrations."""
    with (
        patch.dict(os.environ, secured.environment(host)),
        patch.object(collect, "_look_up", lambda *_: {}),
    ):
        result = CliRunner().invoke(explain, [service, "--json", "--server", host.url])
    return [each for each in json.loads(result.stdout)["findings"] if each["code"] == "registration_refused"]


@pytest.fixture(scope="module")
def token(secured: SecuredCluster) -> str:
    return secured.node.create_token("apps", "register:default")


@pytest.mark.parametrize("at_edge", [False, True])
@pytest.mark.parametrize(
    ("status", "field", "fields"),
    [
        (400, "metadata.notes", {"metadata": {"zone": "a", "notes": "x" * 70_000}}),
        (413, "metadata.dump", {"metadata": {"zone": "a", "dump": "x" * 1_000_000}}),
        (403, "metadata.container.cluster_address", {"metadata": {"container.cluster_address": "10.210.0.9"}}),
        (401, "token", {}),
    ],
    ids=["metadata", "body", "key", "token"],
)
def test_refusal_is_shown_everywhere_until_a_registration_succeeds(
    secured: SecuredCluster, token: str, at_edge: bool, status: int, field: str, fields: dict[str, Any]
) -> None:
    host = secured.edge if at_edge else secured.nodes[1]
    app = f"orders-{status}-{at_edge}".lower()

    assert register(host, app, "wrong.token" if field == "token" else token, **fields) == status

    line = eventually(lambda: [each for each in host.log().splitlines() if "refused a Eureka" in each and app in each])
    assert field in line[0]
    for asked in (secured.nodes[0], secured.edge):
        [finding] = refusals(secured, asked, app)
        assert f"field {field}" in finding["message"]
        assert "127.0.0.1" in finding["message"]
        assert finding["remedy"]

    assert register(secured.nodes[2], app, token) == 204
    assert refusals(secured, secured.edge, app) == []


def test_only_a_reader_of_the_service_sees_its_refusals(secured: SecuredCluster, token: str) -> None:
    assert register(secured.node, "secret", token, hostName="") == 400
    for rule, status in (("read:default/secret", 200), ("read:default/other", 403)):
        headers = {"Authorization": f"Bearer {secured.node.create_token(f'reader-{status}', rule)}"}
        for host in (secured.node, secured.edge):
            assert host.request("GET", "namespaces/default/services/secret/refusals", headers=headers).status == status
