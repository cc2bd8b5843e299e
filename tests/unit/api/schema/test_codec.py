"""The strict parsers return a value, or an error that names the field and the rule."""

import json
import math
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.errors import InvalidInput

VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**70), 2**70)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(codec="utf-8")),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(st.characters(codec="utf-8")), inner),
    max_leaves=20,
)


def fault(error: InvalidInput) -> tuple[str, str]:
    return error.errors[0].field, error.errors[0].rule


@pytest.mark.parametrize(
    ("body", "field", "rule"),
    [
        (b"", "body", "must be JSON"),
        (b"{", "body", "must be JSON"),
        (b'{"a": 1,}', "body", "must be JSON"),
        (b"{} {}", "body", "must be JSON"),
        (b"\xff\xfe{}", "body", "must be UTF-8"),
        (b'"\xff"', "body", "must be UTF-8"),
        (b'{"a": NaN}', "body", "NaN is not a JSON number"),
        (b'{"a": Infinity}', "body", "Infinity is not a JSON number"),
        (b'{"a": -Infinity}', "body", "-Infinity is not a JSON number"),
        (b'{"a": 1, "a": 2}', "a", "appears twice"),
        (b'{"a": 1, "\\u0061": 2}', "a", "appears twice"),
        (b'{"x": {"deep": 1, "deep": 2}}', "deep", "appears twice"),
        (b'"\\ud800"', "body", "lone surrogate"),
        (b'{"\\udc00": 1}', "body", "lone surrogate"),
        (b"[" * 17 + b"]" * 17, "body", "nest deeper than 16"),
        (b"[" * 100_000, "body", "nest deeper than 16"),
        (b'{"a":' * 50_000 + b"1" + b"}" * 50_000, "body", "nest deeper than 16"),
        (b"9" * 5000, "body", "beyond 64 bits"),
        (b"[" + b"{}," * 100_000 + b"{}]", "body", "at most 100000 arrays and objects"),
        (b"[" + b"0," * 100_001 + b"0]", "body", "at most 50000 values"),
        (b"[" + b'"",' * 50_001 + b"0]", "body", "at most 50000 values"),
        (b'{"a": ["\\u0041' + b'","' * 1_300_000 + b'"]}', "body", "at most 50000 values"),
    ],
)
def test_invalid_json_is_rejected(body: bytes, field: str, rule: str) -> None:
    """Values are counted before decoding, because millions of them could block a leader until it loses its election."""
    with pytest.raises(InvalidInput) as caught:
        codec.decode_json(body)
    assert fault(caught.value)[0] == field
    assert rule in fault(caught.value)[1]


def test_many_fields_are_checked_in_linear_time_and_errors_are_truncated() -> None:
    names = ",".join(f'"{number:x}":0' for number in range(49_000))
    started = time.perf_counter()
    with pytest.raises(InvalidInput) as caught:
        codec.decode_json(f'{{{names},"last":1,"last":2}}'.encode())
    assert fault(caught.value)[0] == "last"
    with pytest.raises(InvalidInput) as caught:
        codec.check_object(codec.decode_json(f"{{{names}}}".encode()), "", frozenset({"ttl"}))
    assert len(caught.value.errors) == limits.PROBLEM_ERRORS_MAX
    assert time.perf_counter() - started < 20.0, "the duplicate check is quadratic"


def test_value_limit_fits_the_largest_batch_and_ignores_commas_in_strings() -> None:
    beats = [["default", 'web,\\,"', f"web-{number}", "00ff"] for number in range(limits.HEARTBEATS_PER_REQUEST_MAX)]
    for value in (beats, [',\\",\n' * 100_000, ","]):
        assert codec.decode_json(json.dumps(value).encode()) == value


@pytest.mark.parametrize(("opening", "closing"), [(b"[[],", b"]"), (b'{"a":{},"b":', b"}")])
def test_wide_body_is_rejected_one_level_above_the_limit(opening: bytes, closing: bytes) -> None:
    deep = limits.JSON_DEPTH_MAX  # the empty sibling adds one level
    assert codec.decode_json(opening * (deep - 1) + b"1" + closing * (deep - 1))
    with pytest.raises(InvalidInput, match="must not nest deeper"):
        codec.decode_json(opening * deep + b"1" + closing * deep)


def test_nesting_up_to_the_limit_passes() -> None:
    deep = limits.JSON_DEPTH_MAX
    assert codec.decode_json(b"[" * deep + b"]" * deep) is not None
    assert codec.decode_json(json.dumps({"flat": ["[{"] * 100}).encode()) == {"flat": ["[{"] * 100}


@given(VALUES)
def test_json_round_trips_unless_too_deep(value: Any) -> None:
    try:
        assert codec.decode_json(json.dumps(value).encode()) == value
    except InvalidInput as error:
        assert "nest deeper" in fault(error)[1]  # noqa: PT017


@given(st.binary(max_size=80))
def test_any_bytes_give_a_value_or_invalid_input(body: bytes) -> None:
    try:
        codec.encode(codec.excerpt(codec.decode_json(body)))
    except InvalidInput as error:
        assert error.errors  # noqa: PT017


@given(VALUES | st.floats() | st.text())
def test_excerpt_is_encodable_and_short(value: Any) -> None:
    assert len(codec.encode(codec.excerpt(value))) < 1200


@pytest.mark.parametrize(
    ("given_value", "milliseconds"),
    [
        (10, 10_000),
        (1.5, 1_500),
        ("10s", 10_000),
        ("1500ms", 1_500),
        ("2m", 120_000),
        ("1h", 3_600_000),
        ("0.5s", 500),
        ("30", 30_000),
        (0, 0),
        ("1m30s", 90_000),
        ("30d", 2_592_000_000),
    ],
)
def test_duration_is_seconds_or_a_string_with_a_unit(given_value: Any, milliseconds: int) -> None:
    assert codec.duration_ms("ttl", given_value) == milliseconds


NO_DURATIONS = ["", "s", "1m30", -1, "-1s", "1y", "1e3s", "0x10", "\u0661s", True, None, [], {}, math.inf, math.nan]


@pytest.mark.parametrize("value", [*NO_DURATIONS, "9" * 40, "9" * 19, 1e300, 10**320])
def test_invalid_duration_is_rejected(value: Any) -> None:
    with pytest.raises(InvalidInput, match="ttl must be a duration"):
        codec.duration_ms("ttl", value)


@pytest.mark.parametrize("value", [0, 0.999, "999ms", 86_401, "25h", 31_536_000])
def test_lease_ttl_is_one_second_to_one_day(value: Any) -> None:
    with pytest.raises(InvalidInput, match=r"ttl must be 1s\.\.24h"):
        codec.lease_ttl_ms("ttl", value)


@pytest.mark.parametrize(("milliseconds", "expected"), [(10_000, 10), (9_980, 9.98), (0, 0), (1, 0.001), (None, None)])
def test_durations_are_formatted_as_seconds(milliseconds: int | None, expected: float | None) -> None:
    actual = codec.seconds(milliseconds)
    assert actual == expected
    assert type(actual) is type(expected)


@pytest.mark.parametrize("value", [True, "1", 1.5, None, [], 65_536, -1, 2**70])
def test_invalid_integer_is_rejected(value: Any) -> None:
    with pytest.raises(InvalidInput, match="port must be"):
        codec.integer("port", value, 0, 65_535)


def test_integral_float_is_an_integer() -> None:
    assert codec.integer("port", 65_534.0, 0, 65_535) == 65_534


@pytest.mark.parametrize("value", ["", "0", "g", "0" * 17, "8" + "0" * 15, 5, None, " 1", "0x1", "\u0661"])
def test_invalid_lease_id_is_rejected(value: Any) -> None:
    with pytest.raises(InvalidInput, match="lease must be a lease id"):
        codec.lease_id("lease", value)


@given(st.integers(1, 2**63 - 1))
def test_lease_id_round_trips(number: int) -> None:
    assert codec.lease_id("lease", f"{number:016x}") == number
    assert codec.lease_id("lease", f"{number:x}".upper()) == number


@pytest.mark.parametrize("value", ["a", "====", "YQ", "Y Q==", "YQ==\n", "é", 5, None])
def test_invalid_base64_is_rejected(value: Any) -> None:
    with pytest.raises(InvalidInput, match="value_base64 must be"):
        codec.decode_base64("value_base64", value)


@given(st.binary())
def test_base64_round_trips(value: bytes) -> None:
    assert codec.decode_base64("value", codec.encode_base64(value)) == value


@pytest.mark.parametrize(
    ("raw", "decoded"),
    [
        ("a", "a"),
        ("a+b", "a+b"),
        ("%2F", "/"),
        ("%252F", "%2F"),
        ("%C3%A9", "é"),
        ("a%20b", "a b"),
        ("\udcc3\udca9", "é"),
        ("%e2%82%ac", "€"),
    ],
)
def test_percent_encoding_is_decoded_once(raw: str, decoded: str) -> None:
    assert codec.percent_decode("key", raw) == decoded


@pytest.mark.parametrize("raw", ["%", "%z1", "%1", "a%g0", "%ff", "%C3", "\udcff", "%ED%A0%80"])
def test_invalid_percent_encoding_is_rejected(raw: str) -> None:
    with pytest.raises(InvalidInput, match="key must be"):
        codec.percent_decode("key", raw)


@given(st.text(st.characters(codec="utf-8")))
def test_any_text_survives_percent_encoding(text: str) -> None:
    raw = "".join(f"%{byte:02X}" for byte in text.encode())
    assert codec.percent_decode("key", raw) == text


KNOWN = frozenset({"limit", "tag", "status"})


@pytest.mark.parametrize(
    ("raw", "parameters"),
    [
        ("limit=5", {"limit": "5"}),
        ("limit=5&&status=", {"limit": "5", "status": ""}),
        ("tag=a&tag=b%26c", {"tag": ["a", "b&c"]}),
        ("tag=a+b", {"tag": ["a b"]}),
        ("tag=a%2Bb", {"tag": ["a+b"]}),
        ("%6cimit=5", {"limit": "5"}),
        ("status=a=b", {"status": "a=b"}),
    ],
)
def test_queries_are_parsed(raw: str, parameters: dict[str, Any]) -> None:
    assert codec.parse_query(raw, KNOWN) == parameters


@pytest.mark.parametrize(
    ("raw", "field", "rule"),
    [
        ("limt=5", "limt", "is unknown; valid names are limit, status, tag"),
        ("limit=1&limit=2", "limit", "appears twice in the query"),
        ("index=5", "index", "is unknown"),
        ("limit=%zz", "limit", "must be percent-encoded"),
        ("limit=%ff", "limit", "must be UTF-8"),
        ("&".join(["tag=x"] * 33), "query", "at most 32 parameters"),
    ],
)
def test_queries_are_strict(raw: str, field: str, rule: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        codec.parse_query(raw, KNOWN)
    assert fault(caught.value)[0] == field
    assert rule in fault(caught.value)[1]


@pytest.mark.parametrize("value", ["", "-1", "1.0", "1e3", " 1", "\u0661", "9" * 30, "0"])
def test_query_number_is_decimal_and_in_range(value: str) -> None:
    with pytest.raises(InvalidInput, match="limit must be a whole number 1"):
        codec.decimal("limit", value, 1, 10_000)


def test_reject_all_rewords_rules_that_the_state_machine_freezes() -> None:
    with pytest.raises(InvalidInput, match=r"^checks must probe only addresses of the instance$") as error:
        codec.reject_all([codec.field_error("checks", "must be of addresses that the instance has", "x")])
    assert error.value.errors[0] == codec.field_error("checks", "must probe only addresses of the instance", "x")
