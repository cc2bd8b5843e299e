"""No transfer holds a CNAME loop, and IXFR follows loops as they form and break."""

import random

import pytest

from discovery.base.model import Mirror, Policy, Service
from discovery.dns.lookup.answer import resolve
from discovery.dns.protocol import codes, name
from discovery.integrations.dns_primary import transfer
from harness.fakes.dns_case import instance
from tests.unit.integrations.dns_primary.test_transfer import TRANSFER_ORIGIN, change, make_zone, rows, soa_row

SVC = "default.svc.cluster.local"


def external(service, target, **fields):
    return Service("default", service, "external", external_name=target, **fields)


def axfr(zone):
    return set(rows(transfer.axfr(zone, TRANSFER_ORIGIN))[1:-1])


def cnames(transferred):
    def text(wire):
        return name.to_text(name.from_wire(wire))[:-1].removesuffix(f".{SVC}")

    return {text(owner): text(data[2:]) for owner, rtype, _, data in transferred if rtype == codes.CNAME}


def query(zone, service):
    return resolve(zone, name.from_text(f"{service}.{SVC}"), codes.A)


def after_ixfr(zone, old, serial):
    delta = rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial))
    middle = delta.index(soa_row(zone.serial), 1)
    deleted, added = delta[2:middle], delta[middle + 1 : -1]
    assert len({*deleted, *added}) == len(deleted) + len(added)
    assert set(deleted) <= old
    assert old.isdisjoint(added)
    return old - set(deleted) | set(added)


@pytest.mark.parametrize(
    "loop",
    [
        [external("a", f"a.{SVC}")],
        [instance("a", "x", f"a.{SVC}")],
        [external("a", f"b.{SVC}"), external("b", f"a.{SVC}")],
        [instance("a", "x", f"b.{SVC}"), instance("b", "x", f"a.other.{SVC[8:]}"),
         instance("a", "x", f"a.{SVC}", namespace="other")],
        [external("a", f"h.b.{SVC}"), instance("b", "x", f"a.{SVC}", hostname="h")],
        [external("a", "shop.cluster.local", aliases=("shop.cluster.local",))],
        [external("a", "x.y.shop.cluster.local"), external("b", f"a.{SVC}", aliases=("*.shop.cluster.local",))],
    ],
)  # fmt: skip
def test_name_that_gets_servfail_has_no_cname(loop) -> None:
    zone = make_zone([*loop, external("entry", f"a.{SVC}")])
    assert query(zone, "a").rcode == codes.SERVFAIL
    found = cnames(axfr(zone))
    assert "a" not in found
    assert found["entry"] == "a"


def test_wildcard_that_another_alias_hides_makes_no_loop() -> None:
    zone = make_zone([external("a", "x.eu.shop.cluster.local", aliases=("*.shop.cluster.local",))])
    old, serial = axfr(zone), zone.serial
    change(zone, Service("default", "db", aliases=("db.eu.shop.cluster.local",)))
    assert query(zone, "a").rcode == codes.NXDOMAIN
    assert "a" not in cnames(old)
    assert cnames(after_ixfr(zone, old, serial))["a"] == "x.eu.shop.cluster.local"


def test_instance_in_a_loop_gives_way_to_the_others() -> None:
    zone = make_zone([instance("a", "x", f"b.{SVC}"), instance("a", "y", "db.example.com"), external("b", f"a.{SVC}")])
    found = cnames(axfr(zone))
    assert (found["a"], found["b"]) == ("db.example.com", "a")
    assert {name.from_wire(query(zone, "a").answer[0].data[0][2:]) for _ in range(8)} == {(b"db", b"example", b"com")}


def test_mirrored_instance_in_a_loop_has_the_address_of_its_node() -> None:
    mirrored = instance("a", "x", f"b.{SVC}", mirror=Mirror("consul", "far", "10.8.0.1"))
    zone = make_zone([mirrored, external("b", f"a.{SVC}")])
    [answer] = query(zone, "a").answer
    assert (name.to_wire(name.from_text(f"a.{SVC}")), codes.A, answer.ttl, *answer.data) in axfr(zone)
    assert cnames(axfr(zone))["b"] == "a"


def test_ixfr_changes_the_other_services_of_a_loop() -> None:
    zone = make_zone([external("a", f"b.{SVC}"), external("b", "example.com")])
    for step, expected in [
        (external("b", f"a.{SVC}"), {}),
        (external("c", f"a.{SVC}"), {"c": "a"}),
        (external("b", "example.com"), {"a": "b", "b": "example.com", "c": "a"}),
    ]:
        old, serial = axfr(zone), zone.serial
        change(zone, step)
        assert cnames(after_ixfr(zone, old, serial)) == expected


def test_override_does_not_hide_a_loop_of_the_registry() -> None:
    zone = make_zone([instance("a", "x", f"b.{SVC}", namespace="other"), external("b", "example.com")])
    zone.override(("other", "a", "x"), None)
    old, serial = axfr(zone), zone.serial
    change(zone, external("b", "a.other.svc.cluster.local"))
    assert "a.other.svc.cluster.local" not in cnames(axfr(zone))
    assert after_ixfr(zone, old, serial) == axfr(zone)


@pytest.mark.parametrize("seed", range(15))
def test_random_changes_give_no_loop_and_the_same_zone_by_ixfr(seed) -> None:
    rng = random.Random(seed)
    targets = [f"{label}.{SVC}" for label in ("a", "b", "c", "e", "h.a", "h.b")] + ["a.cluster.local", "out.example"]

    def step():
        service, instance_id = rng.choice("abc"), rng.choice("xy")
        address, status = rng.choice([*targets, "10.0.0.1"]), rng.choice(["ready", "ready", "not_ready"])
        aliases = rng.choice([(), (f"{service}.cluster.local",)])
        policy = rng.choice([None, Policy(use_priority=True)])
        put = instance(service, instance_id, address, hostname="h", priority=rng.randint(1, 2), status=status)
        settings = Service("default", service, aliases=aliases, policy=policy, publish_not_ready=rng.random() < 0.5)
        return rng.choice(
            [put, put, put, settings, ("default", service, instance_id), external("e", rng.choice(targets))]
        )

    zone = make_zone()
    history = [(axfr(zone), zone.serial)]
    for _ in range(30):
        change(zone, step())
        current = axfr(zone)
        found = cnames(current)
        for start in found:
            chain = [start]
            while chain[-1] in found:
                assert found[chain[-1]] not in chain
                chain.append(found[chain[-1]])
        for old, serial in (history[-1], rng.choice(history)):
            assert after_ixfr(zone, old, serial) == current
        history.append((current, zone.serial))
