"""The address of an instance that is registered without ``--address``."""

import pytest

from discovery.api.schema.responses.instances import InstanceView
from discovery.base.reserved_keys.agents import Caller
from discovery.cli.services import defaults
from harness.api.filled import filled

OWN = "10.0.0.7"
REGISTERED = (201, filled(InstanceView, {"addresses": [OWN]}))


def refusal(proxy_fault=None):
    rule = Caller("n1", "10.0.0.1", "10.0.0.2", "remote", is_hidden=True, proxy_fault=proxy_fault).address_rule
    problem = {"type": "invalid_input", "title": "Invalid input", "status": 400, "detail": ""}
    return 400, problem | {"errors": [{"field": "address", "rule": rule, "value": None}]}


@pytest.fixture
def remote(monkeypatch) -> None:
    """The server seems to be on another host."""
    monkeypatch.setattr(defaults, "source_address", lambda *_: OWN)


def test_register_states_its_address_at_the_external_url(cli, server, remote) -> None:
    server.respond_with((404, {}), refusal(), REGISTERED)
    assert cli("register", "db", "--port", "80").exit_code == 0
    assert server.requests[-1].json()["addresses"] == [OWN]


def test_run_states_its_address_at_the_external_url(server, remote) -> None:
    server.respond_with(refusal(), REGISTERED)
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {"ttl": 5})
    assert server.requests[-1].json() == {"ttl": 5, "addresses": [OWN]}
    assert client.address == OWN


def test_no_address_is_guessed_behind_an_http_proxy(server, remote) -> None:
    server.respond_with(refusal("untrusted"))
    with defaults.RegisteringClient([server.url]) as client:
        assert client.write("PUT", "/instance", {}).status == 400
    assert len(server.requests) == 1


def test_loopback_address_is_not_stated_at_the_external_url(server) -> None:
    server.respond_with(refusal())
    with defaults.RegisteringClient([server.url]) as client:
        assert client.write("PUT", "/instance", {}).status == 400
    assert len(server.requests) == 1


def test_address_of_a_queued_registration_comes_from_the_agent(server) -> None:
    server.respond_with((504, {}), (200, filled(InstanceView, {"addresses": ["127.0.0.1"]})))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
        assert client.find_address("/instance") == "127.0.0.1"


def test_address_of_another_host_with_the_same_id_is_not_used(server) -> None:
    server.respond_with((504, {}), (200, {"addresses": ["192.0.2.77"]}))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
        assert client.find_address("/instance") == ""
