"""The conversion of Consul's instances, and the plan for the copies in Consul."""

import random
from typing import Any

import msgspec
import pytest

from discovery.base import limits
from discovery.integrations.syncs.consul import convert, copies
from discovery.integrations.syncs.consul.convert import CopiedServices
from discovery.integrations.syncs.consul.objects import HealthEntry, NodeDump, NodeVersion

MARK = {"discovery-sync": "consul"}


def entry(node: dict[str, Any] | None = None, checks: Any = (), **service: Any) -> HealthEntry:
    body = {"Node": {"Node": "web1", "Address": "10.0.0.1", **(node or {})}, "Checks": checks}
    return msgspec.convert({**body, "Service": {"ID": "a", "Service": "web", "Port": 80, **service}}, HealthEntry)


@pytest.mark.parametrize(
    ("node", "service", "addresses"),
    [
        ({}, {}, ["10.0.0.1"]),
        ({}, {"Address": "::ffff:10.0.0.2"}, ["10.0.0.2"]),
        ({"TaggedAddresses": {"lan_ipv6": "fd00::1"}}, {}, ["10.0.0.1", "fd00::1"]),
        ({"TaggedAddresses": {"lan_ipv6": "fd00::1"}}, {"Address": "10.0.0.2"}, ["10.0.0.2"]),
        ({"TaggedAddresses": {"lan_ipv6": "not:valid"}}, {}, ["10.0.0.1"]),
        ({}, {"Address": "FD00::2", "TaggedAddresses": {"lan_ipv4": {"Address": "10.0.0.2"}}}, ["fd00::2", "10.0.0.2"]),
        ({}, {"Address": "DB.example", "TaggedAddresses": {"lan_ipv6": {"Address": "fd00::1"}}}, ["db.example"]),
    ],
)  # fmt: skip
def test_record_has_one_address_of_each_family(node: Any, service: Any, addresses: list[str]) -> None:
    assert convert.record(entry(node, **service)).body["addresses"] == addresses


def test_record_keeps_the_failing_checks_if_there_are_too_many() -> None:
    checks = [{"CheckID": f"c{number:04}", "Status": "passing", "ServiceID": "a"} for number in range(500)]
    body = convert.record(entry(checks=[*checks, {"CheckID": "z", "Status": "unknown", "ServiceID": "a"}])).body
    assert (body["status"], body["warning"]) == ("ready", True)
    assert (len(body["mirror"]["checks"]), body["mirror"]["checks"][0]["id"]) == (limits.MIRROR_CHECKS_MAX, "z")


@pytest.mark.parametrize(
    ("selection", "item", "is_mirrored"),
    [
        (CopiedServices(), entry(), True),
        (CopiedServices(), entry(Service="consul"), False),
        (CopiedServices(), entry(Kind="mesh-gateway"), False),
        (CopiedServices(), entry({"PeerName": "east"}), False),
        (CopiedServices(), entry({"Meta": {"discovery-sync": "other"}}), False),
        (CopiedServices(names=("WEB",)), entry(), True),
        (CopiedServices(names=("db",)), entry(), False),
        (CopiedServices(excluded=("web",)), entry(Service="Web"), False),
        (CopiedServices(tags=("a", "B")), entry(Tags=["A", "b", "c"]), True),
        (CopiedServices(tags=("a", "b")), entry(Tags=["a"]), False),
    ],
)
def test_selection(selection: CopiedServices, item: HealthEntry, is_mirrored: bool) -> None:
    assert selection.mirrors(item) == is_mirrored


def test_instances_from_any_consul_get_no_copy() -> None:
    entries = [entry(ID="own"), entry(ID="etcd", Mirror="etcd/etcd"), entry(ID="loop", Mirror="consul/other")]
    assert [id for _, id in copies.desired(entries, CopiedServices(), "consul")] == ["own", "etcd"]


def test_copy_has_only_metadata_that_consul_accepts() -> None:
    meta = {"a.b": "", "consul-x": "", "a-long": "é" * 300, "discovery-sync": "other"}
    meta |= {f"k{number}": "v" for number in range(64)}
    (copy,) = copies.desired([entry(Meta=meta)], CopiedServices(), "consul").values()
    assert copy.service.meta is not None
    assert (len(copy.service.meta), copy.service.meta["discovery-sync"]) == (64, "consul")
    assert not copy.service.meta.keys() & {"a.b", "consul-x", "a-long"}


class Model:
    """Consul's catalog, as far as the planned operations change it."""

    def __init__(self) -> None:
        self.index = 0
        self.nodes: dict[str, dict[str, Any]] = {}
        self.items: dict[tuple[str, str, str], dict[str, Any]] = {}

    def read(self) -> copies.Catalog:
        def of(kind: str, name: str) -> list[Any]:
            return [item for key, item in self.items.items() if key[:2] == (kind, name)]

        dump = [{**node, "Services": of("Service", n), "Checks": of("Check", n)} for n, node in self.nodes.items()]
        for node in dump:  # recent releases add this to every node that has the address of an agent
            node["Meta"] = {**node["Meta"], "consul-version": "1.22.0"}
        return copies.Catalog("consul", msgspec.convert(dump, list[NodeVersion]), msgspec.convert(dump, list[NodeDump]))

    def apply(self, operation: copies.Operation) -> None:
        ((kind, body),) = operation.items()
        item, self.index = body[kind], self.index + 1
        key = kind, body.get("Node") if kind == "Service" else item["Node"], item.get("ID") or item.get("CheckID")
        assert item.get("ModifyIndex", 0) == self.items.get(key, {}).get("ModifyIndex", 0)
        if body["Verb"] == "cas":
            self.items[key] = {**item, "ModifyIndex": self.index}
        else:
            del self.items[key]
            del self.items["Check", key[1], copies.check_id(key[2])]


@pytest.mark.parametrize("seed", range(10))
def test_one_plan_converges_without_a_gap_and_spares_other_clients(seed: int) -> None:
    rng, consul = random.Random(seed), Model()
    consul.nodes["h0-discovery"] = {"Node": "h0-discovery", "Meta": {"discovery-sync": "other"}}
    consul.nodes["h1-discovery"] = {"Node": "h1-discovery", "Meta": MARK}
    guest = consul.items["Service", "h1-discovery", "i0"] = {"ID": "i0", "Service": "a"}
    for _ in range(20):
        entries = [
            entry(
                {"Node": f"h{host}"},
                [{"CheckID": "c", "Status": rng.choice(["passing", "critical"])}],
                ID=f"i{id}",
                Service=rng.choice("ab"),
                Port=rng.randrange(2),
                Tags=rng.choice([[], ["x"]]),
            )
            for host in range(3)
            for id in range(3)
            if rng.random() < 0.6
        ]
        services = {
            n: copies.desired([e for e in entries if e.service.service == n], CopiedServices(), "consul") for n in "ab"
        }
        groups, conflicts = consul.read().plan(services)
        actions = [change.action for group in groups for change in group.changes]
        assert actions == sorted(actions, reverse=True), "a deletion comes before a registration"
        for node, changes in groups:
            consul.nodes[node.node] = copies.write_node(node, 0)["Node"]["Node"]
            for operation in (operation for change in changes for operation in change.operations):
                consul.apply(operation)
        catalog = consul.read()
        assert catalog.plan(services) == ([], conflicts)
        places = {place for found in services.values() for place in found}
        allowed = {place for place in places if place[0] != "h0-discovery"} - {("h1-discovery", "i0")}
        assert {place for found in catalog.copies.values() for place in found} == allowed
        assert bool(conflicts) == (allowed != places)
        assert consul.items["Service", "h1-discovery", "i0"] is guest
        assert "h1-discovery" not in [change.target for change in catalog.unused_nodes()]
