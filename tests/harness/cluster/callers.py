"""One blocking interface to the HTTP libraries that the Python client has adapters for."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

import aiohttp
import httpx
import requests

from discovery.client import AsyncClient, Client

LIBRARIES: Final = ("requests", "httpx", "httpx-async", "aiohttp")
FAILURES: Final = (requests.RequestException, httpx.TransportError, aiohttp.ClientError)
Body = bytes | Iterable[bytes] | None


class Answer(NamedTuple):
    """The body of a response, and the URL that the library reports for it."""

    text: str
    url: str


Caller = Callable[[str, str, Body], Answer]


def lift_time_limits(monkeypatch: Any) -> None:
    """Make the client's own short limits outlast a test, so that a busy machine does not change an outcome."""
    for limit in (
        "adapters.router.SERVER_TIMEOUT_S",
        "async_client.CONNECT_TIMEOUT_S",
        "balancer.AVOID_S",
        "balancer.AVOID_SILENT_S",
        "http.CONNECT_TIMEOUT_S",
        "watch_state.SERVER_TIMEOUT_S",
    ):
        monkeypatch.setattr(f"discovery.client.{limit}", 300)


async def _chunks(body: Iterable[bytes]) -> AsyncIterator[bytes]:
    for chunk in body:
        yield chunk


def _asynchronous(body: Body) -> bytes | AsyncIterator[bytes] | None:
    return body if body is None or isinstance(body, bytes) else _chunks(body)


@contextlib.contextmanager
def caller(library: str, names: list[str], timeout_s: float = 30.0, ca_file: str = "") -> Iterator[Caller]:
    """Yield a function of a method, a URL and a body. The discovery client takes its settings from the environment."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the public CAs is slow
    if ca_file:
        tls.load_verify_locations(ca_file)
    with contextlib.ExitStack() as stack:
        if library == "requests":
            client, session = stack.enter_context(Client()), stack.enter_context(requests.Session())
            client.mount(session, names)

            def call(method: str, url: str, body: Body) -> Answer:
                response = session.request(method, url, data=body, timeout=timeout_s, verify=ca_file or True)
                return Answer(response.text, response.url)

        elif library == "httpx":
            client = stack.enter_context(Client())
            http = stack.enter_context(httpx.Client(verify=tls, timeout=timeout_s, follow_redirects=True))
            client.mount(http, names)

            def call(method: str, url: str, body: Body) -> Answer:
                response = http.request(method, url, content=body)
                return Answer(response.text, str(response.url))

        else:
            loop = stack.enter_context(asyncio.Runner())
            manager = async_caller(library, names, timeout_s, tls)
            send = loop.run(manager.__aenter__())
            stack.callback(lambda: loop.run(manager.__aexit__(None, None, None)))

            def call(method: str, url: str, body: Body) -> Answer:
                answer: Answer = loop.run(send(method, url, _asynchronous(body)))
                return answer

        yield call


@contextlib.asynccontextmanager
async def async_caller(library: str, names: list[str], timeout_s: float, tls: ssl.SSLContext) -> AsyncIterator[Any]:
    """Like :func:`caller`, for ``httpx-async`` and ``aiohttp``. The function is a coroutine."""
    async with AsyncClient() as client:
        if library == "aiohttp":
            timeout, middlewares = aiohttp.ClientTimeout(sock_read=timeout_s), [client.aiohttp_middleware(names)]
            async with aiohttp.ClientSession(middlewares=middlewares, timeout=timeout, trust_env=True) as session:

                async def send(method: str, url: str, body: Any) -> Answer:
                    await asyncio.sleep(0.001)  # an application's loop also runs between its calls
                    async with session.request(method, url, data=body, ssl=tls) as response:
                        return Answer(await response.text(), str(response.url))

                yield send
        else:
            async with httpx.AsyncClient(verify=tls, timeout=timeout_s, follow_redirects=True) as http:
                client.mount(http, names)

                async def send(method: str, url: str, body: Any) -> Answer:
                    response = await http.request(method, url, content=body)
                    return Answer(response.text, str(response.url))

                yield send
