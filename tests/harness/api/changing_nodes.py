"""API servers that are replaced one by one, for clients that must follow the membership."""

import contextlib
import functools
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from discovery.api.request import member_news
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.base.retry.server_list import ServerList
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.waiting import until


class Nodes:
    """API servers that share one registry and require tokens. The member n1 stands for the newest one."""

    def __init__(self) -> None:
        self.registry = MemoryRegistry()
        self.running: dict[str, SimpleNamespace] = {}
        self.first = ""
        self.token, self.reader = (
            self._create_token(*rule) for rule in (("web", "register:default/web"), ("all", "read"))
        )

    def _create_token(self, name: str, rule: str) -> str:
        text, token = tokens.generate(name, (rule,))
        self.registry.apply(PutToken(token))
        return text

    async def start(self, *, is_member: bool = True) -> str:
        stack = contextlib.AsyncExitStack()
        api = await stack.enter_async_context(serving(self.registry, "none"))
        url = f"http://127.0.0.1:{api.port}"
        self.running[url] = SimpleNamespace(api=api, stack=stack, is_member=is_member)
        self._publish()
        return url

    async def stop(self, url: str) -> None:
        node = self.running.pop(url)
        self._publish()
        await node.stack.aclose()

    def _publish(self) -> None:
        self.registry.set_member("n1")
        self.registry._members = {"n1": self.registry._members["n1"]}
        for number, url in enumerate([url for url, node in self.running.items() if node.is_member][::-1], 1):
            self.registry.set_member(f"n{number}", http=url)

    async def replace_all(self, servers: ServerList) -> None:
        """Replace each node once the client has learned its successor by itself."""

        def is_learned(url: str) -> bool:
            return url in servers.urls

        for old in list(self.running):
            new = await self.start()
            await until(functools.partial(is_learned, new))
            await self.stop(old)
        await until(lambda: set(servers.urls) == set(self.running))


@contextlib.asynccontextmanager
async def changing_nodes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Nodes]:
    """Run two nodes."""
    monkeypatch.setattr(member_news, "REFRESH_S", 0.02)
    nodes = Nodes()
    nodes.first = await nodes.start()
    await nodes.start()
    try:
        yield nodes
    finally:
        for url in list(nodes.running):
            await nodes.stop(url)
