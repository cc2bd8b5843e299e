"""The forwarding cache: TTLs, stale responses and size limits."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.dns.forward.cache import STALE_TTL_S, CacheKey, ForwardCache
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.sections import Response, RRSet


def key(text: str = "www.example.com", **fields: object) -> CacheKey:
    return CacheKey(name.from_text(text), codes.A, False, False, ())._replace(**fields)  # type: ignore[arg-type]


def make_response(*ttls: int, rcode: int = codes.NOERROR, records: int = 1) -> Response:
    data = [bytes((0, 4, 10, 0, 0, index)) for index in range(records)]
    return Response(rcode, [RRSet(codes.A, ttl, data) for ttl in ttls], authoritative=False)


def ttls(result: Response | None) -> list[int] | None:
    return None if result is None else [rrset.ttl for rrset in result.answer]


def test_ttls_count_down_until_expiry() -> None:
    cache = ForwardCache()
    cache.put(key(), make_response(10, 300), 10, now=100.0)
    assert ttls(cache.get(key(), 100.0)) == [10, 10]  # all TTLs are capped at the entry's
    assert ttls(cache.get(key(), 104.9)) == [6, 6]
    assert ttls(cache.get(key(), 109.99)) == [1, 1]
    assert cache.get(key(), 110.0) is None


def test_entries_are_separate_for_each_key_field() -> None:
    cache = ForwardCache()
    cache.put(key(), make_response(10), 10, now=0.0)
    others = [
        key(rtype=codes.AAAA),
        key(dnssec_ok=True),
        key(checking_disabled=True),
        key(zone=(b"com",)),
        key("example.com"),
    ]
    assert all(cache.get(other, 1.0) is None for other in others)


def test_ttls_are_capped_and_negative_ttls_lower() -> None:
    cache = ForwardCache()
    cache.put(key(), make_response(10**9), 10**9, now=0.0)
    assert ttls(cache.get(key(), 0.0)) == [limits.DNS_FORWARD_TTL_S_MAX]
    alias = Response(answer=[RRSet(codes.CNAME, 10**9, [b"\0\1\0"])], authoritative=False)
    for negative in (make_response(rcode=codes.NXDOMAIN), make_response(), alias):
        cache.put(key(), negative, 10**9, now=0.0)
        assert cache.get(key(), limits.DNS_FORWARD_DENIAL_TTL_S_MAX - 0.1) is not None
        assert cache.get(key(), limits.DNS_FORWARD_DENIAL_TTL_S_MAX) is None
    cache.put(key(rtype=codes.CNAME), alias, 10**9, now=0.0)
    assert cache.get(key(rtype=codes.CNAME), limits.DNS_FORWARD_DENIAL_TTL_S_MAX) is not None


def test_zero_ttl_is_not_cached() -> None:
    cache = ForwardCache()
    cache.put(key(), make_response(0), 0, now=0.0)
    assert len(cache) == 0


def test_uncacheable_response_removes_previous_entry() -> None:
    """RFC 8767 serves the most recent response, not the most recent cacheable one."""
    cache = ForwardCache()
    cache.put(key(), make_response(300), 300, now=0.0)
    cache.put(key(), make_response(0), 0, now=1000.0)
    assert cache.get_stale(key(), 1001.0) is None
    assert cache.bytes == 0


def test_stale_response_is_marked_and_has_short_ttl() -> None:
    cache = ForwardCache()
    cache.put(key(), make_response(5), 5, now=0.0)
    stale = cache.get_stale(key(), 10.0)
    assert ttls(stale) == [min(5, STALE_TTL_S)]
    assert stale is not None
    assert stale.ede == codes.EDE_STALE
    assert cache.get_stale(key(), 5.0 + limits.DNS_FORWARD_STALE_S_MAX) is None
    fresh = cache.get_stale(key(), 1.0)
    assert fresh is not None
    assert fresh.ede is None
    cache.put(key(), make_response(rcode=codes.NXDOMAIN), 5, now=0.0)
    assert (cache.get_stale(key(), 10.0) or fresh).ede == codes.EDE_STALE_NXDOMAIN


def test_failure_is_cached_briefly() -> None:
    cache = ForwardCache()
    cache.put_failure(key(), 0.0)
    assert cache.has_failed(key(), 0.5)
    assert not cache.has_failed(key(), limits.DNS_FORWARD_FAILURE_S)
    cache.put_failure(key(), 2.0)
    cache.put(key(), make_response(5), 5, now=2.1)
    assert not cache.has_failed(key(), 2.2)


def test_addresses_rotate() -> None:
    cache = ForwardCache()
    cache.put(key(), make_response(60, records=3), 60, now=0.0)
    responses = [cache.get(key(), 0.0) for _ in range(3)]
    firsts = {response.answer[0].data[0] for response in responses if response is not None}
    assert len(firsts) == 3
    assert all(len(response.answer[0].data) == 3 for response in responses if response is not None)


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 50), st.integers(0, 100)), max_size=200))
def test_size_is_bounded_with_lru_eviction(
    steps: list[tuple[int, int, int]],
) -> None:
    cache = ForwardCache(entries_max=10, bytes_max=20_000)
    used: list[CacheKey] = []
    for name_number, records, ttl in steps:
        entry_key = key(f"n{name_number}.example")
        cache.put(entry_key, make_response(ttl, records=records), ttl, now=0.0)
        assert len(cache) <= 10
        assert cache.bytes <= 20_000
        used = [other for other in used if other != entry_key]
        if cache.get(entry_key, 0.0) is not None:
            used.append(entry_key)
            assert all(cache.get(other, 0.0) is not None for other in used[-2:])


def test_oversized_response_is_not_cached() -> None:
    cache = ForwardCache(bytes_max=20_000)
    cache.put(key("small.example"), make_response(60), 60, now=0.0)
    cache.put(key(), make_response(60, records=200), 60, now=0.0)
    assert cache.get(key(), 0.0) is None
    assert cache.get(key("small.example"), 0.0) is not None
