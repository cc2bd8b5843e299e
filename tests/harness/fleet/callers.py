"""Find out which addresses of a service each interface of a host offers to a caller."""

import asyncio
import contextlib
import http.client
import json
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Final

from envoy.config.core.v3.health_check_pb2 import HEALTHY
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from harness.api import interfaces
from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT, HTTP_PORT
from harness.cluster.nodes import bearer
from harness.cluster.requirements import PROGRAM
from harness.cluster.xds_client import EndpointStream
from harness.fleet import views
from harness.fleet.site import XDS_PORT, Host

RECONNECT_S: Final = 0.5
IDLE_S: Final = 3600.0
"""A stream must outlast every wait, because a new one would hide an update that the host has failed to send."""

Offers = dict[str, set[str]]
"""The addresses of healthy instances, by interface."""


def ask(host: Host, service: str) -> Offers:
    """Ask DNS, the three HTTP APIs and EDS as a caller on the host. Raises :class:`OSError`."""
    with host.inside(), host.agent.connect(views.READ_TIMEOUT_S) as connection:
        return _ask_http(host, service, connection) | views.resolve_all(host, [service])


def ask_from_outside(node: Host, service: str) -> Offers:
    """Ask the same as a caller on another machine, which no cut affects."""
    connection = http.client.HTTPSConnection(
        node.address, HTTP_PORT, timeout=views.READ_TIMEOUT_S, context=node.agent.tls
    )
    with node.network.inside(), contextlib.closing(connection):
        offers = _ask_http(node, service, connection)
        for zone in views.ZONES:
            offers[f"DNS {zone}"] = set(query_dns((node.address, DNS_PORT), f"{service}.{zone}").answers)
    return offers


def _ask_http(host: Host, service: str, connection: http.client.HTTPConnection) -> Offers:
    async def send(method: str, path: str, body: object) -> bytes:
        response = host.agent.request(method, path, body, connection=connection)
        if response.status not in (200, 404):
            raise views.Unavailable(f"{host}: {method} {path}: {response.status} {response.body[:200]!r}")
        return response.body

    return asyncio.run(interfaces.offered(send, service))


def explain(host: Host, service: str) -> Offers:
    """Run ``discovery explain`` on the host. Raises :class:`OSError` if it has no result."""
    profile = f"DISCOVERY_PROFILE={host.agent.profile}"
    result = host.run(profile, PROGRAM, "explain", service, "--json", "--skip-resolver", check=False)
    if '"instances"' not in result.stdout:
        raise views.Unavailable(f"{host}: discovery explain: {result.stdout}{result.stderr}")
    explanation = json.loads(result.stdout)
    return {
        "explain's instances": {each["addresses"][0] for each in explanation["instances"] if each["in_dns"]},
        "explain's answer": {each["data"] for each in explanation["answers"] if each["type"] == "A"},
    }


class Subscriber:
    """A caller on a host that follows a service through a watch and an xDS stream.

    Like a proxy, it connects again when a stream ends, and keeps its addresses meanwhile.
    """

    def __init__(self, host: Host, service: str) -> None:
        self._host = host
        self._service = service
        self._closed = threading.Event()
        self._sockets: dict[str, socket.socket] = {}
        streams = {"watch": self._watch, "xDS": self._xds}
        self.offers: Offers = {name: {"no response"} for name in streams}
        self._threads = {name: threading.Thread(target=self._follow, args=(name, streams[name])) for name in streams}
        for thread in self._threads.values():
            thread.start()

    def close(self) -> None:
        """End both streams."""
        self._closed.set()
        for name, thread in self._threads.items():
            while thread.is_alive():  # it may be about to connect
                with contextlib.suppress(OSError, KeyError):
                    socket.socket.shutdown(self._sockets[name], socket.SHUT_RDWR)  # below TLS, which the reader uses
                thread.join(RECONNECT_S)

    def _follow(self, name: str, stream: Callable[[], Iterator[set[str]]]) -> None:
        while not self._closed.is_set():
            with self._host.inside(), contextlib.suppress(OSError, http.client.HTTPException):
                for addresses in stream():
                    self.offers[name] = addresses
            self._closed.wait(RECONNECT_S)

    def _watch(self) -> Iterator[set[str]]:
        agent = self._host.agent
        with agent.connect(IDLE_S) as connection:
            path = f"/api/v1/watch?namespace=default&service={self._service}"
            connection.request("GET", path, headers=bearer(agent.token))
            self._sockets["watch"] = connection.sock
            with connection.getresponse() as response:
                if response.status == 200:
                    yield from _ready_in_watch(response)

    def _xds(self) -> Iterator[set[str]]:
        agent = self._host.agent
        tls = None
        if agent.tls:
            tls = agent.new_tls_context()
            tls.set_alpn_protocols(["h2"])
        stream = EndpointStream(XDS_PORT, f"{self._service}.default", IDLE_S, token=agent.token, tls=tls)
        with contextlib.closing(stream):
            self._sockets["xDS"] = stream.sock
            while True:
                groups = ClusterLoadAssignment.FromString(stream.receive()).endpoints
                healthy = [each for group in groups for each in group.lb_endpoints if each.health_status == HEALTHY]
                yield {each.endpoint.address.socket_address.address for each in healthy}


def _ready_in_watch(lines: Iterator[bytes]) -> Iterator[set[str]]:
    """Yield the addresses of the ready instances after the initial state, and after each later event."""
    instances = {}
    is_synced = False
    for event in map(json.loads, lines):
        is_synced |= event["kind"] == "synced"
        if event.get("resource") == "instance":
            instances[event["id"]] = event["instance"] if event["kind"] == "put" else None
        if is_synced:
            yield {each["addresses"][0] for each in instances.values() if each and each["status"] == "ready"}
