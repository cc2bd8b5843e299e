"""Domain names: the wire and text formats, the zone's grammar, and instance labels."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.model import Instance, is_label
from discovery.dns.lookup.answer import is_in_zone
from discovery.dns.protocol import name
from discovery.dns.protocol.name import BadName, Kind, ParsedName
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings

LABEL = st.binary(min_size=1, max_size=63).map(bytes.lower)
LABELS = st.lists(LABEL, max_size=20).map(tuple).filter(lambda labels: sum(map(len, labels)) + len(labels) < 255)


@given(LABELS, st.binary(max_size=5))
def test_wire_name_round_trips(labels: tuple[bytes, ...], around: bytes) -> None:
    packet = around + name.to_wire(labels) + around
    assert name.read(packet, len(around)) == (labels, len(packet) - len(around))
    assert name.skip(packet, len(around)) == len(packet) - len(around)


@given(st.binary(max_size=300))
def test_any_bytes_parse_or_raise_bad_name(packet: bytes) -> None:
    for read in (name.read, name.skip):
        with contextlib.suppress(BadName):
            read(packet, 0)


@pytest.mark.parametrize(
    ("packet", "why"),
    [
        (b"", "truncated"),
        (b"\3we", "truncated"),
        (b"\3web", "truncated"),
        (b"\xc0\x0c", "pointer"),
        (b"\3web\xc0\x0c", "pointer"),
        (b"\x40" + b"a" * 64 + b"\0", "label type"),
        (b"\x80a\0", "label type"),
        ((b"\x3f" + b"a" * 63) * 4 + b"\0", "255"),
    ],
)
def test_invalid_wire_name_is_rejected(packet: bytes, why: str) -> None:
    with pytest.raises(BadName, match=why):
        name.read(packet, 0)


def test_name_is_limited_to_255_octets() -> None:
    labels = (b"a" * 63, b"b" * 63, b"c" * 63, b"d" * 61)
    assert name.read(name.to_wire(labels), 0) == (labels, 255)
    with pytest.raises(BadName, match="255"):
        name.read(name.to_wire((*labels[:3], b"d" * 62)), 0)


def test_lower_casing_never_changes_length_octets() -> None:
    label = b"A" * 57  # this length is the digit "9"; letters start at 65, above any valid length
    assert name.read(name.to_wire((label,)), 0)[0] == (label.lower(),)


@pytest.mark.parametrize(
    ("labels", "inside"),
    [
        ((b"cluster", b"local"), True),
        ((b"web", b"cluster", b"local"), True),
        ((b"xcluster", b"local"), False),
        ((b"web.cluster", b"local"), False),  # one label with a dot in it
        ((b"\7cluster\5local",), False),  # one label that holds the whole encoded zone
        ((b"a\7cluster", b"local"), False),
        ((b"local",), False),
        ((), False),
    ],
)
def test_zone_suffix_matches_only_on_label_boundaries(labels: tuple[bytes, ...], inside: bool) -> None:
    assert is_in_zone(Origin("cluster.local", DnsSettings()), labels) is inside


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("web.Default.SVC.cluster.local.", (b"web", b"default", b"svc", b"cluster", b"local")),
        ("web", (b"web",)),
        (".", ()),
        ("", ()),
    ],
)
def test_text_becomes_labels(text: str, labels: tuple[bytes, ...]) -> None:
    assert name.from_text(text) == labels


@pytest.mark.parametrize("text", ["a..b", "..", ".a", "a" * 64, "ä.b", ".".join(["a" * 63] * 4)])
def test_invalid_text_name_is_rejected(text: str) -> None:
    with pytest.raises(BadName):
        name.from_text(text)


def test_text_escapes_special_bytes() -> None:
    assert name.to_text((b"a.b", b"c d", b'"')) == "a\\046b.c\\032d.\\034."
    assert name.to_text(()) == "."


PARSED_NAMES = {
    "": ParsedName(Kind.APEX),
    "dns-version": ParsedName(Kind.VERSION),
    "ns.dns": ParsedName(Kind.NAME_SERVER),
    "dns": ParsedName(Kind.EMPTY_NON_TERMINAL),
    "svc": ParsedName(Kind.EMPTY_NON_TERMINAL),
    "default.svc": ParsedName(Kind.NAMESPACE, b"default"),
    "web.default.svc": ParsedName(Kind.SERVICE, b"default", b"web"),
    "web-0.web.default.svc": ParsedName(Kind.HOST, b"default", b"web", host=b"web-0"),
    "_tcp.web.default.svc": ParsedName(Kind.PROTOCOL, b"default", b"web", protocol=b"tcp"),
    "_http._tcp.web.default.svc": ParsedName(Kind.PORT, b"default", b"web", protocol=b"tcp", port=b"http"),
    "http._tcp.web.default.svc": name.NONEXISTENT,
    "_http.tcp.web.default.svc": name.NONEXISTENT,
    "a._http._tcp.web.default.svc": ParsedName(Kind.BROWSE_INSTANCE, b"default", b"web", b"a", b"tcp", b"http"),
    "a._http._tcp._web.default.svc": name.NONEXISTENT,
    "a._http.tcp.web.default.svc": name.NONEXISTENT,
    "a.b._http._tcp.web.default.svc": name.NONEXISTENT,
    "_tcp.default.svc": ParsedName(Kind.BROWSE_PROTOCOL, b"default", protocol=b"tcp"),
    "_http._tcp.default.svc": ParsedName(Kind.BROWSE_TYPE, b"default", protocol=b"tcp", port=b"http"),
    "http._tcp.default.svc": name.NONEXISTENT,
    "_services._dns-sd._udp.default.svc": ParsedName(Kind.BROWSE_META, b"default", host=b"_services"),
    "_services._dns-sd._tcp.default.svc": name.NONEXISTENT,
    "a.ns.dns": name.NONEXISTENT,
    "default.pod": name.NONEXISTENT,
    "web": name.NONEXISTENT,
}


@pytest.mark.parametrize(("relative", "expected"), PARSED_NAMES.items())
def test_parse_classifies_names(relative: str, expected: ParsedName) -> None:
    assert name.parse(name.from_text(relative)) == expected


HOSTNAMES = [
    ({"id": "web-0"}, "web-0"),
    ({"id": "Web-0"}, "web-0"),
    ({"id": "web-0", "hostname": "blue"}, "blue"),
    ({"id": "web.0"}, "10-0-0-7"),
    ({"id": "web:0"}, "10-0-0-7"),
    ({"id": "-web"}, "10-0-0-7"),
    ({"id": "a" * 64}, "10-0-0-7"),
    ({"id": "a" * 63}, "a" * 63),
    ({"id": "web_0", "addresses": ("fd00::1", "10.0.0.7")}, "fd00-0000-0000-0000-0000-0000-0000-0001"),
]


@pytest.mark.parametrize(("fields", "expected"), HOSTNAMES)
def test_instance_hostname(fields: dict[str, object], expected: str) -> None:
    spec = Instance(**{"namespace": "default", "service": "web", "addresses": ("10.0.0.7",), **fields})  # type: ignore[arg-type]
    assert name.hostname(spec) == expected
    assert is_label(expected)


def test_unique_label_is_a_hash_of_the_id() -> None:
    assert name.unique_label("a") == b"i-ca978112"
    assert is_label(name.unique_label("web:0/ü").decode())
