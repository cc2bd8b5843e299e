"""Records are converted to the JSON that ``docs/reference/api.md`` describes."""

import json

import msgspec
import pytest

from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.base.model import Event, Instance, InstanceRecord, KeyRecord, Lease, Port
from discovery.dns.protocol import name

SPEC = Instance(
    "default",
    "web",
    "web-0",
    ("10.0.0.7",),
    (Port("http", 8080),),
    hostname="web-0",
    weight=10,
    dns_ttl=5,
    tags=("v2",),
    meta=(("version", "2.1"),),
)


def test_instance_view_has_the_documented_fields() -> None:
    view = views.instance(InstanceRecord(SPEC, 7, 41, 41, 1), Lease(7, 10_000), 9_980, "cluster.local")
    assert json.loads(encode(view)) == {
        "namespace": "default",
        "service": "web",
        "id": "web-0",
        "addresses": ["10.0.0.7"],
        "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
        "hostname": "web-0",
        "weight": 10,
        "priority": 0,
        "dns_ttl": 5,
        "tags": ["v2"],
        "meta": {"version": "2.1"},
        "status": "ready",
        "lease": {"id": "0000000000000007", "ttl": 10, "remaining": 9.98},
        "created_revision": 41,
        "revision": 41,
        "dns": ["web.default.svc.cluster.local", "web-0.web.default.svc.cluster.local"],
    }


def test_networks_are_listed_in_address_order() -> None:
    spec = msgspec.structs.replace(SPEC, addresses=("10.0.0.7", "10.1.0.7"), networks=(None, "blue"))
    view = json.loads(encode(views.instance(InstanceRecord(spec, 0, 1, 1, 1), None, None, "x")))
    assert (view["addresses"], view["networks"]) == (["10.0.0.7", "10.1.0.7"], [None, "blue"])


def test_permanent_instance_has_no_lease() -> None:
    assert views.instance(InstanceRecord(SPEC, 0, 1, 1, 1), None, None, "x").lease is None


@pytest.mark.parametrize(
    ("hostname", "id", "address", "label"),
    [
        ("given", "web-0", "10.0.0.7", "given"),
        (None, "web-0", "10.0.0.7", "web-0"),
        (None, "Web-0", "10.0.0.7", "web-0"),
        (None, "web.0", "10.0.0.7", "10-0-0-7"),
        (None, "web:0", "2001:db8::1", "2001-0db8-0000-0000-0000-0000-0000-0001"),
        (None, "web-0", "db.example", "web-0"),
        (None, "web.0", "db.example", "i-2acf1e4b"),
        (None, "-", "10.0.0.7", "10-0-0-7"),
    ],
)
def test_host_label_matches_dns(hostname: str | None, id: str, address: str, label: str) -> None:
    spec = Instance("default", "web", id, (address,), hostname=hostname)
    assert views.host_label(spec) == label
    assert name.hostname(spec) == label, "the API and DNS must derive the same name"


def test_key_view_has_base64_value_and_hex_lease() -> None:
    assert json.loads(encode(views.key("a", KeyRecord(b"1", 0, 1, 2, 3)))) == {
        "key": "a",
        "value_base64": "MQ==",
        "revision": 2,
        "create_revision": 1,
        "version": 3,
        "lease": None,
    }
    assert views.key("a", KeyRecord(b"", 255, 1, 2, 3)).lease == "00000000000000ff"


def test_event_times_are_utc() -> None:
    view = views.event(Event("expired", "default", "web", "web-0", 9, 1_700_000_000_123, "n1", 1_699_999_990_000, "x"))
    assert view.time == "2023-11-14T22:13:20.123Z"
    assert view.last_heartbeat == "2023-11-14T22:13:10.000Z"
    assert views.timestamp(None) is None


@pytest.mark.parametrize(("milliseconds", "year"), [(0, "1970-"), (2**53, "9999-"), (-(2**80), "1970-")])
def test_out_of_range_timestamp_is_clamped(milliseconds: int, year: str) -> None:
    assert str(views.timestamp(milliseconds)).startswith(year)
