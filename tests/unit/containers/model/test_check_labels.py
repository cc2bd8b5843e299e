"""The checks that ``discovery.check.`` labels define."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.model import Check
from discovery.base.validation import health_rules
from discovery.containers.model.check_labels import LABELS
from discovery.integrations.hooks.cni_config import CniError, instance_labels
from tests.unit.containers.model.test_selection import COMPOSE, HOST, MEMBER, OFF, OWN, STRICT, WEB, state


def labels(text: str) -> dict[str, str]:
    return dict(f"discovery.{word}".split("=", 1) for word in text.split())


def probes(desired) -> dict[str, list[str]]:
    assert desired.errors == ()
    return {
        claim.key[1]: [f"{check.type} {check.target}:{check.port}{check.path}" for check in claim.checks]
        for claim in desired.claims
    }


@pytest.mark.parametrize(
    ("text", "probe"),
    [
        ("check.http=/up?a=1", f"http {OWN}:80/up?a=1"),
        ("check.https=8443", f"https {OWN}:8443/"),
        ("check.http=/up port=81,53/udp", f"http {OWN}:81/up"),
        ("check.tcp=SQL port.sql=5432 port.http=80", f"tcp {OWN}:5432"),
        ("check.http=/up address=published", f"http {HOST}:8000/up"),
        ("check.http=9000/up address=published", f"http {OWN}:9000/up"),
        ("check.http=9000/up address=192.0.2.7", f"http {OWN}:9000/up"),
    ],
)
def test_check_probes_the_container(text, probe):
    assert probes(state(OFF, WEB | labels(text), "8000:80/tcp")) == {"web": [probe]}


def test_options_apply_to_the_checks_of_their_types():
    text = "check.http=80 check.grpc=90/orders check.interval=1s check.fall=2 check.method=head check.grpc_tls=true"
    http, grpc = state(OFF, WEB | labels(text)).claims[0].checks
    common = {"target": OWN, "interval_ms": 1000, "timeout_ms": 1000, "failures": 2}
    assert http == Check("http", 80, path="/", method="HEAD", **common)
    assert grpc == Check("grpc", 90, service="orders", tls=True, **common)


@pytest.mark.parametrize(
    ("text", "label", "rule"),
    [
        ("check=/up", "check", "discovery.check.http"),
        ("check.script=true", "check.script", "not a known label"),
        ("check.http=", "check.http", "/PATH"),
        ("check.http=http://db.test/up", "check.http", "without a host"),
        ("check.http=healthz", "check.http", "a path starts with /"),
        ("check.http=80/\x1b", "check.http", health_rules.PATH_RULE),
        ("check.http=/up", "check.http", "needs a port"),
        ("check.http=/up port=80,81", "check.http", "needs a port"),
        ("check.tcp=0", "check.tcp", "65535"),
        ("check.tcp=dns port.dns=53/udp", "check.tcp", "TCP port"),
        ("check.tcp=80 check.fall=0", "check.fall", "100"),
        ("check.tcp=80 check.timeout=1m", "check.timeout", "to 10 s"),
        ("check.tcp=80 check.method=GET", "check.method", "requires the label"),
        ("check.interval=5s", "check.interval", "requires the label"),
        ("service.2=db 2.check.tcp=x", "2.check.tcp", "TCP port"),
        ("service.2=db 2.check.rise=2", "2.check.rise", "requires the label"),
    ],
)
def test_unusable_check_keeps_the_container_out(text, label, rule):
    desired = state(OFF, WEB | labels(text))
    assert desired.claims == ()
    [error] = desired.errors
    assert error.field == f"discovery.{label}"
    assert rule in error.rule


def test_numbered_service_inherits_replaces_or_drops_the_common_checks():
    text = "port=80 check.http=/up check.method=HEAD service.2=admin 2.port=90"
    text += " service.3=db 3.check.tcp=5432 service.4=log 4.check.http=off"
    found = probes(state(OFF, WEB | labels(text)))
    assert found["web"] == [f"http {OWN}:80/up"]
    assert found["admin"] == [f"http {OWN}:90/up"]
    assert found["db"] == [f"tcp {OWN}:5432"]
    assert found["log"] == []


def test_service_without_ports_is_checked_at_the_only_exposed_tcp_port():
    desired = state(OFF, WEB | labels("check.http=/up"), "80/tcp 80/udp")
    assert probes(desired) == {"web": [f"http {OWN}:80/up"]}
    assert desired.claims[0].body["ports"] == []


def test_check_does_not_choose_among_exposed_tcp_ports():
    [error] = state(OFF, WEB | labels("check.http=/up"), "80/tcp 81/tcp").errors
    assert "2 exposed TCP ports" in error.rule


def test_compose_service_is_checked_at_its_exposed_port():
    assert probes(state(COMPOSE, MEMBER | labels("check.http=/up"), "80/tcp")) == {"web": [f"http {OWN}:80/up"]}


@pytest.mark.parametrize("variable", ["SERVICE_CHECK_TCP", "SERVICE_CHECK_SCRIPT"])
def test_label_replaces_the_check_of_each_registrator_service(variable):
    desired = state(STRICT, labels("check.http=/up"), "8000:80/tcp 8001:81/tcp", f"{variable}=true")
    assert probes(desired) == {"redis-80": [f"http {HOST}:8000/up"], "redis-81": [f"http {HOST}:8001/up"]}
    assert desired.warnings == (f"ignoring {variable}: the discovery.check.* labels replace it",)


def test_cni_plugin_refuses_a_check():
    config = {"service": "web", "args": {"cni": {"labels": [{"key": "discovery.check.tcp", "value": "80"}]}}}
    with pytest.raises(CniError, match=r"discovery\.check\.tcp.*container tracker"):
        instance_labels(config, {})


VALUES = st.sampled_from(["80", "/up", "2", "true", "192.0.2.7:80", "//db.test/"]) | st.text("019/:as. \n²", max_size=6)


@given(st.dictionaries(st.sampled_from(sorted(LABELS)), VALUES, min_size=1, max_size=3))
def test_any_check_label_gives_an_error_or_a_valid_probe_of_the_container(extra):
    desired = state(OFF, WEB | extra, "80/tcp")
    assert bool(desired.errors) != bool(desired.claims)
    for claim in desired.claims:
        assert {check.target for check in claim.checks} == {OWN}
        assert not any(health_rules.check("check", check) for check in claim.checks)
