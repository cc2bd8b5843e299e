"""The options that describe an agent: the datacenter, its address and metadata, its names and the Consul zone."""

from pathlib import Path
from typing import Any

import pytest

from discovery.base.config.loader import load
from discovery.base.errors import ConfigError
from discovery.cluster.store import Store
from discovery.host.agent.proofs import Proofs
from discovery.host.agent.record_file import RecordFile
from discovery.supervisor.launch import dns_settings


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"datacenter": ""}, "--datacenter: must have 1..63"),
        ({"datacenter": "eu.west"}, "--datacenter: must have 1..63"),
        ({"datacenter": "Service"}, "--datacenter: must not be one of"),
        ({"agent_address": "0.0.0.0"}, "--agent-address: must be an IP address or a host name"),
        ({"agent_address": "10.0.0.1:8500"}, "without a port"),
        ({"agent_address": "10.0.0.256"}, "--agent-address"),
        ({"locality": "eu/a/1"}, "--locality: must be REGION or REGION/ZONE"),
        ({"locality": "eu/"}, "--locality"),
        ({"locality": "/a"}, "--locality"),
        ({"locality": "eu west"}, "--locality"),
        ({"agent_meta": ("a b=1",)}, "--agent-meta: must have keys"),
        ({"agent_meta": ("a=" + "x" * 2000,)}, "--agent-meta: must have values"),
        ({"agent_meta": tuple(f"k{number}=1" for number in range(65))}, "at most 64 entries"),
        ({"http_host": ("consul.example.com:8500",)}, "--http-host: must be host names without a port"),
        ({"http_host": ("*",)}, "--http-host"),
    ],
)
def test_invalid_value_is_rejected(flags: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(None, {}, flags)


def test_names_are_normalized() -> None:
    config = load(None, {}, {"datacenter": "EU-West", "agent_address": "FD00:0::1", "http_host": ("*.Example.com.",)})
    assert (config.datacenter, config.agent.address, config.http.hosts) == ("eu-west", "fd00::1", ("*.example.com",))


def test_edge_keeps_its_name_unless_it_gets_an_id(tmp_path: Path) -> None:
    flags = {"follow": ("http://127.0.0.1:8501",), "data_dir": str(tmp_path)}
    RecordFile(tmp_path, "before", "boot").open_record(Proofs(Store, None), Store(), 0.0)
    assert load(None, {}, flags).id == "before"
    assert load(None, {}, flags | {"id": "given"}).id == "given"


def test_locality_is_normalized_and_reaches_the_dns_workers() -> None:
    config = load(None, {"DISCOVERY_LOCALITY": "EU-West/A"}, {})
    assert config.agent.locality == dns_settings(config, ())["locality"] == "eu-west/a"


@pytest.mark.parametrize(("given", "zone"), [(None, "auto"), ("AUTO", "auto"), ("off", ""), ("", ""), ("Sd.", "sd")])
def test_consul_zone(given: str | None, zone: str) -> None:
    assert load(None, {}, {"dns_consul_zone": given}).dns.consul_zone == zone


def test_consul_zone_takes_several_names_from_every_source(tmp_path) -> None:
    (file := tmp_path / "config.toml").write_text('[dns]\nconsul_zone = ["consul", "Consul.Example.com."]')
    for config in (
        load(file, {}, {}),
        load(None, {"DISCOVERY_DNS_CONSUL_ZONE": "consul, consul.example.com"}, {}),
        load(None, {}, {"dns_consul_zone": ("consul", "consul.example.com", "consul.")}),
    ):
        assert config.dns.consul_zones == ("consul", "consul.example.com")
        assert dns_settings(config, ())["consul_zone"] == "consul,consul.example.com"


@pytest.mark.parametrize(
    ("flags", "rule"),
    [
        ({"dns_consul_zone": ("auto", "sd")}, "must not list auto or off with other names"),
        ({"dns_consul_zone": ("consul", "dc1.consul")}, "must not list a zone below another"),
        ({"dns_consul_zone": ("consul", "local")}, "must not contain the main zone"),
        ({"dns_consul_zone": ("consul", "sd"), "dns_forward": ("a.sd=10.0.0.1",)}, "must not forward a zone"),
        ({"dns_consul_zone": ("consul", "sd"), "dns_extra_zone": ("a.sd",)}, "below the Consul zone sd"),
    ],
)
def test_each_consul_zone_is_validated(flags, rule) -> None:
    with pytest.raises(ConfigError, match=rule):
        load(None, {}, flags)


def test_automatic_consul_zone_conflicts_with_nothing() -> None:
    assert load(None, {}, {"dns_forward": ("consul=10.0.0.1",)}).dns.consul_zone == "auto"
    assert load(None, {}, {"zone": "auto"}).zone == "auto"


def test_container_sources_are_off_by_default() -> None:
    default = load(None, {}, {}).containers
    assert (default.compose, default.registrator, default.registrator_internal) == (False, False, False)
    flags = {"containers_engine": ("tcp://proxy:2375",), "containers_compose": True}
    containers = load(None, {"DISCOVERY_CONTAINERS_REGISTRATOR": "true"}, flags).containers
    assert (containers.engines, containers.compose, containers.registrator) == (("tcp://proxy:2375",), True, True)


def test_edge_accepts_container_and_check_options() -> None:
    flags = {"containers_engine": ("unix:///run/d.sock",), "checks_allow": ("10.0.0.0/8",)}
    config = load(None, {}, {"follow": ("http://127.0.0.1:1",), **flags})
    assert (config.containers.engines, config.checks.allow) == tuple(flags.values())


@pytest.mark.parametrize(
    ("value", "setting"),
    [('"filtered"', "none"), ('"ALL"', "all"), ("[]", "none"), ('"Rack"', "Rack"), ('["rack", " v"]', "rack,v")],
)
def test_txt_meta_is_a_word_or_a_list_of_keys(tmp_path, value, setting):
    (file := tmp_path / "config.toml").write_text(f"[dns]\ntxt_meta = {value}")
    assert dns_settings(load(file, {}, {}), ())["txt_meta"] == setting


@pytest.mark.parametrize(
    ("flags", "rule"),
    [
        ({"dns_txt_meta": ("rack", "all")}, "must be metadata keys or all, not both"),
        ({"dns_clients": ("default", "everyone")}, "must be networks such as"),
    ],
)
def test_invalid_dns_exposure_is_rejected(flags, rule):
    with pytest.raises(ConfigError, match=rule):
        load(None, {}, flags)
