"""Parsing and validation of the CNI plugin's network configuration."""

import contextlib
import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.containers.model import labels
from discovery.integrations.hooks import cni_config, cni_protocol
from discovery.integrations.hooks.cni_protocol import CniError

CONFIG: dict[str, Any] = {"cniVersion": "1.0.0", "name": "pods", "type": "discovery-cni"}


def test_network_defaults() -> None:
    assert cni_config.parse_network(CONFIG) == cni_config.NetworkConfig([], "", "", 1.0, False, "pods")


def test_all_settings_are_parsed() -> None:
    config = CONFIG | {
        "servers": ["http://10.0.0.1:8500"],
        "wait": "250ms",
        "required": True,
        "directory": "/run/x",
        "service": "web",
        "namespace": "shop",
        "ports": {"http": 8080, "dns": "53/udp"},
        "ttl": 10,
        "tags": ["v2", "canary"],
        "meta": {"version": "2.1"},
        "weight": 5,
        "args": {"cni": {"labels": [{"key": "discovery.hostname", "value": "w0"}, {"key": "app", "value": "x"}]}},
    }
    assert cni_config.parse_network(config) == cni_config.NetworkConfig(
        ["http://10.0.0.1:8500"], "", "/run/x", 0.25, True, "pods"
    )
    assert cni_config.instance_labels(config, {}) == {
        "discovery.service": "web",
        "discovery.namespace": "shop",
        "discovery.port.http": "8080",
        "discovery.port.dns": "53/udp",
        "discovery.ttl": "10",
        "discovery.tags": "v2,canary",
        "discovery.meta.version": "2.1",
        "discovery.weight": "5",
        "discovery.hostname": "w0",
    }


@pytest.mark.parametrize(
    ("config", "args", "service"),
    [
        ({}, "", None),
        ({}, "IgnoreUnknown=1;K8S_POD_NAME=web", "web"),
        ({"service": "shop"}, "K8S_POD_NAME=web", "shop"),
        ({"args": {"cni": {"labels": [{"key": "discovery.service", "value": "b"}]}}, "service": "a"}, "", "b"),
        ({"service": "a"}, "DISCOVERY_SERVICE=c;x", "c"),
    ],
)
def test_service_name_precedence(config: dict[str, Any], args: str, service: str | None) -> None:
    assert cni_config.instance_labels(CONFIG | config, cni_config.parse_args(args)).get("discovery.service") == service


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"sevice": "web"}, "unknown key sevice"),
        ({"servers": 5}, "servers must be URLs"),
        ({"servers": ["ftp://n1"]}, "servers must be HOST"),
        ({"wait": "soon"}, "wait must be"),
        ({"wait": "11s"}, "wait must be 0 to 10 s"),
        ({"required": "maybe"}, "required must be true or false"),
        ({"token_file": 1}, "token_file must be of type str"),
    ],
)
def test_invalid_network_setting_is_named(config: dict[str, Any], message: str) -> None:
    with pytest.raises(CniError, match=message) as caught:
        cni_config.parse_network(CONFIG | config)
    assert caught.value.code == cni_protocol.ERR_INVALID_CONFIG
    assert caught.value.to_json("1.0.0")["code"] == cni_protocol.ERR_INVALID_CONFIG


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"service": "not a name"}, "discovery.service"),
        ({"service": ["web"]}, "service must be a string"),
        ({"service": "web", "ports": {"http": 0}}, "discovery.port.http"),
        ({"service": "web", "ports": True}, "ports must be"),
        ({"service": "web", "ttl": "none"}, "discovery.ttl"),
        ({"service": "web", "ttl": True}, "ttl must be a string or a number"),
        ({"service": "web", "tags": {"a": 1}}, "tags must be a string"),
        ({"service": "web", "meta": {"a": {}}}, "meta must be a string"),
        ({"args": {"cni": {"labels": {"discovery.service": "web"}}}}, "args.cni.labels"),
        ({"args": {"cni": "web"}}, "args.cni.labels"),
    ],
)
def test_invalid_instance_setting_is_named(config: dict[str, Any], message: str) -> None:
    with pytest.raises(CniError, match=message):
        cni_config.instance_labels(CONFIG | config, {})


POD = "K8S_POD_NAME=db-0;K8S_POD_NAMESPACE=prod"


@pytest.mark.parametrize(
    ("config", "args", "namespace"),
    [
        ({}, POD, "prod"),
        ({"service": "db"}, POD, "prod"),
        ({"namespace": "default"}, POD, "default"),
        ({"namespace": "a"}, "K8S_POD_NAME=db-0;K8S_POD_NAMESPACE=not.valid", "a"),
        ({"args": {"cni": {"labels": [{"key": "discovery.namespace", "value": "b"}]}}, "namespace": "a"}, POD, "b"),
        ({"namespace": "a"}, f"{POD};DISCOVERY_NAMESPACE=c", "c"),
        ({}, "K8S_POD_NAME=db-0;K8S_POD_NAMESPACE=", None),
        ({}, "K8S_POD_NAMESPACE=prod", None),  # no service
        ({}, "K8S_POD_NAME=db;K8S_POD_NAMESPACE=db;K8S_POD_UID=", None),  # Podman 3
        ({}, "K8S_POD_NAME=db;K8S_POD_NAMESPACE=db;K8S_POD_UID=7c1e", "db"),
    ],
)
def test_namespace_precedence(config: dict[str, Any], args: str, namespace: str | None) -> None:
    result = cni_config.instance_labels(CONFIG | config, cni_config.parse_args(args))
    assert result.get("discovery.namespace") == namespace


def test_keys_that_runtimes_add_are_accepted() -> None:
    added = {"cni.dev/valid-attachments": [], "cni.dev/later": 1, "cniVersions": ["1.1.0"]}
    assert cni_config.parse_network(CONFIG | added) == cni_config.parse_network(CONFIG)


@pytest.mark.parametrize(
    ("previous", "expected"),
    [
        ({"ips": [{"version": "4", "address": "10.0.0.7/24"}, {"address": "fd00::7/64"}]}, ["10.0.0.7", "fd00::7"]),
        ({"ips": [{"address": text} for text in ("FD00:0::7/64", "fd00::7", "x/24", "0.0.0.0/0")]}, ["fd00::7"]),
        ({"ips": []}, []),
        ({}, []),
        ({"ips": [{}, 3]}, []),
        (None, []),
    ],
)
def test_addresses_come_from_previous_result(previous: Any, expected: list[str]) -> None:
    assert cni_config.result_addresses(previous) == expected


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(st.sampled_from(sorted(cni_config.KEYS)), json_values))
def test_arbitrary_config_raises_only_cni_error(config: dict[str, Any]) -> None:
    for parse in (lambda: cni_config.parse_network(config), lambda: cni_config.instance_labels(config, {})):
        with contextlib.suppress(CniError):
            parse()


def test_documented_examples_are_valid() -> None:
    page = (Path(__file__).parents[4] / "docs/guides/hooks.md").read_text()
    examples = [json.loads(block) for block in re.findall(r"^```json\n(.*?)^```$", page, re.M | re.S)]
    [network] = [example for example in examples if "plugins" in example]
    plugin = network["plugins"][-1]
    assert plugin["type"] == "discovery-cni"
    cni_config.parse_network(plugin)
    assert cni_config.instance_labels(plugin, {})["discovery.port.http"] == "8080"
    [bundle] = [example for example in examples if "annotations" in example]
    assert labels.parse_service(bundle["annotations"]) is not None
    assert len(examples) == 3
