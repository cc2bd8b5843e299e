"""The cache keeps the most recently used values that fit."""

import random

import pytest

from discovery.cluster.registry.sized_cache import SizedCache
from discovery.cluster.store import Store


@pytest.mark.parametrize("copies", [0, 2])
@pytest.mark.parametrize("seed", range(5))
def test_cache_matches_a_list_in_the_order_of_use(seed: int, copies: int) -> None:
    rng, cache, sizes = random.Random(seed), SizedCache(100, copies), {}
    for _ in range(500):
        key, step = rng.randrange(12), rng.choice(["put", "put", "get", "shrink", "drop"])
        if step == "put":
            sizes.pop(key, None)
            sizes[key] = rng.choice([0, 5, 20, 30, 150])
            cache.put(key, str(key), sizes[key])
            limit = max(100, copies * max(sizes.values()))
            while sum(sizes.values()) > limit:
                del sizes[next(iter(sizes))]
        elif step == "drop":
            cache.drop(key)
            sizes.pop(key, None)
        elif key not in sizes:
            assert (cache.get(key), cache.size(key)) == (None, 0)
        elif step == "get":
            assert cache.get(key) == str(key)
            sizes[key] = sizes.pop(key)
        else:
            cache.shrink(key, sizes[key] // 2)
            sizes[key] -= sizes[key] // 2
        assert [(key, cache.size(key)) for key in cache.entries] == list(sizes.items())
        assert cache.bytes == sum(sizes.values())


def test_values_of_another_source_are_dropped() -> None:
    cache, first, second = SizedCache(100), Store(), Store()
    cache.of(first).put("web", "list", 10)
    assert cache.of(first).get("web") == "list"
    assert (cache.of(second).get("web"), cache.bytes) == (None, 0)
