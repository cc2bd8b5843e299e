"""The resolver of check targets shares, caches and limits its lookups."""

import asyncio
import threading

import pytest

from discovery.host.checks import resolver
from discovery.host.checks.resolver import Resolver
from harness.waiting import until


class Names:
    """A fake system resolver. Lookups of names that start with ``slow`` wait for ``release``."""

    def __init__(self):
        self.lookups, self.release, self.now = [], threading.Event(), 100.0
        self.resolver = Resolver(self.lookup, lambda: self.now)

    def lookup(self, name):
        self.lookups.append(name)
        if name.startswith("slow"):
            self.release.wait(30)
        return () if name == "missing" else ("10.0.0.7",)


@pytest.fixture
def names():
    names = Names()
    yield names
    names.release.set()


async def test_literals_and_localhost_need_no_lookup(names):
    assert await names.resolver.resolve("fd00::1") == ("fd00::1",)
    assert await names.resolver.resolve("localhost") == ("127.0.0.1", "::1")
    assert names.lookups == []


async def test_lookups_are_shared_and_answers_expire(names):
    assert await asyncio.gather(*(names.resolver.resolve("db") for _ in range(5))) == [("10.0.0.7",)] * 5
    await names.resolver.resolve("db")
    assert names.lookups == ["db"]
    names.now += resolver.CACHE_S
    await names.resolver.resolve("db")
    assert names.lookups == ["db", "db"]
    assert await names.resolver.resolve("missing") == ()


async def test_hanging_lookups_are_limited_and_do_not_break_known_names(names):
    await names.resolver.resolve("db")
    names.now += resolver.CACHE_S
    tasks = [asyncio.create_task(names.resolver.resolve(f"slow{n}")) for n in range(2 * resolver.LOOKUPS_MAX)]
    async with asyncio.timeout(20):
        await until(lambda: len(names.lookups) > resolver.LOOKUPS_MAX)
        assert await names.resolver.resolve("db") == ("10.0.0.7",)
        assert len(names.lookups) == 1 + resolver.LOOKUPS_MAX
        tasks.pop(0).cancel()
        names.release.set()
        assert set(await asyncio.gather(*tasks)) == {("10.0.0.7",)}
