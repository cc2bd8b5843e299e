"""Underscores in names and long port names, which need feature level 9."""

import pytest

from discovery.base import command as c
from discovery.base.feature_levels import AGENTS, NAMES
from discovery.base.model import Check, Checks, Instance, Port, Service, Token
from discovery.base.reserved_keys import catalog_names
from discovery.base.validation import instance_rules
from discovery.cluster.store import Store
from harness.commands import registration


def instance(namespace="default", service="web", **fields):
    return Instance(namespace, service, "a", ("10.0.0.1",), **fields)


def apply_at(store, command, level):
    return store.apply(c.encode(command), c.Meta(store.revision + 1, 1, 1_000, level)).result


SPECS = [
    instance(service="proj_db"),
    instance(namespace="my_shop_"),
    instance(hostname="db_1"),
    *(instance(ports=(Port(name, 80),)) for name in ("http-legacy-discovery", "my_port", "80-8080", "a--b", "p" * 62)),
    instance(checks=Checks("n1", (Check("alias", 0, alias=("default", "proj_db", "")),))),
]
WRITES = [
    *map(registration, SPECS),
    c.Guarded(registration(SPECS[0]), 9, ()),
    c.Batch(c.Guards(), instances=(registration(SPECS[0]),)),
    c.SetService(Service("default", "proj_db")),
    c.SetService(Service("default", "db", "external", external_name="my_db.corp.example")),
    c.SetService(Service("default", "db", "virtual", ("10.9.0.1",), (Port("http-legacy-discovery", 80),))),
    c.PutToken(Token("ci", bytes(32), ("read", "register:default/proj_*"))),
]
OTHERS = [
    c.Deregister("default", "proj_db", "a"),
    c.SetStatus("my_shop", "web", "a", "draining"),
    c.DeleteService("default", "proj_db"),
]


@pytest.mark.parametrize("command", [*WRITES, *OTHERS])
def test_relaxed_name_is_invalid_below_its_level(command):
    store = Store()
    assert getattr(apply_at(store, command, NAMES), "code", "") != "invalid_input"
    failure = apply_at(store, command, AGENTS)  # the value is in the store's pools by now
    assert (failure.code, bool(failure.field)) == ("invalid_input", True)
    assert "underscore" not in failure.detail, "older versions store another text"


@pytest.mark.parametrize("command", WRITES)
def test_backup_with_relaxed_name_restores_only_at_its_level(command):
    store, target = Store(), Store()
    assert isinstance(apply_at(store, command, NAMES), c.Written)
    snapshot = store.snapshot()
    assert Store.load(snapshot.chunks()).digest() == store.digest()
    stage = c.Stage(1, 0, b"".join(snapshot.content()))
    assert apply_at(target, stage, AGENTS).code == "invalid_input"
    apply_at(target, stage, NAMES)
    assert apply_at(target, c.Switch(1, 1, "h2", store.revision, 0), NAMES).changed
    assert target.snapshot().counts() == snapshot.counts()


@pytest.mark.parametrize(
    "command",
    [
        registration(Instance("default", "web", "web_1", ("10.0.0.1",), (Port("http", 80), Port(None, 81)))),
        c.SetService(Service("default", "db", "external", external_name="_sip._tcp.example")),
        c.PutToken(Token("ci", bytes(32), ("read:key:my_app/*",))),
    ],
)
def test_underscore_that_was_always_valid_needs_no_new_level(command):
    store = Store()
    assert isinstance(apply_at(store, command, AGENTS), c.Written)


@pytest.mark.parametrize(
    ("spec", "field", "reason"),
    [
        (instance(service="_tcp"), "service", "SRV and DNS-SD"),
        (instance(namespace="_udp"), "namespace", "SRV and DNS-SD"),
        (instance(hostname="_tcp"), "hostname", "SRV and DNS-SD"),
        (instance(service="a_-"), "service", "no hyphen at either end"),
        (instance(ports=(Port("_http", 80),)), "ports[0].name", "the SRV name adds it"),
        (instance(ports=(Port("8080", 80),)), "ports[0].name", "port number"),
        (instance(ports=(Port("p" * 63, 80),)), "ports[0].name", "1..62"),
        (instance("n" * 63, "s" * 63, ports=(Port("p" * 47, 80),)), "ports[0].name", "at most 46"),
    ],
)
def test_ambiguous_name_is_refused_with_its_reason(spec, field, reason):
    failure = apply_at(Store(), registration(spec), NAMES)
    assert (failure.field, reason in failure.rule) == (field, True)
    assert [error.rule for error in instance_rules.instance(spec)] == [failure.rule]


def test_consul_name_keeps_its_stored_label():
    assert catalog_names.labels("My_Service") == ("my-service-b7067a67", "my_service")
    assert catalog_names.labels("Web") == ("web",)
    assert catalog_names.labels("_web") == (catalog_names.label("_web"),)
