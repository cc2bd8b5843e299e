"""Overrides in a zone: queries see them, and transfers do not."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.model import Service
from discovery.base.traffic.hosts import UNDELIVERED
from discovery.dns.zone import service
from discovery.integrations.dns_primary import transfer
from harness.fakes.dns_case import Registry, instance
from harness.scale import scaled
from tests.unit.dns.zone.test_catalog import QUESTIONS, TYPES, apply, summary
from tests.unit.integrations.dns_primary.test_transfer import TRANSFER_ORIGIN, make_zone, rows

NAMES = st.sampled_from(["web", "api"])
KEYS = st.tuples(st.just("default"), NAMES, st.sampled_from("ab"))
SPECS = st.builds(
    lambda key, address, port, status: instance(*key[1:], address, ports={port: 80}, status=status),
    KEYS,
    st.sampled_from(["10.0.0.1", "10.0.0.2"]),
    st.sampled_from(["http", "dns/udp"]),
    st.sampled_from(["ready", "not_ready"]),
)
SETTINGS = st.builds(Service, st.just("default"), NAMES, publish_not_ready=st.booleans())
STEPS = st.one_of(
    st.tuples(st.just("store"), SPECS | KEYS | SETTINGS),
    st.tuples(st.just("override"), SPECS),
    st.tuples(st.sampled_from(["hide", "end"]), KEYS),
)


@pytest.mark.parametrize("packed_max", [0, service.PACKED_INSTANCES_MAX])
@settings(max_examples=scaled(20, 60))
@given(st.lists(STEPS, min_size=6, max_size=20))
def test_queries_follow_overrides_and_transfers_follow_the_store(packed_max, steps):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "PACKED_INSTANCES_MAX", packed_max)
        zone, plain, store, overrides = make_zone(), make_zone(), Registry(), {}
        for kind, step in steps:
            if kind == "store":
                for each in (zone, plain):
                    apply(each, store, step)
                    each.serial += 1
            elif kind == "end":
                zone.end_override(step)
                overrides.pop(step, None)
            else:
                key, spec = (step, None) if kind == "hide" else ((step.namespace, step.service, step.id), step)
                zone.override(key, spec)
                overrides[key] = spec

        specs = {key: spec for key, spec in (store.specs | overrides).items() if spec is not None}
        expected = Registry(specs, store.settings, zone.serial).zone(zone.origin.settings)
        for question in [text for text in QUESTIONS if "prod" not in text and "db" not in text and "ip6" not in text]:
            for rtype in TYPES[:4]:
                assert summary(zone, question, rtype) == summary(expected, question, rtype), question
        assert rows(transfer.axfr(zone, TRANSFER_ORIGIN)) == rows(transfer.axfr(plain, TRANSFER_ORIGIN))
        for serial in range(1, zone.serial):
            delta = rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial))
            assert delta == rows(transfer.ixfr(plain, TRANSFER_ORIGIN, serial))


@pytest.mark.parametrize("publishes", [False, True])
def test_transfers_are_consistent_while_publish_not_ready_changes(monkeypatch, publishes):
    def transfers(packed_max):
        monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", packed_max)
        zone = make_zone()
        zone.put_service(Service("default", "web", publish_not_ready=not publishes))
        for number, id in enumerate("abc"):
            zone.put_instance(instance("web", id, f"10.0.0.{number}", status="not_ready"))
        zone.override(("default", "web", "a"), instance("web", "a", "10.0.0.9", status="not_ready"))
        zone.serial += 1
        before = rows(transfer.axfr(zone, TRANSFER_ORIGIN))
        zone.set_service("default", "web", Service("default", "web", publish_not_ready=publishes))
        for _ in zone.republish():
            assert rows(transfer.axfr(zone, TRANSFER_ORIGIN)) == before
        zone.serial += 1
        after = rows(transfer.axfr(zone, TRANSFER_ORIGIN))
        assert after != before
        return after, rows(transfer.ixfr(zone, TRANSFER_ORIGIN, zone.serial - 1))

    assert transfers(0) == transfers(10)


@pytest.mark.parametrize(
    "key", [("default", "web", "a"), ("default", "web", "b"), ("default", "db", "a"), ("new", "db", "a")]
)
def test_transfers_omit_an_undelivered_instance(key):
    zone, plain = make_zone(), make_zone()
    serial = zone.serial
    spec = instance(*key[1:], "10.0.0.9", ports={"new": 80})
    zone.override(key, replace(spec, namespace=key[0], meta=(UNDELIVERED,)))
    for each in (zone, plain):
        each.put_instance(instance("web", "a", "10.0.0.1"))
        each.serial += 1

    assert rows(transfer.axfr(zone, TRANSFER_ORIGIN)) == rows(transfer.axfr(plain, TRANSFER_ORIGIN))
    assert rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial)) == rows(transfer.ixfr(plain, TRANSFER_ORIGIN, serial))
