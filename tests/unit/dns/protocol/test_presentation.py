"""The presentation format of RDATA, and the types for which dnslib's own text cannot be used."""

from ipaddress import ip_address

import dns.rdata
import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.lookup import svcb
from discovery.dns.protocol import codes, presentation

NAME = b"\5_http\4_tcp\5web-0\7cluster\5local\0"
NAME_TEXT = "_http._tcp.web-0.cluster.local."
TWO_ZERO_RUNS = ip_address("fd00:0:0:1::1").packed


@pytest.mark.parametrize(
    ("rtype", "data", "text"),
    [
        (codes.A, b"\x0a\0\0\7", "10.0.0.7"),
        (codes.AAAA, bytes(15) + b"\1", "::1"),
        (codes.CNAME, NAME, NAME_TEXT),
        (codes.NS, NAME, NAME_TEXT),
        (codes.PTR, b"\0", "."),
        (codes.SRV, b"\0\1\0\2\xff\xff" + NAME, f"1 2 65535 {NAME_TEXT}"),
        (codes.SOA, b"\1a\0\1b\0" + b"\xff" * 4 + b"\0\0\0\2" * 4, "a. b. 4294967295 2 2 2 2"),
        (codes.TXT, b"\3a=b\0", '"a=b" ""'),
        (codes.HINFO, b"\7RFC8482\0", '"RFC8482" ""'),
        (codes.SVCB, b"\0\1\0\0\3\0\2\0\x35\0\x63\0\1\xab", r'1 . port=53 key99="\171"'),
        (65280, b"\xab\xcd", "\\# 2 abcd"),
        (65280, b"", "\\# 0"),
    ],
)
def test_rdata_text(rtype: int, data: bytes, text: str) -> None:
    assert presentation.rdata(rtype, data) == text


@pytest.mark.parametrize(
    ("rtype", "data", "text"),
    [
        (codes.AAAA, TWO_ZERO_RUNS, "fd00:0:0:1::1"),
        (codes.TXT, b"\3a\tb", r'"a\009b"'),
        (
            codes.HTTPS,
            svcb.encode(1, b"\0", [], 1, [b"\0\x10" + TWO_ZERO_RUNS])[2:],
            "1 . port=1 ipv6hint=fd00:0:0:1::1",
        ),
        (codes.HTTPS, svcb.encode(1, b"\0", [b"a b"], 1, [])[2:], "1 . alpn=a b port=1"),
    ],
    ids=["zero runs", "control character", "ipv6hint", "alpn"],
)
def test_own_formatters_cover_cases_where_dnslib_differs(rtype: int, data: bytes, text: str) -> None:
    parsed = getattr(dnslib, codes.TYPE_TEXT[rtype]).parse(dnslib.DNSBuffer(data), len(data))
    assert presentation.rdata(rtype, data) == text != parsed.toZone()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("city=Zürich 東京".encode(), '"city=Zürich 東京"'),
        (b'a" "b\\027', r'"a\" \"b\\027"'),
        (b"\x1b[31mred\nsecond", r'"\027[31mred\010second"'),
        ("\u202e\x9b".encode(), r'"\226\128\174\194\155"'),
        (b"cut \xc3", r'"cut \195"'),
    ],
)
def test_txt_keeps_text_and_escapes_the_rest(value: bytes, text: str) -> None:
    assert presentation.rdata(codes.TXT, bytes((len(value),)) + value) == text


@given(st.lists(st.binary(max_size=20) | st.text(max_size=20).map(str.encode), min_size=1, max_size=3))
def test_txt_text_parses_back_to_the_same_strings(strings: list[bytes]) -> None:
    text = presentation.rdata(codes.TXT, b"".join(bytes((len(item),)) + item for item in strings))
    assert text.isprintable()
    assert list(dns.rdata.from_text("IN", "TXT", text).strings) == strings
