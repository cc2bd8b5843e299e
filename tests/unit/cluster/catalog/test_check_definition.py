"""Parsing of Consul check definitions, and their conversion for the check engine."""

import contextlib

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.reserved_keys.catalog_records import CheckRecord
from discovery.cluster.catalog import check_definition
from discovery.cluster.catalog.fields import ConsulError, fold_keys
from discovery.host.checks.http_messages import encode_request
from harness.scale import scaled

EVERY = {"Interval": "5s"}
HTTP = {"HTTP": "http://10.0.0.7/", **EVERY}


def stored(body, **options):
    definition = check_definition.parse(fold_keys(body), **options)
    record = CheckRecord("n1", "c", "", "n1", "c", "critical", kind=definition.kind, definition=definition.stored)
    return msgspec.json.decode(msgspec.json.encode(msgspec.structs.replace(record, agent="n1")), type=CheckRecord)


def check_of(body):
    return check_definition.runnable(stored(body)).check


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"HTTP": "http://Web.Example./a b?x=é#f"}, ("http", "web.example", 80, "/a%20b?x=%C3%A9")),
        ({"HTTP": "https://[FD00::7]"}, ("https", "fd00::7", 443, "/")),
        ({"HTTP": "http://0.0.0.0:8080/%20"}, ("http", "127.0.0.1", 8080, "/%20")),
        ({"HTTP": "http://:8080"}, ("http", "localhost", 8080, "/")),
        ({"HTTP": "http://db:1/", "TCP": "db:2"}, ("http", "db", 1, "/")),
        ({"TCP": ":22"}, ("tcp", "localhost", 22, "")),
        ({"TCP": "[::ffff:10.0.0.7]:22", "TTL": "0s", "HTTP": ""}, ("tcp", "10.0.0.7", 22, "")),
        ({"GRPC": "db:50051/shop.Cart"}, ("grpc", "db", 50051, "")),
        ({"AliasService": "web"}, ("alias", "", 0, "")),
    ],
)
def test_target_is_parsed(body, expected):
    check = check_of(body | EVERY)
    assert (check.type, check.target, check.port, check.path) == expected


def test_defaults_are_consuls_and_times_are_clamped():
    check = check_of(HTTP)
    assert (check.timeout_ms, check.successes, check.failures, check.warning_statuses) == (10_000, 1, 1, (429,))
    check = check_of(HTTP | {"Interval": "10ms", "Timeout": "1h", "FailuresBeforeCritical": 500})
    assert (check.interval_ms, check.timeout_ms, check.failures) == (1_000, 60_000, 500)
    body = fold_keys(HTTP | {"DeregisterCriticalServiceAfter": "1s"})
    assert check_definition.parse(body).deregister_after_ms == 60_000


def test_tls_options_reach_the_probe():
    check = check_of({"GRPC": "db:1/a", "GRPCUseTLS": True, "TLSServerName": "DB.test", "TLSSkipVerify": True, **EVERY})
    assert (check.service, check.tls, check.tls_server_name, check.tls_skip_verify) == ("a", True, "db.test", True)
    assert not check_of({"TCP": "db:1", "TLSSkipVerify": True, **EVERY}).tls


def test_credentials_in_url_become_a_header():
    record = stored({"HTTP": "http://user:p%40ss@db/", **EVERY})
    assert record.definition["http"] == "http://db/"
    assert check_definition.runnable(record).check.headers == (("Authorization", "Basic dXNlcjpwQHNz"),)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"HTTP": "http://db/"}, "Interval must be > 0"),
        (HTTP | {"TTL": "5s"}, "Interval and TTL cannot both be specified"),
        ({"AliasService": "web", "TTL": "5s"}, "TTL"),
        (EVERY, "TTL must be > 0"),
        ({"DeregisterCriticalServiceAfter": "1m"}, "TTL must be > 0"),
        ({"UDP": "db:53", **EVERY}, "UDP is not supported"),
        ({"DockerContainerID": "abc", "Args": ["true"], **EVERY}, "DockerContainerID is not supported"),
        ({"HTTP": "db:80/secret", **EVERY}, "must start with http://"),
        ({"HTTP": "http://u:secret@db:x/", **EVERY}, "malformed"),
        ({"HTTP": "http://2130706433/", **EVERY}, "the host must be"),
        ({"TCP": "db", **EVERY}, "HOST:PORT"),
        ({"TCP": "db:70000", **EVERY}, "port must be"),
        (HTTP | {"Method": "GET / HTTP/1.1\r\nX: y"}, "method must be"),
        (HTTP | {"Header": {"A": ["secret\r\nB: c"]}}, "headers must"),
        (HTTP | {"Header": {"A: b\r\nC": ["secret"]}}, "headers must"),
        (HTTP | {"Header": {"A": [1]}}, "Header must map"),
        (HTTP | {"SuccessBeforePassing": -1}, "SuccessBeforePassing"),
        (HTTP | {"FailuresBeforeWarning": 3, "FailuresBeforeCritical": 2}, "can't be higher"),
    ],
)
def test_invalid_definition_is_refused_without_quoting_secrets(body, message):
    with pytest.raises(ConsulError, match=message) as caught:
        stored(body)
    assert (caught.value.status, "secret" in caught.value.text) == (400, False)


@pytest.mark.parametrize(
    ("body", "blank"), [({"TTL": None, "HTTP": "", "Interval": "0s"}, True), ({"Name": "0s"}, False)]
)
def test_blank_check_has_only_zero_values(body, blank):
    assert check_definition.is_blank(fold_keys(body)) == blank


@pytest.mark.parametrize("extra", [{}, HTTP])
def test_script_is_never_runnable(extra):
    body = {"Args": ["/bin/true"], "Status": "passing", **EVERY, **extra}
    assert check_definition.parse(fold_keys(body)).status == "critical"
    assert check_definition.runnable(stored(body)) is None


def test_stored_definition_is_validated_again():
    record = stored(HTTP)
    record.definition["header"] = {"A": ["b\r\nC: d"]}
    assert check_definition.runnable(record) is None


def test_catalog_definition_is_shown_in_consuls_form_without_secrets():
    body = {"HTTP": "http://u:secret@db/", "Interval": "90s", "Header": {"A": ["secret"]}, "TLSSkipVerify": True}
    record = stored({"Definition": body}, catalog=True)
    shown = {"Interval": "1m30s", "HTTP": "http://db/", "TLSSkipVerify": True, "Header": {"A": ["<hidden>"]}}
    assert (record.kind, check_definition.shown(record)) == ("http", shown)
    assert check_definition.runnable(record) is None
    assert check_definition.shown(stored(HTTP | {"Header": {"A": ["secret"]}})) == {}


FIELDS = [
    "http",
    "tcp",
    "grpc",
    "aliasservice",
    "aliasnode",
    "args",
    "ttl",
    "interval",
    "timeout",
    "method",
    "header",
    "body",
    "disableredirects",
    "tlsservername",
    "tlsskipverify",
    "grpcusetls",
    "tcpusetls",
    "successbeforepassing",
    "failuresbeforewarning",
    "failuresbeforecritical",
    "definition",
]
TEXT = st.text(st.sampled_from("ab:/@[]%#? .1\r\n\0é℀"), max_size=12)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | TEXT, lambda v: st.lists(v) | st.dictionaries(TEXT, v), max_leaves=4
)


@settings(max_examples=scaled(100, 300), derandomize=True, deadline=None)
@given(st.dictionaries(st.sampled_from(FIELDS), JSON, max_size=3), st.booleans())
def test_any_body_is_parsed_or_refused(fields, catalog):
    for body in (fields, fold_keys(HTTP) | fields, {"definition": fields}):
        try:
            record = stored(body, catalog=catalog)
        except ConsulError as error:
            assert error.status == 400  # noqa: PT017
        else:
            assert catalog or record.kind in ("ttl", "script") or check_definition.runnable(record)


@settings(max_examples=scaled(100, 300), derandomize=True, deadline=None)
@given(TEXT, TEXT, TEXT)
def test_accepted_check_cannot_inject_a_line(host, path, value):
    for body in ({"HTTP": f"http://{host}/"}, {"HTTP": f"http://db/{path}"}, {"Header": {"A": [value]}}):
        with contextlib.suppress(ConsulError):
            check = check_of(HTTP | body)
            lines = encode_request(check, check.target, "agent").splitlines()
            assert (len(lines), lines[0].count(b" ")) == (6 + len(check.headers), 2)


def test_session_type_is_refused_only_where_it_has_a_meaning():
    """An agent parses the bodies in its record again, and earlier releases ignored their ``Type``."""
    with pytest.raises(ConsulError, match="Check type session is not supported"):
        stored({"Type": "session", "Definition": {"SessionName": "esm"}}, catalog=True)
    assert stored({"Type": "session", "TTL": "10s"}).kind == "ttl"
    assert stored({"Definition": {"SessionName": "esm"}}, catalog=True).definition == {
        "monitor": {"SessionName": "esm"}
    }
