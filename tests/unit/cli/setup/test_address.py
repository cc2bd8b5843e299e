"""The instances that ``discovery set-address`` finds at a former address of the host."""

from types import SimpleNamespace

import pytest

from discovery.api.schema.responses.instances import Instances
from discovery.cli.setup import address
from discovery.client.http import Client
from harness.api.filled import filled

OLD, NEW = "10.0.0.1", "10.0.0.2"
NO_LEADER = (503, {"detail": "no leader"})


def listing(ip):
    return 200, filled(
        Instances, {"instances": [{"namespace": "default", "service": "web", "id": "web-1", "addresses": [ip]}]}
    )


@pytest.fixture
def daemon(server, tmp_path):
    return SimpleNamespace(
        config=SimpleNamespace(id="e1"),
        layout=SimpleNamespace(data_dir=tmp_path),
        client=lambda: Client([server.url]),
        wait=lambda condition, timeout_s: any(condition() for _ in range(3)),
    )


def test_instance_that_follows_the_host_is_not_left_behind(server, daemon):
    server.respond_with(listing(OLD), listing(NEW))
    assert address.left_behind(daemon, OLD, NEW) == {}


def test_failed_read_is_repeated(server, daemon):
    server.respond_with(NO_LEADER, listing(OLD))
    assert address.left_behind(daemon, OLD, NEW) == {"default/web/web-1": OLD}


def test_result_is_unknown_if_every_read_fails(server, daemon):
    server.respond_with(NO_LEADER)
    assert address.left_behind(daemon, OLD, NEW) is None
