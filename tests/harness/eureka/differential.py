"""Requests for a Eureka server, and a form of the responses in which those of two servers can be compared."""

import gzip
import json
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from xml.etree import ElementTree

JSON, XML = "application/json", "application/xml"
DIRTY: Final = 1_700_000_000_000
_TIME: Final = re.compile(r"(Timestamp|versions__delta)$")


class Request(NamedTuple):
    """A request below ``/eureka/``. A text is sent as XML, bytes as they are, and any other body as JSON."""

    name: str
    method: str
    path: str
    body: Any = None
    accept: str = JSON

    def headers(self) -> dict[str, str]:
        content_type = {} if self.body is None else {"Content-Type": XML if isinstance(self.body, str) else JSON}
        return {"Accept-Encoding": "gzip"} | content_type | ({"Accept": self.accept} if self.accept else {})

    def data(self) -> bytes | None:
        if self.body is None or isinstance(self.body, bytes):
            return self.body
        return (self.body if isinstance(self.body, str) else json.dumps(self.body)).encode()


def registration(number: int, **changes: Any) -> dict[str, Any]:
    """Return what Spring sends for an instance of ``orders``. A change to None omits the field."""
    host = f"host-{number}.example.com"
    instance = {
        "instanceId": f"host-{number}:orders:8080",
        "app": "ORDERS",
        "ipAddr": f"10.0.0.{number}",
        "sid": "na",
        "homePageUrl": f"http://{host}:8080/",
        "statusPageUrl": f"http://{host}:8080/actuator/info",
        "healthCheckUrl": f"http://{host}:8080/actuator/health",
        "vipAddress": "orders",
        "secureVipAddress": "orders",
        "countryId": 1,
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
        "hostName": host,
        "status": "UP",
        "overriddenStatus": "UNKNOWN",
        "leaseInfo": {"renewalIntervalInSecs": 30, "durationInSecs": 90},
        "isCoordinatingDiscoveryServer": False,
        "lastUpdatedTimestamp": DIRTY,
        "lastDirtyTimestamp": DIRTY,
        "port": {"$": 8080, "@enabled": "true"},
        "securePort": {"$": 443, "@enabled": "false"},
        "metadata": {"management.port": "8080"},
    } | changes
    return {"instance": {name: value for name, value in instance.items() if value is not None}}


_XML_INSTANCE: Final = """<instance>
  <instanceId>b1</instanceId><hostName>billing.example.com</hostName><app>BILLING</app><ipAddr>10.0.1.1</ipAddr>
  <status>UP</status><port enabled="false">80</port><securePort enabled="true">8443</securePort>
  <vipAddress>pay</vipAddress><secureVipAddress>pay-tls</secureVipAddress>
  <dataCenterInfo class="com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"><name>MyOwn</name></dataCenterInfo>
  <metadata><note>a &lt; b &amp; c</note></metadata>
</instance>"""
_ONE, _TWO = "apps/ORDERS/host-1:orders:8080", "apps/ORDERS/host-2:orders:8080"
_HEARTBEAT: Final = f"?status=UP&lastDirtyTimestamp={DIRTY}"

LOOSE: Final[dict[str, dict[str, Any]]] = {
    "loopback address": {"ipAddr": "127.0.0.1"},
    "unspecified address": {"ipAddr": "0.0.0.0"},  # noqa: S104
    "name as address": {"ipAddr": "cart"},
    "URL as address": {"ipAddr": "http://cart:8080"},
    "mapped address": {"ipAddr": "::ffff:10.0.0.5"},
    "long IPv6 address": {"ipAddr": "2001:db8:0:0:0:0:0:5"},
    "address with a zone": {"ipAddr": "fe80:0:0:0:0:0:0:5%eth0"},
    "local host": {"ipAddr": "127.0.0.1", "hostName": "localhost"},
    "number as host": {"hostName": 123456789012},
    "number as ID": {"instanceId": 42},
    "fraction as ID": {"instanceId": 0.25},
    "duration of one interval": {"leaseInfo": {"renewalIntervalInSecs": 50, "durationInSecs": 50}},
    "duration in milliseconds": {"leaseInfo": {"renewalIntervalInSecs": 30_000, "durationInSecs": 90_000}},
    "negative duration": {"leaseInfo": {"renewalIntervalInSecs": -1, "durationInSecs": -1}},
    "fraction as duration": {"leaseInfo": {"durationInSecs": 90.5}},
    "text as duration": {"leaseInfo": {"durationInSecs": "100"}},
    "duration with a unit": {"leaseInfo": {"durationInSecs": "100s"}},
    "interval alone": {"leaseInfo": {"renewalIntervalInSecs": 60}},
    "negative port": {"port": {"$": -1, "@enabled": "true"}},
    "port zero": {"port": {"$": 0, "@enabled": "true"}},
    "large port": {"port": {"$": 70_000, "@enabled": "true"}},
    "text as port": {"port": {"$": " 8080", "@enabled": True}},
    "word as port": {"port": {"$": "http", "@enabled": "true"}},
    "negative secure port": {"securePort": {"$": -1, "@enabled": "false"}},
    "secure port zero": {"securePort": {"$": 0, "@enabled": "false"}},
    "country code": {"countryId": "US"},
    "date as timestamp": {"lastDirtyTimestamp": "2024-01-01T00:00:00Z"},
    "lower-case status": {"status": "up"},
    "unknown status": {"status": "ASLEEP"},
    "long value": {"metadata": {"key": "0123456789" * 150}},
    "long key": {"metadata": {"k" * 200: "v"}},
    "many keys": {"metadata": {f"key{number}": "v" for number in range(100)}},
    "list as value": {"metadata": {"tags": ["a", "b"]}},
    "object as value": {"metadata": {"git": {"branch": "main"}}},
    "number as value": {"metadata": {"weight": 1.5, "canary": True}},
    "reserved key": {"metadata": {"eureka.zone": "a", "eureka.status": "DOWN", "container.service": "x"}},
    "long URL": {"homePageUrl": "http://cart/" + "x" * 1500},
    "dotted VIP": {"vipAddress": "orders.shop.example"},
}
"""Fields that the native API would refuse or misread."""


def _loose_requests() -> Iterator[Request]:
    for name, fields in LOOSE.items():
        body = registration(5, **fields)
        path = f"apps/ORDERS/{body['instance']['instanceId']}"
        yield Request(f"register {name}", "POST", "apps/ORDERS", body)
        yield Request(name, "GET", path)
        yield Request(f"{name} in XML", "GET", path, accept=XML)
        yield Request(f"cancel {name}", "DELETE", path)


REQUESTS: Final = (
    Request("empty list", "GET", "apps/"),
    Request("empty list in XML", "GET", "apps/", accept=""),
    Request("empty delta", "GET", "apps/delta"),
    Request("register", "POST", "apps/ORDERS", registration(1)),
    Request("register again", "POST", "apps/ORDERS", registration(1)),
    Request("register as starting", "POST", "apps/ORDERS", registration(2, status="STARTING", metadata={})),
    Request("register in XML", "POST", "apps/BILLING", _XML_INSTANCE),
    Request("list", "GET", "apps/"),
    Request("list without a slash", "GET", "apps"),
    Request("list in XML", "GET", "apps/", accept=XML),
    Request("list without Accept", "GET", "apps/", accept=""),
    Request("list for any type", "GET", "apps/", accept="*/*"),
    Request("delta", "GET", "apps/delta"),
    Request("delta in XML", "GET", "apps/delta", accept=""),
    Request("application", "GET", "apps/ORDERS"),
    Request("application in lower case", "GET", "apps/orders"),
    Request("application in XML", "GET", "apps/BILLING", accept=XML),
    Request("instance", "GET", _ONE),
    Request("instance in XML", "GET", _ONE, accept=XML),
    Request("instance by ID", "GET", "instances/b1"),
    Request("VIP", "GET", "vips/pay"),
    Request("secure VIP", "GET", "svips/pay-tls"),
    Request("unknown VIP", "GET", "vips/missing"),
    Request("unknown application", "GET", "apps/MISSING"),
    Request("unknown instance", "GET", "apps/ORDERS/missing"),
    Request("unknown ID", "GET", "instances/missing"),
    Request("heartbeat", "PUT", _ONE + _HEARTBEAT),
    Request("heartbeat without parameters", "PUT", _ONE),
    Request("heartbeat of a changed client", "PUT", f"{_ONE}?status=UP&lastDirtyTimestamp={DIRTY + 1}"),
    Request("heartbeat of an unknown instance", "PUT", "apps/ORDERS/missing" + _HEARTBEAT),
    Request("override", "PUT", f"{_ONE}/status?value=OUT_OF_SERVICE"),
    Request("overridden instance", "GET", _ONE),
    Request("heartbeat under an override", "PUT", _ONE + _HEARTBEAT),
    Request("register under an override", "POST", "apps/ORDERS", registration(1)),
    Request("still overridden instance", "GET", _ONE),
    Request("delta after an override", "GET", "apps/delta"),
    Request("end the override", "DELETE", f"{_ONE}/status?value=UP"),
    Request("restored instance", "GET", _ONE),
    Request("override with DOWN", "PUT", f"{_ONE}/status?value=DOWN"),
    Request("instance overridden with DOWN", "GET", _ONE),
    Request("override with UP", "PUT", f"{_ONE}/status?value=UP"),
    Request("instance overridden with UP", "GET", _ONE),
    Request("end the override without a value", "DELETE", f"{_ONE}/status"),
    Request("instance without an override", "GET", _ONE),
    Request("heartbeat after the override", "PUT", _ONE + _HEARTBEAT),
    Request("register after the override", "POST", "apps/ORDERS", registration(1)),
    Request("override an unknown instance", "PUT", "apps/ORDERS/missing/status?value=OUT_OF_SERVICE"),
    Request("override with an invalid status", "PUT", f"{_ONE}/status?value=ASLEEP"),
    Request("update metadata", "PUT", f"{_ONE}/metadata?color=blue"),
    Request("instance with new metadata", "GET", _ONE),
    Request("update an unknown instance", "PUT", "apps/ORDERS/missing/metadata?color=blue"),
    Request("register as down", "POST", "apps/ORDERS", registration(2, status="DOWN", metadata={})),
    Request("instance that is down", "GET", _TWO),
    Request("cancel", "DELETE", _TWO),
    Request("cancel again", "DELETE", _TWO),
    Request("delta after a cancellation", "GET", "apps/delta"),
    Request("list after a cancellation", "GET", "apps/"),
    Request("register without an ID", "POST", "apps/ORDERS", registration(3, instanceId=None)),
    Request("instance named by its host", "GET", "apps/ORDERS/host-3.example.com"),
    Request("register without a host", "POST", "apps/ORDERS", registration(4, hostName=None)),
    Request("register without an address", "POST", "apps/ORDERS", registration(4, ipAddr=None)),
    Request("register without a data center", "POST", "apps/ORDERS", registration(4, dataCenterInfo=None)),
    Request("register in another application", "POST", "apps/BILLING", registration(4)),
    Request("register with invalid JSON", "POST", "apps/ORDERS", b"{"),
    Request("register with invalid XML", "POST", "apps/ORDERS", "<instance>"),
    Request("register with a final slash", "POST", "apps/ORDERS/", registration(2)),
    Request("heartbeat with a final slash", "PUT", f"{_TWO}/"),
    Request("instance with a final slash", "GET", f"{_TWO}/"),
    Request("cancel with a final slash", "DELETE", f"{_TWO}/"),
    *_loose_requests(),
)


def facts(status: int, headers: dict[str, str], body: bytes) -> dict[str, Any]:
    """Return a response as values by path. Times keep only their type, and an error only its status."""
    found: dict[str, Any] = {"status": status}
    if status >= 400 or not body:
        return found
    found["type"] = headers["content-type"].partition(";")[0]
    body = gzip.decompress(body) if headers.get("content-encoding") == "gzip" else body
    if found["type"] == JSON:
        values = _json_values("", json.loads(body))
    else:
        values = _xml_values("", ElementTree.fromstring(body))  # noqa: S314
    return found | {path: type(value).__name__ if _TIME.search(path) else value for path, value in values}


def _json_values(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value:
        for name, member in value.items():
            yield from _json_values(f"{path}/{name}", member)
    elif isinstance(value, list) and value:
        for item in value:  # the order has no meaning, and clients keep the last entry of an instance
            yield from _json_values(f"{path}[{item.get('instanceId') or item.get('name')}]", item)
    else:
        yield path, value


def _xml_values(path: str, element: ElementTree.Element) -> Iterator[tuple[str, Any]]:
    key = {"application": element.findtext("name"), "instance": element.findtext("instanceId")}.get(element.tag)
    path = f"{path}/{element.tag}" + (f"[{key}]" if key else "")
    yield from ((f"{path}/@{name}", value) for name, value in element.attrib.items())
    if len(element) == 0:
        yield path, element.text or ""
    for child in element:
        yield from _xml_values(path, child)
