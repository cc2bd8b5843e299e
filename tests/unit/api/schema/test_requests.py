"""The fast and the strict registration parser must agree."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from discovery.api.schema import codec, requests
from discovery.base.errors import InvalidInput
from discovery.base.reserved_keys.agents import Caller

PORTS = st.dictionaries(st.sampled_from(["http", "HTTP", "a:b", "9", "grpc"]), st.sampled_from([0, 1, 80, 80.0, 70000]))
ANYTHING = st.sampled_from([None, True, 0, 1, -1, 10, 10.5, 1e3, 10**30, "10s", "a", "10.0.0.7", "é", [], ["v1"], {}])
FIELDS = {
    "address": st.sampled_from(["10.0.0.7", "10.0.0.07", "0.0.0.0", "::1", "224.0.0.1", "", "DB."]),
    "ports": PORTS | ANYTHING,
    "ttl": st.sampled_from([0, 1, 15, 86_400, 86_401, 1.0]) | ANYTHING,
    "tags": st.lists(st.sampled_from(["", "v1", "a:b", 7]), max_size=2) | ANYTHING,
    "weight": st.sampled_from([0, 65_535, 65_536]) | ANYTHING,
    "status": st.just("draining"),
    "unknown": ANYTHING,
}
PAIRS = st.lists(
    st.sampled_from(sorted(FIELDS)).flatmap(lambda name: st.tuples(st.just(name), FIELDS[name])), max_size=5
)
NAMES = st.sampled_from(["web", "Web", "-web", "w" * 64, "\N{KELVIN SIGN}"])


def caller() -> Caller:
    return Caller("n1", "10.0.0.1", "127.0.0.1", "host")


@given(NAMES, NAMES, st.sampled_from(["web-0", "", "a b"]), PAIRS)
@example("default", "web", "web-0", [("address", "10.0.0.7"), ("ttl", 5), ("ttl", 6)])
@example("default", "web", "web-0", [("address", "10.0.0.7"), ("ports", {"http": 80}), ("ttl", 5)])
def test_fast_parser_agrees_with_the_strict_one_or_defers(
    namespace: str, service: str, id: str, pairs: list[tuple[str, object]]
) -> None:
    for colon in (":", " : "):
        body = "{" + ",".join(f"{json.dumps(name)}{colon}{json.dumps(value)}" for name, value in pairs) + "}"
        try:
            expected = requests.decoded_registration(namespace, service, id, codec.decode_json(body.encode()), caller)
        except InvalidInput:
            expected = None
        actual = requests._parse_fast(namespace, service, id, body.encode())
        assert actual is None or actual == expected


def test_typical_registration_takes_the_fast_path() -> None:
    body = b'{"address": "10.0.0.7", "ports": {"http": 8080}, "ttl": 10, "tags": ["v2"]}'
    assert requests._parse_fast("default", "web", "web-0", body) == requests.decoded_registration(
        "default", "web", "web-0", codec.decode_json(body), caller
    )
    assert requests._parse_fast("default", "web", "web-0", body) is not None


@pytest.mark.parametrize("body", [b"", b"[]", b"{", b"\xff", b'{"address": "\\ud800"}'])
def test_invalid_json_is_left_to_the_strict_parser(body: bytes) -> None:
    assert requests._parse_fast("default", "web", "web-0", body) is None
