"""Registering without ``--address`` at a server that requires one."""

from __future__ import annotations

from discovery.cli.services import compat, defaults

REQUIRED = (400, {"errors": [{"field": "address", "rule": "is required (or addresses)"}]})
CLUSTER = {"node": "n1", "leader": "n1", "members": [{"id": "n1", "raft": "10.0.0.1:8300"}]}


def test_old_server_on_loopback_gets_the_address_that_it_advertises(server, monkeypatch) -> None:
    monkeypatch.setattr(compat, "route_source", lambda host, port, prefer_ipv4: host)
    server.respond_with(REQUIRED, (200, CLUSTER), (201, {"addresses": ["10.0.0.1"]}))
    with defaults.RegisteringClient([server.url]) as client:
        assert client.write("PUT", "/instance", {"ttl": 5}).status == 201
    assert server.requests[-1].json() == {"ttl": 5, "addresses": ["10.0.0.1"]}
    assert client.address == "10.0.0.1"


def test_old_server_that_hides_its_members_gets_the_source_address(server) -> None:
    server.respond_with(REQUIRED, (401, {}), (201, {}))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
    assert server.requests[-1].json() == {"addresses": ["127.0.0.1"]}


def test_invalid_address_is_not_replaced(server) -> None:
    server.respond_with((400, {"errors": [{"field": "address", "rule": "must be an IP address"}]}))
    with defaults.RegisteringClient([server.url]) as client:
        assert client.write("PUT", "/instance", {"address": "x y"}).status == 400
    assert len(server.requests) == 1


def test_address_of_a_queued_registration_comes_from_the_agent(server) -> None:
    server.respond_with((504, {}), (200, {"addresses": ["127.0.0.1"]}))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
        assert client.find_address("/instance") == "127.0.0.1"


def test_address_of_another_host_with_the_same_id_is_not_used(server) -> None:
    server.respond_with((504, {}), (200, {"addresses": ["192.0.2.77"]}))
    with defaults.RegisteringClient([server.url]) as client:
        client.write("PUT", "/instance", {})
        assert client.find_address("/instance") == ""
