"""The commands for service addresses."""

import json

import pytest

from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.base.model import Service, ServiceRecord
from discovery.cli.services import service

RECORD = ServiceRecord(Service("default", "web", service_address=False), 1, 1, 1)
OPTED_OUT = json.loads(encode(views.service("default", "web", RECORD, (0, 0), 0, "local")))


@pytest.mark.parametrize(
    ("option", "choice"),
    [
        ("--service-address", True),
        ("--no-service-address", False),
        ("--dns-ttl=3", False),
        ("--unset=service-address", None),
        ("--unset=all", None),
    ],
)
def test_choice_is_replaced_kept_or_cleared(cli, server, option, choice):
    server.respond_with((200, OPTED_OUT | {"address": "10.210.255.1"}))

    assert cli("service", "set", "web", option).exit_code == 0
    assert server.requests[-1].json()["service_address"] is choice


@pytest.mark.parametrize("address", ["10.210.255.1", None])
def test_declaration_waits_for_the_address(cli, server, monkeypatch, address):
    monkeypatch.setattr(service, "ADDRESS_POLL_S", 0)
    server.respond_with(*[(200, OPTED_OUT)] * 3, (200, OPTED_OUT | {"address": address}))

    result = cli("service", "set", "web", "--service-address", "--json")

    assert json.loads(result.stdout)["address"] == address
    assert ("has no service address yet" in result.stderr) == (address is None)


@pytest.mark.parametrize(("hosts", "has_note"), [([], True), ([{"name": "a"}], False)])
def test_cluster_setting_says_that_it_needs_the_overlay(cli, server, hosts, has_note):
    server.respond_with((200, {"service_addresses": True}), (200, {"hosts": hosts}))

    result = cli("settings", "--service-addresses")

    assert server.requests[0].json() == {"service_addresses": True}
    assert ("no effect until a host has the overlay" in result.stderr) is has_note


@pytest.mark.parametrize("obstacle", [None, "off"])
def test_show_says_whether_dns_answers_with_the_address(cli, server, obstacle):
    server.respond_with((200, OPTED_OUT | {"address": "10.210.255.1", "address_obstacle": obstacle}))

    text = cli("service", "show", "web").stdout

    assert "10.210.255.1" in text
    assert ("not in DNS answers" in text) is bool(obstacle)


@pytest.mark.parametrize(("status", "exit_code"), [(200, 0), (409, 1)])
def test_delete_also_releases_the_address(cli, server, status, exit_code):
    server.respond_with((200, OPTED_OUT), (200, {}), (status, {}))

    assert cli("service", "delete", "web").exit_code == exit_code
    assert server.requests[-1].method == "DELETE"
    assert server.requests[-1].path.endswith("/services/web/address")
