"""The metadata that TXT records show, on each path that has them."""

import pytest

from discovery.base.model import Mirror
from discovery.dns.lookup.public_meta import public_meta
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary import records, transfer
from harness.fakes.dns_case import Registry, instance
from tests.unit.integrations.dns_primary.test_transfer import make_zone, rows

META = (("db.password", "hunter2"), ("rack", "r7"))
SETTINGS = (DnsSettings().txt_meta, "filtered", "all", "rack,zone")


@pytest.mark.parametrize("setting", ["none", "filtered", "racks", "Rack", "ra"])
def test_only_an_exactly_listed_key_is_published(setting):
    assert not public_meta([("rack", "r7"), ("none", "x"), ("filtered", "x")], setting)


@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("name", ["a._http._tcp.web.default.svc.cluster.local", "n1.node.consul", "far.node.consul"])
def test_txt_of_instances_and_nodes_follows_the_setting(name, setting):
    mirror = Mirror("consul/old", "far", "10.9.0.9", META)
    registry = Registry(nodes={"n1": {"address": "10.9.0.1", "role": "node", "meta": dict(META)}})
    registry.put(instance("web", "a", "10.0.0.1", ports={"http": 80}, meta=META, mirror=mirror))
    settings = DnsSettings(consul_zone="consul", txt_meta=setting)
    response = Resolver("cluster.local", settings, lambda: registry, lambda: False).query(name, "TXT")
    assert response["rcode"] == "NOERROR"
    assert ("hunter2" in str(response)) == (setting == "all")
    assert ("rack=r7" in str(response)) == (setting in ("all", "rack,zone"))


@pytest.mark.parametrize("setting", SETTINGS)
def test_transfer_follows_the_setting(setting):
    specs = [instance("web", id, "10.0.0.1", ports={"http": 80}, meta=META, hostname="shared") for id in "ab"]
    login = (("login", "admin"),)
    specs.append(instance("orders", "c", "10.0.0.2", ports={"http": 80}, meta=login, mirror=Mirror("cluster/b")))
    origin = records.transfer_origin("cluster.local", DnsSettings(txt_meta=setting))
    data = b"".join(row[3] for row in rows(transfer.axfr(make_zone(specs), origin)))
    assert (b"hunter2" in data) == (setting == "all")
    assert (b"login=admin" in data) == (setting == "all")
    assert (b"rack=r7" in data) == (setting in ("all", "rack,zone"))
