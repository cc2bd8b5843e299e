"""The request guard rejects cross-site requests and encoded bodies. The rate limiter counts per client."""

import pytest
from multidict import CIMultiDict

from discovery.api.http.request_guard import HOST_CACHE_MAX, RateLimiter, RequestGuard, zone_patterns
from discovery.base.errors import ClientError, Forbidden, TooManyRequests

GUARD = RequestGuard(frozenset({"n1.example.org"}), frozenset({"n1.discovery.system"}))


def check(**headers: str) -> None:
    """Check the headers, with ``_`` in their names standing for ``-``."""
    GUARD.check(CIMultiDict({name.replace("_", "-"): value for name, value in headers.items()}))


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Host": "127.0.0.1:8500"},
        {"Host": "127.0.0.1"},
        {"Host": "[::1]:8500"},
        {"Host": "[fd00::7]"},
        {"Host": "10.0.0.7:8500"},
        {"Host": "localhost:8500"},
        {"Host": "LOCALHOST"},
        {"Host": "n1.example.org"},
        {"Host": "N1.Example.Org:443"},
        {"Host": "n1.discovery.system:8500"},
        {"Host": "n1.discovery.system.:8500", "Origin": "http://n1.discovery.system.:8500"},
        {"Host": "127.0.0.1:8500", "Origin": "http://127.0.0.1:8500"},
        {"Host": "localhost:8500", "Origin": "http://localhost:8500"},
        {"Host": "127.0.0.1:8500", "Origin": "https://n1.example.org"},
        {"Host": "127.0.0.1:8500", "Sec_Fetch_Site": "same-origin"},
        {"Host": "127.0.0.1:8500", "Sec_Fetch_Site": "none"},
        {"Host": "127.0.0.1:8500", "Content_Type": "application/x-www-form-urlencoded"},
        {"Host": "127.0.0.1:8500", "Content_Encoding": "identity"},
        {"Host": "127.0.0.1:8500", "Transfer_Encoding": "Chunked"},
    ],
)
def test_same_site_requests_pass(headers: dict[str, str]) -> None:
    check(**headers)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": ""}, 403),
        ({"Host": "evil.example"}, 403),
        ({"Host": "127.0.0.1.evil.example"}, 403),
        ({"Host": "localhost.evil.example"}, 403),
        ({"Host": "localhost@evil.example"}, 403),
        ({"Host": "evil.example:127.0.0.1"}, 403),
        ({"Host": "127.0.0.1:85000000"}, 403),
        ({"Host": "127.0.0.1:"}, 403),
        ({"Host": "0x7f000001"}, 403),
        ({"Host": "[::1"}, 403),
        ({"Host": "127.0.0.1", "Origin": "null"}, 403),
        ({"Host": "127.0.0.1:8500", "Origin": "http://n1.discovery.system:3000"}, 403),
        ({"Host": "127.0.0.1:8500", "Origin": "http://evil.example"}, 403),
        ({"Host": "localhost:8500", "Origin": "http://localhost:3000"}, 403),
        ({"Host": "127.0.0.1:8500", "Origin": "http://127.0.0.1:8500.evil.example"}, 403),
        ({"Host": "127.0.0.1:8500", "Origin": "file://127.0.0.1:8500"}, 403),
        ({"Host": "127.0.0.1:8500", "Origin": ""}, 403),
        ({"Host": "127.0.0.1:8500", "Sec_Fetch_Site": "cross-site"}, 403),
        ({"Host": "127.0.0.1", "Content_Encoding": "gzip"}, 415),
        ({"Host": "127.0.0.1", "Content_Encoding": "Identity, gzip"}, 415),
        ({"Host": "127.0.0.1", "Content_Type": "multipart/form-data; boundary=x"}, 415),
        ({"Host": "127.0.0.1", "Content_Type": "Multipart/Mixed"}, 415),
        ({"Host": "127.0.0.1", "Transfer_Encoding": "gzip, chunked"}, 415),
    ],
)
def test_cross_site_and_encoded_requests_are_rejected(headers: dict[str, str], status: int) -> None:
    with pytest.raises(ClientError) as caught:
        check(**headers)
    assert caught.value.status == status


@pytest.mark.parametrize(
    ("name", "good", "bad", "status"),
    [
        ("Origin", "http://127.0.0.1:8500", "http://evil.example", 403),
        ("Sec-Fetch-Site", "none", "cross-site", 403),
        ("Content-Encoding", "identity", "gzip", 415),
        ("Transfer-Encoding", "chunked", "gzip", 415),
    ],
)
def test_every_value_of_a_repeated_header_is_checked(name: str, good: str, bad: str, status: int) -> None:
    for pair in ((good, bad), (bad, good)):
        with pytest.raises(ClientError) as caught:
            GUARD.check(CIMultiDict([("Host", "127.0.0.1:8500"), *((name, value) for value in pair)]))
        assert caught.value.status == status


@pytest.mark.parametrize(
    ("host", "accepted"),
    [
        ("consul:8500", True),
        ("Compose_Service_1", True),
        ("3f2a9c1b7d44:8500", True),
        ("ai.", False),
        ("2130706433", False),
        ("[abc]", False),
        ("web.service.consul:8500", True),
        ("web.service.dc1.consul.", True),
        ("web.service.consul.evil.example", False),
        ("evilconsul.com", False),
        ("api.example.com", True),
        ("a.nodes.example.com", True),
        ("a.b.nodes.example.com", False),
        ("nodes.example.com", False),
        ("www.example.com", False),
    ],
)
def test_single_labels_zones_and_certificate_names(host: str, accepted: bool) -> None:
    guard = RequestGuard(frozenset(), frozenset({"*.consul"}), lambda: ("api.example.com", "*.nodes.example.com"))
    assert guard.accepts(host) == accepted


@pytest.mark.parametrize("origin", ["http://other", "http://web.service.consul", "http://api.example.com"])
def test_accepted_host_is_not_an_accepted_origin(origin: str) -> None:
    guard = RequestGuard(frozenset(), frozenset({"*.consul", "api.example.com"}), lambda: ("api.example.com",))
    with pytest.raises(Forbidden, match="foreign Origin"):
        guard.check(CIMultiDict({"Host": "consul:8500", "Origin": origin}))


@pytest.mark.parametrize(
    ("zone", "patterns"),
    [
        ("cluster.local", {"*.cluster.local"}),
        ("consul", {"*.consul"}),
        ("example.com", {"*.svc.example.com"}),
        ("dev", set()),
    ],
)
def test_only_our_own_part_of_a_public_zone_is_accepted(zone: str, patterns: set[str]) -> None:
    assert zone_patterns(zone, ["svc"]) == patterns


def test_rejection_says_how_to_add_the_name() -> None:
    with pytest.raises(Forbidden, match=r"--http-host consul\.example\.com \(key http\.hosts\)"):
        check(Host="Consul.Example.com:8500")


def test_host_cache_is_bounded() -> None:
    guard = RequestGuard(frozenset())
    for port in range(2 * HOST_CACHE_MAX):
        guard.check(CIMultiDict({"Host": f"127.0.0.1:{port}"}))
    assert len(guard._accepted_hosts) <= HOST_CACHE_MAX


def test_rate_limit_is_per_client_and_second() -> None:
    rate = RateLimiter(2)
    for _ in range(2):
        rate.check("a", 5.1)
    with pytest.raises(TooManyRequests) as caught:
        rate.check("a", 5.9)
    assert caught.value.retry_after_s == 1
    rate.check("b", 5.9)
    rate.check("a", 6.0)
