"""A container engine behind its Unix socket: its events, its containers, and whether it answers at all.

aiodocker brings the connection and the version of the API. Its own subscription to events is not used: it tells neither
when the stream stands, which must be before the first list, nor why it ended.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import TracebackType
from typing import Any, Final, Self

import aiohttp
import msgspec
from aiodocker import Docker
from aiodocker.exceptions import DockerError

from discovery.containers.model import container, services
from discovery.containers.model.container import Container

REQUEST_TIMEOUT_S: Final = 5.0
LINE_BYTES_MAX: Final = 1024 * 1024  # of an event; labels are among its attributes
CONNECTIONS_MAX: Final = 12
SHARED_NETWORK_DEPTH_MAX: Final = 4  # a container may share the network of one that shares it again
SCHEME: Final = "unix://"
_NOT_RUNNING_STATES: Final = frozenset({"created", "exited", "dead", "configured", "initialized"})
_MALFORMED_RESPONSE_ERRORS: Final = (TypeError, LookupError, AttributeError, OverflowError)
"""What an answer in another shape raises: whoever owns the socket decides what comes, and other engines go on."""


class EngineUnavailable(Exception):
    """The engine cannot be reached, does not answer in time or in its own form, or says that it cannot."""


class Event(msgspec.Struct, frozen=True):
    """That something happened to a container.

    Args:
        action: the engine's word, such as ``start`` or ``health_status: unhealthy``.
        id: of the container.
        labelled: whether one of our labels stands in it; ``None``: it does not say.
        signal: that was sent, for ``kill``; 0 for none.
        at: when it happened, seconds of the engine's wall clock; 0: it does not say.
    """

    action: str
    id: str
    has_labels: bool | None
    signal: int = 0
    at: float = 0.0


def parse_event(line: bytes) -> Event | None:
    """The event in a line of the stream; ``None`` for what is no matter of a container."""
    try:
        tree = json.loads(line)
        actor = tree.get("Actor") or {}
        attributes = container.parse_labels(actor.get("Attributes"))
        kind, action = str(tree.get("Type")), str(tree.get("Action"))
        id = str(actor.get("ID") or tree.get("id") or "")
        at = int(tree.get("timeNano") or 0) / 1e9
    except (*_MALFORMED_RESPONSE_ERRORS, ValueError, RecursionError):
        return None
    if kind == "network":
        id = attributes.get("container") or id  # Docker's actor is the network, Podman's the container
        return Event(f"network {action}", id, None) if id else None
    if kind != "container" or not id:
        return None
    return Event(
        action, id, services.has_discovery_labels(attributes), container.signal_number(attributes.get("signal", "")), at
    )


class Engine:
    """One engine. Use it as an asynchronous context.

    Args:
        url: ``unix:///path/to/socket``.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self.path = url.removeprefix(SCHEME)
        self._docker: Docker | None = None

    async def __aenter__(self) -> Self:
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
        connector = aiohttp.UnixConnector(self.path, limit=CONNECTIONS_MAX)
        session = aiohttp.ClientSession(connector=connector, timeout=timeout, read_bufsize=LINE_BYTES_MAX)
        self._docker = Docker(url=self.url, connector=connector, session=session, timeout=timeout)
        self._docker.docker_host = SCHEME + "localhost"  # what stands before the path when a connector is given
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._client.session.close()

    @property
    def _client(self) -> Docker:
        assert self._docker is not None
        return self._docker

    async def ping(self) -> None:
        """Ask whether it is there. Raises :class:`EngineUnavailable`."""
        async with _translate_errors(), self._client.session.get(f"{self._client.docker_host}/_ping") as response:
            if response.status != 200:
                raise EngineUnavailable(f"_ping: {response.status}")

    async def version(self) -> str:
        """What it calls itself. Also fixes the version of the API that is spoken from now on. Raises EngineAway."""
        async with _translate_errors():
            told = await self._client.version()
            components = told.get("Components") or [{}]
            return f"{components[0].get('Name', 'engine')} {told.get('Version', '')}".strip()

    @asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[Event]]:
        """The stream of events, established when the context is entered; it ends when the engine ends it.

        Raises:
            EngineAway: it cannot be established.
        """
        docker = self._client
        url = f"{docker.docker_host}/{docker.api_version}/events"
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=REQUEST_TIMEOUT_S, sock_read=None)
        async with _translate_errors():
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                response = await docker.session.get(url, params={"stream": "true"}, timeout=timeout)
        try:
            if response.status != 200:
                raise EngineUnavailable(f"events: {response.status}")
            yield _read_events(response)
        finally:
            response.close()

    async def inspect(self, id: str) -> Container | None:
        """The container as it is now, ``None`` when there is none. Raises :class:`EngineUnavailable`."""
        found = await self._inspect(id)
        other, deep = found, 0
        while (
            found is not None
            and other is not None
            and not found.networks
            and other.network_owner
            and deep < SHARED_NETWORK_DEPTH_MAX
        ):
            other, deep = await self._inspect(other.network_owner), deep + 1
            if other is not None and (other.networks or other.network_mode == "host"):
                mode = other.network_mode if other.network_mode == "host" else found.network_mode
                found = msgspec.structs.replace(found, networks=other.networks, network_mode=mode)
        return found

    async def _inspect(self, id: str) -> Container | None:
        async with _translate_errors():
            try:
                found = await self._client.containers.get(id)
            except DockerError as problem:
                if problem.status == 404:
                    return None
                raise
            return container.parse_inspection(self.path, found._container)

    async def list_ids(self) -> list[str]:
        """Ids of the containers with a label of ours that are not surely dead. Raises :class:`EngineUnavailable`."""
        async with _translate_errors():
            found = await self._client.containers.list(all=True)
            return [str(one._container["Id"]) for one in found if _is_candidate(one._container)]


def _is_candidate(one: dict[str, Any]) -> bool:
    return (
        services.has_discovery_labels(container.parse_labels(one.get("Labels")))
        and str(one.get("State", "")).lower() not in _NOT_RUNNING_STATES
    )


async def _read_events(response: aiohttp.ClientResponse) -> AsyncIterator[Event]:
    try:
        while line := await response.content.readline():
            event = parse_event(line)
            if event is not None:
                yield event
    except (aiohttp.ClientError, OSError, ValueError) as problem:  # ValueError: a line too long
        raise EngineUnavailable(f"events: {problem or type(problem).__name__}") from None


@asynccontextmanager
async def _translate_errors() -> AsyncIterator[None]:
    """What is raised when the engine is not there, refuses, or answers something else, as one error.

    RuntimeError: the session was closed meanwhile. ValueError: no JSON, or no container.
    """
    try:
        yield
    except TimeoutError:
        raise EngineUnavailable("no answer in time") from None
    except (DockerError, aiohttp.ClientError, OSError, ValueError, RuntimeError) as problem:
        raise EngineUnavailable(str(problem) or type(problem).__name__) from None
    except _MALFORMED_RESPONSE_ERRORS as problem:
        raise EngineUnavailable(f"an answer that is none of an engine: {problem!r}") from None
