"""The responses of a node and of an edge decode into the types that commands import."""

import msgspec
import pytest

from discovery.api.schema.responses.agents import Agents
from discovery.api.schema.responses.audit import AuditRecords
from discovery.api.schema.responses.calls import Calls
from discovery.api.schema.responses.check_results import CheckResults
from discovery.api.schema.responses.holds import HoldEffect, Holds
from discovery.api.schema.responses.join import Certificates
from discovery.api.schema.responses.outages import Outages
from discovery.api.schema.responses.projects import ProjectList
from discovery.api.schema.responses.syncs import Syncs
from discovery.api.schema.responses.whoami import Whoami
from discovery.base.reserved_keys.agents import ClusterSettings
from discovery.base.reserved_keys.overlay_blocks import OverlayHosts
from discovery.integrations.login.responses import Issuers

SERVICE = "namespaces/default/services/web"
TYPES = {
    "agents": Agents,
    "audit": AuditRecords,
    "audit?limit=1": AuditRecords,
    "calls": Calls,
    "holds": Holds,
    "holds/effect?namespace=default&service=web&id=a": HoldEffect,
    "issuers": Issuers,
    "outages": Outages,
    "overlay": OverlayHosts,
    "projects": ProjectList,
    "settings": ClusterSettings,
    "syncs": Syncs,
    "whoami?services=default/web&key=color": Whoami,
    f"{SERVICE}/checks": CheckResults,
}


@pytest.fixture(scope="module", autouse=True)
def _contents(node):
    """Give the lists some items, because an empty list decodes as any type."""
    for id in ("a", "b"):
        body = {"address": "192.0.2.1", "ttl": None}
        assert node.request("PUT", f"{SERVICE}/instances/{id}", body).status == 201
    body = {"address": "192.0.2.2", "ttl": None, "status": "not_ready"}
    assert node.request("PUT", "namespaces/default/services/db/instances/a", body).status == 201
    assert node.request("PUT", f"{SERVICE}/instances/b/holds/drain").status == 200
    assert node.request("PUT", "kv/sync/cluster/east/stale?visible=cluster", b"{}").status == 200


def assert_decodes_without_loss(response, type):
    assert response.status == 200, response.body
    decoded = msgspec.json.decode(response.body, type=type)
    assert msgspec.json.encode(decoded) == response.body.rstrip()


@pytest.mark.parametrize("path", TYPES)
def test_response_decodes_without_loss(agent, path):
    assert_decodes_without_loss(agent.request("GET", path), TYPES[path])


def test_certificates_decode_without_loss(node):
    assert_decodes_without_loss(node.request("GET", "join/ca"), Certificates)
