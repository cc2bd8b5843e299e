"""Client for the API of a container engine (Docker or Podman) on a Unix socket or behind a TCP proxy.

aiodocker provides the connection. Its event subscription is not used, because it reports neither when the stream is
established (which must happen before the first list request) nor why it ended.

Every request must leave the engine and its containers as they were. Not every GET does: ``/containers/{id}/archive``
mounts the container's volumes, and before Docker 24 each request can double its mount table (moby issue 38995).
"""

import errno
import json
import os
import stat
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final, Self

import aiohttp
import msgspec
from aiodocker import Docker
from aiodocker.containers import DockerContainer
from aiodocker.exceptions import DockerError

from discovery.client.async_http import describe_error
from discovery.containers.linux import activation
from discovery.containers.model import compose, container
from discovery.containers.model.container import Container, EngineNetwork
from discovery.containers.model.releases import Feature, Release

REQUEST_TIMEOUT_S: Final = 5.0
# Podman asks the package manager for the versions of its helpers. That takes long on a busy host, and Podman does not
# abandon the work when a request times out, so early retries would slow each other down.
VERSION_TIMEOUT_S: Final = 60.0
LINE_BYTES_MAX: Final = 1024 * 1024  # per event; an event's attributes include the container's labels
CONNECTIONS_MAX: Final = 12
SHARED_NETWORK_DEPTH_MAX: Final = 4  # a container can share the network of a container that itself shares another's
_UNIX, _TCP = "unix://", "tcp://"
_LIBPOD: Final = "/v4.0.0/libpod"  # the prefix of Podman's own API
_NOT_RUNNING_STATES: Final = frozenset({"created", "exited", "dead", "configured", "initialized"})
_MALFORMED_RESPONSE_ERRORS: Final = (TypeError, LookupError, AttributeError, OverflowError)
"""Exceptions caused by a response with an unexpected structure.

The socket's owner controls the responses, and a misbehaving engine must not affect the others.
"""


class EngineUnavailable(Exception):
    """The engine is unreachable, timed out, or returned an error or a malformed response."""


class Event(msgspec.Struct, frozen=True):
    """An engine event that concerns a container.

    Args:
        action: the engine's name for the event, such as ``start`` or ``health_status: unhealthy``.
        id: the container id.
        attributes: the container's labels and its ``name``; ``None`` if the event does not include them.
        signal: the signal number of a ``kill`` event, otherwise 0.
        at: the event's Unix timestamp on the engine's clock; 0 if it is missing.
    """

    action: str
    id: str
    attributes: Mapping[str, str] | None
    signal: int = 0
    at: float = 0.0


class Summary(msgspec.Struct, frozen=True):
    """An entry of the container list. ``active`` means that the container may be running."""

    id: str
    name: str
    labels: Mapping[str, str]
    active: bool


def parse_event(line: bytes) -> Event | None:
    """Parse a line of the event stream. Return ``None`` if it is malformed or does not concern a container."""
    try:
        payload = json.loads(line)
        actor = payload.get("Actor") or {}
        attributes = container.parse_labels(actor.get("Attributes"))
        kind, action = str(payload.get("Type")), str(payload.get("Action"))
        id = str(actor.get("ID") or payload.get("id") or "")
        at = int(payload.get("timeNano") or 0) / 1e9
    except (*_MALFORMED_RESPONSE_ERRORS, ValueError, RecursionError):
        return None
    if kind == "network":
        id = attributes.get("container") or id  # Docker reports the network as the actor, Podman the container
        return Event(f"network {action}", id, None, at=at) if id else None
    if kind != "container" or not id:
        return None
    return Event(action, id, attributes, container.signal_number(attributes.get("signal", "")), at)


class Engine:
    """A client for one engine. Use it as an async context manager.

    Attributes:
        path: the engine's name in logs, metrics and registrations: the path of its socket, or its TCP URL.
        release: the result of the last request for the version. It lacks the backend.

    Args:
        url: ``unix:///path/to/socket`` or ``tcp://HOST:PORT``.
        variables: whether inspections include Registrator's variables.
        finds_internal: whether inspections say that a container is only on internal networks.
        may_start: whether a connection may make systemd start a stopped Docker, as that of any other client does.
    """

    def __init__(
        self, url: str, *, variables: bool = False, finds_internal: bool = False, may_start: bool = False
    ) -> None:
        self.url = url
        self.path = url.removeprefix(_UNIX)
        self.is_socket = url.startswith(_UNIX)
        self.release = Release("Docker")
        self._variables = variables
        self._finds_internal = finds_internal
        self._may_start = may_start
        self._docker: Docker | None = None
        self._ingress_networks: frozenset[str] | None = None  # cached until the next container list

    async def __aenter__(self) -> Self:
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
        connector = (
            aiohttp.UnixConnector(self.path, limit=CONNECTIONS_MAX)
            if self.is_socket
            else aiohttp.TCPConnector(limit=CONNECTIONS_MAX)
        )
        trace = aiohttp.TraceConfig()
        trace.on_connection_create_start.append(self._before_connecting)
        session = aiohttp.ClientSession(
            connector=connector, timeout=timeout, read_bufsize=LINE_BYTES_MAX, trace_configs=[trace]
        )
        self._docker = Docker(url=self.url, connector=connector, session=session, timeout=timeout)
        # The URL prefix to use with a custom connector.
        self._docker.docker_host = f"{_UNIX}localhost" if self.is_socket else f"http://{self.url.removeprefix(_TCP)}"
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.session.close()

    async def _before_connecting(self, *_: object) -> None:
        if not self._may_start and self.is_socket and await activation.would_start_docker(self.path):
            raise EngineUnavailable("docker.service is stopped")

    @property
    def _client(self) -> Docker:
        assert self._docker is not None
        return self._docker

    @asynccontextmanager
    async def _get(self, path: str, **options: Any) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request that aiodocker lacks. Errors in the block become :class:`EngineUnavailable` too."""
        async with (
            _translate_errors(),
            self._client.session.get(self._client.docker_host + path, **options) as response,
        ):
            yield response

    async def ping(self) -> None:
        """Check that the engine responds. Raises :class:`EngineUnavailable`."""
        async with self._get("/_ping") as response:
            _require_success(response, "ping")

    async def version(self) -> str:
        """Return the engine's name and version, and negotiate the API version. Raises :class:`EngineUnavailable`."""
        try:
            await self.ping()  # a frozen engine must not get the long timeout
            return await self._request_version()
        except EngineUnavailable:
            if self.is_socket and (problem := _permission_problem(self.path)):
                raise EngineUnavailable(problem) from None
            raise

    async def _request_version(self) -> str:
        async with self._get("/version", timeout=aiohttp.ClientTimeout(total=VERSION_TIMEOUT_S)) as response:
            _require_success(response, "the request for the version")
            info = await response.json()
            self._client.api_version = f"v{info['ApiVersion']}"
            components = info.get("Components") or [{}]
            name = str(components[0].get("Name", "engine"))
            version = str(info.get("Version", ""))
        self.release = Release("Podman" if "podman" in name.lower() else "Docker", version)
        return f"{name} {version}".strip()

    async def identify(self) -> Release:
        """Return the engine's release with its backend. Raises :class:`EngineUnavailable`."""
        await self.version()
        if not self.release.supports(Feature.BACKEND_CHOICE):
            return self.release
        is_podman = self.release.product == "Podman"
        path = f"{_LIBPOD}/info" if is_podman else f"/{self._client.api_version}/info"
        async with self._get(path, timeout=aiohttp.ClientTimeout(total=VERSION_TIMEOUT_S)) as response:
            if response.status != 200:  # a socket proxy may refuse it
                return self.release
            return self.release._replace(backend=_backend(await response.json(), is_podman=is_podman))

    @asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[Event]]:
        """Subscribe to events. The stream is established on entry and lasts until the engine closes it.

        Entering has no timeout, because some Podman versions send the response headers only with the first event.

        Raises:
            EngineUnavailable: the subscription failed.
        """
        docker = self._client
        url = f"{docker.docker_host}/{docker.api_version}/events"
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=REQUEST_TIMEOUT_S, sock_read=None)
        async with _translate_errors():
            response = await docker.session.get(url, params={"stream": "true"}, timeout=timeout)
        try:
            _require_success(response, "event subscription")
            yield _read_events(response)
        finally:
            response.close()

    async def inspect(self, id: str) -> Container | None:
        """Return the container's current state, or ``None`` if it does not exist. Raises :class:`EngineUnavailable`.

        A container that shares another container's network gets that container's addresses.
        """
        if (result := await self._inspect(id)) is None:
            return None
        chain = [result]
        while chain[-1].network_owner and len(chain) <= SHARED_NETWORK_DEPTH_MAX:
            if (owner := await self._inspect(chain[-1].network_owner)) is None:
                break
            chain.append(owner)
        result = await self._mark_ingress(container.with_shared_network(chain))
        return msgspec.structs.replace(result, is_internal=True) if await self._is_internal(chain[-1]) else result

    async def _is_internal(self, owner: Container) -> bool:
        """Return whether a container is only on internal bridges. One with a gateway is not, and costs no request."""
        names = [network.name for network in owner.networks if network.ipv4 or network.ipv6]
        if not (self._finds_internal and names) or owner.gateways:
            return False
        try:
            networks = await self.list_networks()
        except EngineUnavailable:  # a socket proxy may allow only containers and events
            return False
        return all(
            name in networks and networks[name].is_internal and networks[name].driver == "bridge" for name in names
        )

    async def _mark_ingress(self, task: Container) -> Container:
        """Mark the ingress network of a Swarm task if it does not have the default name."""
        if compose.SWARM_SERVICE not in task.labels or any(network.ingress for network in task.networks):
            return task
        if (names := self._ingress_networks) is None:
            names = self._ingress_networks = await self._list_ingress_networks()
        networks = (msgspec.structs.replace(network, ingress=network.name in names) for network in task.networks)
        return msgspec.structs.replace(task, networks=tuple(networks))

    async def _list_ingress_networks(self) -> frozenset[str]:
        async with _translate_errors():
            try:
                networks = await self._client.networks.list()
            except DockerError as error:
                if error.status in (401, 403, 404):  # a socket proxy may allow only containers and events
                    return frozenset()
                raise
            return frozenset(str(network["Name"]) for network in networks if network.get("Ingress") is True)

    async def list_networks(self) -> dict[str, EngineNetwork]:
        """Return the networks by name. Raises :class:`EngineUnavailable`."""
        async with _translate_errors():
            return {str(entry["Name"]): container.parse_network(entry) for entry in await self._client.networks.list()}

    async def _inspect(self, id: str) -> Container | None:
        async with _translate_errors():
            try:
                inspection = await self._client.containers.container(id).show()
            except DockerError as error:
                if error.status == 404:
                    return None
                raise
            return container.parse_inspection(self.path, inspection, variables=self._variables)

    async def was_stopped_by_user(self, id: str) -> bool:
        """Return whether Podman has stopped or killed a container on request. Raises :class:`EngineUnavailable`.

        Only Podman's own API tells that. The result is false if it is closed, or if the container is gone.
        """
        async with self._get(f"{_LIBPOD}/containers/{id}/json") as response:
            return response.status == 200 and (await response.json())["State"].get("StoppedByUser") is True

    async def past_network_events(self) -> AsyncIterator[Event]:
        """Yield the network events in Podman's log. Raises :class:`EngineUnavailable`."""
        query = {"stream": "false", "since": "1", "filters": json.dumps({"type": ["network"]})}
        async with self._get(f"/{self._client.api_version}/events", params=query) as response:
            async for event in _read_events(response):
                yield event

    async def list_containers(self) -> list[Summary]:
        """Return all containers, including stopped ones. Raises :class:`EngineUnavailable`."""
        self._ingress_networks = None
        async with _translate_errors():
            return [_summary(entry) for entry in await self._client.containers.list(all=True)]


def _require_success(response: aiohttp.ClientResponse, request: str) -> None:
    if response.status != 200:
        raise EngineUnavailable(f"{request} failed with status {response.status}")


def _backend(info: Any, *, is_podman: bool) -> str:
    if is_podman:
        return str(info["host"].get("networkBackend", ""))
    firewall = info.get("FirewallBackend") or {}
    return str(firewall.get("Driver", "")).removesuffix("+firewalld")


def _summary(listed: DockerContainer) -> Summary:
    entry = {key: listed[key] for key in ("Id", "Names", "State", "Labels") if key in listed}
    id = str(entry["Id"])
    name = str((entry.get("Names") or [id[: container.SHORT_ID_CHARS]])[0]).removeprefix("/")
    active = str(entry.get("State", "")).lower() not in _NOT_RUNNING_STATES
    return Summary(id, name, container.parse_labels(entry.get("Labels")), active)


def _permission_problem(path: str) -> str:
    """Return why this process may not connect to a socket and what to do, or an empty string."""
    denied = f"permission denied for user {os.geteuid()}"
    try:
        status = os.stat(path)
    except OSError as error:
        return f"{denied} on a directory of {path}; run the tracker as its owner" if error.errno == errno.EACCES else ""
    if os.access(path, os.W_OK, effective_ids=True):
        return ""
    if not status.st_mode & stat.S_IWGRP:
        return f"{denied}: only user {status.st_uid} may use {path}; run the tracker as that user"
    group = status.st_gid
    return (
        f"{denied}: {path} belongs to group {group}; add the tracker to that group "
        f'(Compose: group_add: ["{group}"], docker run: --group-add {group}, systemd: SupplementaryGroups={group})'
    )


async def _read_events(response: aiohttp.ClientResponse) -> AsyncIterator[Event]:
    try:
        while line := await response.content.readline():
            event = parse_event(line)
            if event is not None:
                yield event
    except (aiohttp.ClientError, OSError, ValueError) as error:  # ValueError: the line is too long
        raise EngineUnavailable(f"event stream failed: {str(error) or type(error).__name__}") from None


@asynccontextmanager
async def _translate_errors() -> AsyncIterator[None]:
    """Convert connection errors, error responses and malformed responses to :class:`EngineUnavailable`.

    RuntimeError means that the session was closed. ValueError means invalid JSON or a malformed inspection.
    """
    try:
        yield
    except TimeoutError:
        raise EngineUnavailable("request timed out") from None
    except (DockerError, aiohttp.ClientError, OSError, ValueError, RuntimeError) as error:
        cause = error.__context__ if isinstance(error, DockerError) else error
        if isinstance(cause, aiohttp.ClientConnectorError):
            raise EngineUnavailable(f"cannot connect: {describe_error(cause)}") from None
        raise EngineUnavailable(str(error) or type(error).__name__) from None
    except _MALFORMED_RESPONSE_ERRORS as error:
        raise EngineUnavailable(f"malformed response from the engine: {error!r}") from None
