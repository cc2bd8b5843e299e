"""The conversion of Curator service instances and serverset members."""

import json
import random
from types import SimpleNamespace

import pytest

from discovery.base.reserved_keys import catalog_names
from discovery.integrations.syncs.engine.adapter import Malformed, Record
from discovery.integrations.syncs.engine.adapter_source import AdapterSource
from discovery.integrations.syncs.engine.model import Owner
from discovery.integrations.syncs.engine.records import normalize
from discovery.integrations.syncs.engine.work_queue import WorkQueue
from discovery.integrations.syncs.zookeeper.convert import UnreadableZnodes, convert, is_record, service_name
from harness.sources.fuzz import mutated

OWNER = Owner("a", kind="zookeeper")
# The output of Curator 5.4's JsonInstanceSerializer, for a payload with the fields of Spring Cloud's.
CURATOR = json.loads(
    '{"name":"web","id":"170b8247-80ca-424b-b5cd-5652001a00cc","address":"10.0.0.1","port":80,"sslPort":443,'
    '"payload":{"@class":"C$P","id":"app-1","name":"web","metadata":{"instance_status":"UP"}},'
    '"registrationTimeUTC":1798298981971,"serviceType":"DYNAMIC","uriSpec":null}'
)
MEMBER = {
    "serviceEndpoint": {"host": "10.0.0.1", "port": 31000},
    "additionalEndpoints": {"Admin": {"host": "10.0.0.1", "port": 31001}, "far": {"host": "10.0.0.2", "port": 1}},
    "status": "ALIVE",
    "shard": 0,
    "metadata": {"zone": "a"},
}


def entry(sample, path="/s/web/a", **fields):
    return convert("default", "/s", path, json.dumps({**sample, **fields}).encode())


def ports(record):
    return {port["name"]: port["port"] for port in record.body["ports"]}


def test_curator_instance_is_converted():
    record = entry(CURATOR)
    assert (record.key, record.id, record.body["addresses"]) == (("default", "web"), "a", ["10.0.0.1"])
    assert ports(record) == {"service": 80, "https": 443}
    assert ports(entry(CURATOR, port=443)) == {"https": 443}
    assert ports(entry(CURATOR, port=None, sslPort=None)) == {}


@pytest.mark.parametrize(
    ("payload", "meta"),
    [
        (None, {}),
        ("hi", {"payload": "hi"}),
        ({"@class": "java.util.HashMap", "a": "b", "n": 1, "on": True, "list": []}, {"a": "b", "n": "1", "on": "true"}),
        (CURATOR["payload"], {"instance_status": "UP"}),
    ],
)
def test_payload_becomes_meta(payload, meta):
    assert entry(CURATOR, payload=payload).body["meta"] == meta


@pytest.mark.parametrize(
    ("sample", "fields", "status"),
    [
        (CURATOR, {}, "ready"),
        (CURATOR, {"enabled": False}, "maintenance"),
        (CURATOR, {"payload": {"metadata": {"instance_status": "OUT_OF_SERVICE"}}}, "maintenance"),
        (CURATOR, {"payload": {"metadata": {"instance_status": "DOWN"}}}, "not_ready"),
        (MEMBER, {}, "ready"),
        (MEMBER, {"status": None}, "ready"),
        (MEMBER, {"status": "WARNING"}, "ready"),
        (MEMBER, {"status": "STOPPING"}, "draining"),
        (MEMBER, {"status": "DEAD"}, "not_ready"),
    ],
)
def test_status_is_converted(sample, fields, status):
    assert entry(sample, **fields).body["status"] == status


def test_member_is_converted():
    record = entry(MEMBER)
    assert ports(record) == {"service": 31000, "admin": 31001}
    assert (record.body["hostname"], record.body["meta"]) == ("shard-0", {"shard": "0", "zone": "a"})
    assert "hostname" not in entry(MEMBER, shard=-1).body


def test_members_of_serversets_with_one_name_have_distinct_ids():
    first, second = entry(MEMBER, "/s/a-b/c/member_0"), entry(MEMBER, "/s/a/b-c/member_0")
    assert (first.key == second.key, first.id == second.id) == (True, False)


@pytest.mark.parametrize(
    ("root", "path", "name"),
    [
        ("/s", "/s/My_Web/a", "my_web"),
        ("/s", "/s/www/prod/web/a", "www-prod-web"),
        ("/s/web", "/s/web/a", "web"),
        ("/", "/s/web/a", "s-web"),
        ("/s", "/s/com.example.Web/a", f"com-example-web-{catalog_names.digest('com.example.web')}"),
    ],
)
def test_path_gives_the_service_name(root, path, name):
    assert service_name(root, path) == name


@pytest.mark.parametrize(
    ("path", "data", "ephemeral", "expected"),
    [
        ("/s", b"{}", False, False),
        ("/s/web", b"a description", False, False),
        ("/s/a/web", b"", False, False),
        ("/s/a/web", b"10.0.0.1", False, False),
        ("/s/web/vector_0", b"{}", True, False),
        ("/s/web/static", b"{}", False, True),
        ("/s/web/static", b"garbage", False, True),
        ("/s/member_0", b"", True, True),
    ],
)
def test_service_without_instances_is_not_a_record(path, data, ephemeral, expected):
    assert is_record("/s", path, data, ephemeral) is expected


def test_any_paths_and_values_give_valid_instances_or_malformed():
    rng, kinds = random.Random(1), set()
    names = ["web", "Web", "_a", "-", "a b", "a.b", "...", "ü", "\u212a", "x" * 300]
    for _ in range(4000):
        path = "/s/" + "/".join(rng.choices(names, k=rng.randrange(1, 4)))
        result = convert("default", rng.choice(("/", "/s")), path, mutated(rng, rng.choice((CURATOR, MEMBER))))
        kinds.add(type(result))
        assert isinstance(result, Malformed) or not isinstance(normalize(result, OWNER), Malformed), result
    assert kinds == {Record, Malformed}


KEY = ("default", "web")


@pytest.mark.parametrize("data", [b'{"address": "10.0.0.1"}', b'{"serviceEndpoint": {"host": "10.0.0.1"}}'])
@pytest.mark.parametrize("path", ["a", "web/a", "www/Prod/web/a", "com.example/Web_1/a b", "é/ü/a", f"{'x' * 70}/y/a"])
def test_instance_is_found_in_its_znode_and_each_ancestor(path, data):
    record, names = convert("default", "/s", f"/s/{path}", data), path.split("/")
    for depth in range(1, len(names) + 1):
        znode = "/".join(["/s", *names[:depth]])
        assert UnreadableZnodes(["/s"], [znode], {})(record.key, record.id) == znode


def test_instances_of_other_znodes_are_not_found():
    find = UnreadableZnodes(["/s"], ["/s/db", "/s/web/a"], {"db-2": "/s/db-2"})
    assert [find(("default", service), "b") for service in ("web", "db-2", "dbx")] == ["", "", ""]


def test_protection_is_an_outage_until_keep_stale_ends_it():
    source = AdapterSource(
        SimpleNamespace(scopes=lambda: ["s"], has_health=False), Owner("z", kind="zookeeper"), WorkQueue()
    )
    source.scopes[0].replace([])
    source.scopes[0].protect(UnreadableZnodes(["/s"], ["/s/web"], {}))
    assert source.health().connected
    assert source.records.protects(KEY, "a")
    assert "cannot read /s/web" in source.health().outage
    source.withdraw(source.health().failing)
    assert list(source.records.take_changes(KEY)) == ["a"]
    assert (source.records.protects(KEY, "a"), source.health().connected) == (False, True)
