"""Validation of names, addresses, ports, keys and TTLs."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.model import Check, Instance, Port, Service
from discovery.base.validation import (
    address_rules,
    field_errors,
    health_rules,
    instance_rules,
    key_rules,
    name_rules,
    number_rules,
    service_rules,
)


def instance(**fields):
    return Instance(**{"namespace": "default", "service": "web", "id": "web-0", "addresses": ("10.0.0.7",), **fields})


def broken(errors):
    return [(error.field, error.rule) for error in errors]


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("10.0.0.7", None),
        ("127.0.0.1", None),
        ("255.255.255.255", None),
        ("::1", None),
        ("2001:db8::1", None),
        ("fe80::1", None),
        ("0.0.0.0", "must not be the unspecified address"),
        ("::", "must not be the unspecified address"),
        ("224.0.0.1", "must not be a multicast address"),
        ("239.255.255.255", "must not be a multicast address"),
        ("ff02::1", "must not be a multicast address"),
        ("fe80::1%eth0", "must not carry a zone id"),
        ("2001:DB8::1", "must be in canonical form: 2001:db8::1"),
        ("2001:db8:0::1", "must be in canonical form: 2001:db8::1"),
        ("::ffff:10.0.0.7", "must be written as the IPv4 address 10.0.0.7"),
        ("::ffff:a00:7", "must be written as the IPv4 address 10.0.0.7"),
        ("010.0.0.1", address_rules.ADDRESS_RULE),
        ("10.0.0.256", address_rules.ADDRESS_RULE),
        ("10.0.0", address_rules.ADDRESS_RULE),
        ("10.0.0.7\n", address_rules.ADDRESS_RULE),
        ("1\u0660.0.0.7", address_rules.ADDRESS_RULE),
        ("web.example", address_rules.ADDRESS_RULE),
        ("", address_rules.ADDRESS_RULE),
        (":" * 10_000, address_rules.ADDRESS_RULE),
    ],
)
def test_addresses(text, rule):
    assert address_rules.address_rule(text) == rule


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("10.0.0.7", "10.0.0.7"),
        ("2001:DB8:0:0::1", "2001:db8::1"),
        ("FE80::1%eth0", "FE80::1%eth0"),
        ("::ffff:10.0.0.7", "::ffff:10.0.0.7"),
        ("nonsense", "nonsense"),
    ],
)
def test_canonical_address(text, canonical):
    assert address_rules.canonical_address(text) == canonical


@given(st.ip_addresses())
def test_address_rule_agrees_with_ipaddress_module(ip):
    mapped = ip.version == 6 and ip.ipv4_mapped is not None
    valid = not (ip.is_unspecified or ip.is_multicast or mapped)
    assert (address_rules.address_rule(str(ip)) is None) is valid
    assert mapped or address_rules.canonical_address(str(ip)) == str(ip)


@given(st.text(alphabet="0123456789.:abf%", max_size=20))
def test_address_rule_rejects_non_addresses(text):
    try:
        ipaddress.ip_address(text)
    except ValueError:
        assert address_rules.address_rule(text)


@pytest.mark.parametrize(
    ("fields", "field", "rule"),
    [
        ({"namespace": "Default"}, "namespace", name_rules.NAME_RULE),
        ({"service": "a" * 64}, "service", name_rules.NAME_RULE),
        ({"service": "web\n"}, "service", name_rules.NAME_RULE),
        ({"id": ""}, "id", name_rules.INSTANCE_ID_RULE),
        ({"id": "a/b"}, "id", name_rules.INSTANCE_ID_RULE),
        ({"id": "x" * 129}, "id", name_rules.INSTANCE_ID_RULE),
        ({"addresses": ()}, "addresses", "must name at least one address"),
        ({"addresses": ("10.0.0.7", "x!")}, "addresses[1]", address_rules.ADDRESS_RULE),
        ({"addresses": ("10.0.0.7",) * 2}, "addresses", "must not name an address twice"),
        ({"addresses": tuple(f"10.0.0.{n}" for n in range(17))}, "addresses", "must be at most 16 entries"),
        ({"ports": (Port("a", 1), Port("b", 65_536))}, "ports[1].port", "must be 1..65535"),
        ({"ports": (Port("-a", 1),)}, "ports[0].name", name_rules.PORT_LABEL_RULE),
        ({"ports": (Port("123", 1),)}, "ports[0].name", "must not be a number, which would be read as a port number"),
        ({"ports": (Port("a" * 63, 1),)}, "ports[0].name", name_rules.PORT_LABEL_RULE),
        ({"ports": (Port("a", 1), Port("a", 2))}, "ports[1].name", "must be unique for tcp"),
        ({"ports": (Port(None, 1),) * 65}, "ports", "must be at most 64 entries"),
        ({"hostname": "web.0"}, "hostname", name_rules.NAME_RULE),
        ({"weight": -1}, "weight", "must be 0..65535"),
        ({"priority": 65_536}, "priority", "must be 0..65535"),
        ({"dns_ttl": 2**31}, "dns_ttl", "must be 0..2147483647"),
        ({"tags": ("ok", "x" * 16_385)}, "tags[1]", "must be 1..16384 characters"),
        ({"tags": ("t",) * 1025}, "tags", "must be at most 1024 entries"),
        ({"meta": (("", "v"),)}, "meta", "keys must be 1..128 characters"),
        ({"meta": (("k", "v" * 1025),)}, "meta.k", "must be at most 1024 characters"),
        ({"meta": (("a", ""), ("a", ""))}, "meta", "must be sorted by key, each key once"),
        ({"meta": tuple((f"{n:02}", "") for n in range(65))}, "meta", "must be at most 64 entries"),
    ],
)
def test_invalid_instance_reports_field_and_rule(fields, field, rule):
    assert broken(instance_rules.instance(instance(**fields))) == [(field, rule)]


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"id": "A.b_c:d-9"},
        {"ports": (Port("http", 80), Port("http", 80, "udp"), Port(None, 1), Port(None, 1))},
        {"hostname": "0", "weight": 0, "priority": 65_535, "dns_ttl": 0},
        {"tags": ("x" * 16_384,), "meta": (("a", ""), ("b", "v" * 1024))},
    ],
)
def test_valid_instance_has_no_errors(fields):
    assert instance_rules.instance(instance(**fields)) == []


def test_invalid_instance_reports_all_errors():
    errors = instance_rules.instance(instance(namespace="A", id="", addresses=("x!",), weight=-1))
    assert [error.field for error in errors] == ["namespace", "id", "weight", "addresses[0]"]
    assert field_errors.summary(errors).count(";") == 3 + name_rules.LABEL_RULE.count(";")


def test_long_value_is_truncated_in_error():
    assert len(name_rules.label("x" * 100_000, "service")[0].value) < 200


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        ({"type": "virtual", "virtual_ips": ("10.9.0.1",), "ports": (Port("http", 80),)}, []),
        ({"type": "external", "external_name": "www.example.org"}, []),
        ({"type": "external", "external_name": "_x.example"}, []),
        ({"name": "A"}, ["service"]),
        ({"virtual_ips": ("10.9.0.1",)}, ["virtual_ips"]),
        ({"ports": (Port("http", 80),)}, ["ports"]),
        ({"external_name": "www.example.org"}, ["external_name"]),
        ({"type": "virtual"}, ["virtual_ips"]),
        ({"type": "virtual", "virtual_ips": ("0.0.0.0",)}, ["virtual_ips[0]"]),
        ({"type": "external"}, ["external_name"]),
        ({"type": "external", "external_name": "10.0.0.1"}, ["external_name"]),
        ({"type": "external", "external_name": "www..org"}, ["external_name"]),
        ({"type": "external", "external_name": "WWW.example.org"}, ["external_name"]),
        ({"type": "external", "external_name": ".".join(["a" * 60] * 5)}, ["external_name"]),
        ({"dns_ttl": -1}, ["dns_ttl"]),
        ({"default_ttl_ms": 0}, ["default_ttl"]),
    ],
)
def test_service_settings(fields, expected):
    errors = service_rules.service(Service(**{"namespace": "default", "name": "web", **fields}))
    assert [error.field for error in errors] == expected


@pytest.mark.parametrize(("ttl_ms", "good"), [(999, False), (1_000, True), (86_400_000, True), (86_400_001, False)])
def test_ttl_range_is_one_second_to_one_day(ttl_ms, good):
    errors = number_rules.ttl(ttl_ms)
    assert broken(errors) == ([] if good else [("ttl", "must be 1 s to 24 h")])
    assert good or errors[0].value == ttl_ms / 1000


@pytest.mark.parametrize(("number", "good"), [(0, False), (-1, False), (1, True), (2**63 - 1, True), (2**63, False)])
def test_lease_id_has_63_bits(number, good):
    assert (number_rules.lease_id(number) == []) is good


@pytest.mark.parametrize(
    ("key", "good"),
    [
        ("a", True),
        ("a//b/", True),
        ("a/...b/c.d", True),
        ("x" * limits.KEY_BYTES_MAX, True),
        ("x" * (limits.KEY_BYTES_MAX + 1), False),
        ("ä" * 257, False),
        ("", False),
        (".", False),
        ("a/./b", False),
        ("a/..", False),
        ("a\0b", False),
        ("\ud800", False),
    ],
)
def test_keys(key, good):
    assert (key_rules.key(key) == []) is good


def test_only_key_prefix_may_be_empty():
    assert key_rules.key("", prefix=True) == []
    assert key_rules.key("a/..", prefix=True) != []


def test_values_and_conditions():
    assert key_rules.value(bytes(limits.VALUE_BYTES_MAX)) == []
    assert broken(key_rules.value(bytes(limits.VALUE_BYTES_MAX + 1))) == [("value", "must be at most 524288 bytes")]
    assert (number_rules.revision(None), number_rules.revision(0)) == ([], [])
    assert broken(number_rules.revision(-1)) == [("if_revision", "must be 0 or more")]


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("DB.Example.", "db.example"),
        ("host1", "host1"),
        ("shop_db_1", "shop_db_1"),
        ("10.0.0.7.nip.example", "10.0.0.7.nip.example"),
        ("2001:DB8:0::1", "2001:db8::1"),
        ("10.0.0.7", "10.0.0.7"),
    ],
)
def test_host_is_normalized_and_valid(text, canonical):
    assert address_rules.canonical_host(text) == canonical
    assert address_rules.hosts((canonical,)) == []


@pytest.mark.parametrize(
    "text",
    [
        *("10.0.0.256", "10.0.0", "10.0.0.07", "10.0.0.7x", "10.0.0.7.", "7", "fd00::g", "db:80", "0.0.0.0"),
        *("", ".", "a..b", "db..", "-db", "db ", "db\n", "\N{KELVIN SIGN}", "a" * 64, "a." * 127 + "a", "http://db"),
    ],
)
def test_mistyped_host_is_rejected(text):
    assert address_rules.host_rule(address_rules.canonical_host(text))


def test_host_name_must_be_the_only_address():
    [error] = address_rules.hosts(("10.0.0.7", "db.example"))
    assert (error.field, "the only address" in error.rule) == ("addresses[1]", True)


@pytest.mark.parametrize(
    ("kind", "fields", "field"),
    [
        ("tcp", {"method": "GET"}, "method"),
        ("http", {"method": "GET /"}, "method"),
        ("http", {"headers": (("X-Key", "secret\r\nX: y"),)}, "headers"),
        ("http", {"headers": (("X-Key: secret", ""),)}, "headers"),
        ("http", {"headers": (("content-length", "secret"),)}, "headers"),
        ("http", {"headers": (("X", "secret" * limits.CHECK_HEADERS_CHARS_MAX),)}, "headers"),
        ("http", {"body": "secret" * limits.CHECK_BODY_BYTES_MAX}, "body"),
        ("http", {"warning_statuses": (99,)}, "warning_statuses"),
        ("http", {"tls_skip_verify": True}, "tls_skip_verify"),
        ("https", {"tls": True}, "tls"),
        ("https", {"tls_server_name": "a b"}, "tls_server_name"),
        ("tcp", {"target": "10.0.0.256"}, "target"),
        ("tcp", {"alias": ("default", "db", "")}, "alias"),
        ("alias", {}, "alias"),
        ("alias", {"alias": ("default", "D B", "")}, "alias.service"),
    ],
)
def test_invalid_check_option_is_reported_without_secrets(kind, fields, field):
    check = Check(kind, 0 if kind == "alias" else 80, path="/" if kind.startswith("http") else "", **fields)
    [error] = health_rules.check("check", check)
    assert error.field == f"check.{field}"
    assert "secret" not in repr(error)
