"""Selection policies and aliases in zone transfers."""

import random

from discovery.base.model import Policy, Service
from discovery.dns.protocol import codes, name, presentation
from discovery.integrations.dns_primary import transfer
from discovery.integrations.dns_primary.journal import JournaledZone
from harness.fakes.dns_case import instance
from tests.unit.integrations.dns_primary.test_transfer import TRANSFER_ORIGIN, change, make_zone, rows, soa_row

WEB = "web.default.svc.cluster.local"


def transferred(zone: JournaledZone, owner: str, rtype: int) -> list[str]:
    wire = name.to_wire(name.from_text(owner))
    found = [row for row in rows(transfer.axfr(zone, TRANSFER_ORIGIN)) if row[:2] == (wire, rtype)]
    return sorted(presentation.rdata(rtype, row[3][2:]) for row in found)


def test_axfr_omits_standbys_and_tags_without_a_share_but_not_other_localities() -> None:
    policy = Policy(("zone",), 1, True, True, (("v0", 0), ("v1", 9000), ("v2", 1000)))
    zone = make_zone(
        [
            Service("default", "web", policy=policy),
            instance("web", "a", "10.0.0.1", ports={"http": 80}, tags=("v1",), locality="eu/a"),
            instance("web", "b", "10.0.0.2", ports={"http": 80}, tags=("v2",), locality="eu/b", weight=2),
            instance("web", "c", "10.0.0.3", ports={"http": 80}, tags=("v0",)),
            instance("web", "d", "10.0.0.4", ports={"http": 80, "admin": 81}, tags=("v1",), priority=1),
        ]
    )
    assert transferred(zone, WEB, codes.A) == ["10.0.0.1", "10.0.0.2"]
    for owner in (WEB, f"_http._tcp.{WEB}"):
        assert transferred(zone, owner, codes.SRV) == [f"0 1 80 a.{WEB}.", f"0 2 80 b.{WEB}."]
    assert transferred(zone, f"_admin._tcp.{WEB}", codes.SRV) == [f"1 1 81 d.{WEB}."]
    assert transferred(zone, f"d.{WEB}", codes.A) == ["10.0.0.4"]
    change(zone, ("default", "web", "a"), ("default", "web", "b"))
    assert transferred(zone, WEB, codes.A) == ["10.0.0.4"]


def test_axfr_omits_weight_0_while_another_instance_has_a_weight() -> None:
    zone = make_zone([instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.2", weight=0)])
    assert transferred(zone, WEB, codes.A) == ["10.0.0.1"]
    assert transferred(zone, f"b.{WEB}", codes.A) == ["10.0.0.2"]
    change(zone, ("default", "web", "a"))
    assert transferred(zone, WEB, codes.A) == ["10.0.0.2"]


def test_axfr_has_a_cname_for_each_allowed_alias_in_the_main_zone() -> None:
    aliases = ("www.cluster.local", "*.shop.cluster.local", "db.corp.internal", "*.cluster.local")
    zone = make_zone([Service("default", "web", aliases=aliases)])
    assert [transferred(zone, alias, codes.CNAME) for alias in aliases] == [[f"{WEB}."], [f"{WEB}."], [], []]
    change(zone, instance("web", "a", "10.0.0.1", ports={"http": 80}))
    assert transferred(zone, "_http._tcp.www.cluster.local", codes.CNAME) == [f"_http._tcp.{WEB}."]


def test_transfer_ignores_max_addresses() -> None:
    zone = make_zone([Service("default", "web", policy=Policy(max_addresses=1))])
    change(zone, instance("web", "a", "10.0.0.1"), instance("web", "b", "10.0.0.2"))
    assert transferred(zone, WEB, codes.A) == ["10.0.0.1", "10.0.0.2"]


def test_transfer_ignores_marks() -> None:
    zone = make_zone([Service("default", "web", policy=Policy(use_priority=True))])
    change(zone, instance("web", "a", "10.0.0.1", marks=("host",)), instance("web", "b", "10.0.0.2"))
    assert sorted(transferred(zone, WEB, codes.A)) == ["10.0.0.1", "10.0.0.2"]


def test_ixfr_equals_axfr_under_random_policies_and_aliases() -> None:
    rng, zone = random.Random(1), make_zone()
    policies = [None, Policy(use_priority=True), Policy(split=(("v1", 10_000), ("v2", 0)))]
    for _ in range(40):
        old, serial = set(rows(transfer.axfr(zone, TRANSFER_ORIGIN))[1:-1]), zone.serial
        first, second = rng.sample(["web", "db"], 2)
        address = rng.choice([f"10.0.0.{serial % 250}", "host.example"])
        fields = {"tags": (rng.choice(["v1", "v2"]),), "priority": rng.randrange(2)}
        change(zone, instance(first, rng.choice("abc"), address, ports={"http": 80}, **fields))
        if rng.random() < 0.5:
            moved = Service("default", second, policy=rng.choice(policies), aliases=("www.cluster.local",))
            change(zone, Service("default", first, policy=rng.choice(policies)), moved, ("default", second, "a"))
        delta = rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial))
        middle = delta.index(soa_row(zone.serial), 1)
        assert set(delta[2:middle]) <= old
        patched = old - set(delta[2:middle]) | set(delta[middle + 1 : -1])
        assert patched == set(rows(transfer.axfr(zone, TRANSFER_ORIGIN))[1:-1])
