"""A minimal xDS client that subscribes to the endpoints of one resource on a real node or edge."""

import socket
import ssl
from typing import Final

from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from h2.connection import H2Connection
from h2.events import ConnectionTerminated, DataReceived, StreamEnded, StreamReset
from h2.settings import SettingCodes

from harness.cluster.nodes import HOST
lazy from discovery.integrations.envoy.xds.messages import ENDPOINTS
lazy from discovery.integrations.envoy.xds.server import AGGREGATED

WINDOW_BYTES: Final = 256 * 2**20  # Envoy's default


class EndpointStream:
    """An aggregated stream that acknowledges each response, as Envoy does."""

    def __init__(
        self, port: int, resource: str, timeout_s: float = 60.0, *, token: str = "", tls: ssl.SSLContext | None = None
    ) -> None:
        self._resource = resource
        self._data = bytearray()
        self.sock = socket.create_connection((HOST, port), timeout_s)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.sock = tls.wrap_socket(self.sock, server_hostname=HOST)
        self._http = H2Connection()
        self._http.initiate_connection()
        self._http.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES})
        self._http.increment_flow_control_window(WINDOW_BYTES)
        headers = {":method": "POST", ":path": AGGREGATED, ":scheme": "http", ":authority": "discovery"}
        if token:
            headers["authorization"] = f"Bearer {token}"
        self._http.send_headers(1, [*headers.items(), ("content-type", "application/grpc"), ("te", "trailers")])
        self._request("", "")

    def _request(self, version: str, nonce: str) -> None:
        data = DiscoveryRequest(
            version_info=version, resource_names=[self._resource], type_url=ENDPOINTS, response_nonce=nonce
        ).SerializeToString()
        self._http.send_data(1, b"\0" + len(data).to_bytes(4) + data)
        self.sock.sendall(self._http.data_to_send())

    def receive(self) -> bytes:
        """Return the serialized ClusterLoadAssignment of the next response. Raises OSError."""
        data = self._data
        while len(data) < (end := 5 + int.from_bytes(data[1:5])):
            received = self.sock.recv(2**20)
            if not received:
                raise ConnectionError("the server closed the xDS connection")
            events = self._http.receive_data(received)
            if any(isinstance(item, StreamEnded | StreamReset | ConnectionTerminated) for item in events):
                raise ConnectionError("the server ended the xDS stream")
            data += b"".join(item.data for item in events if isinstance(item, DataReceived))
            self.sock.sendall(self._http.data_to_send())
        response, self._data = DiscoveryResponse.FromString(bytes(data[5:end])), data[end:]
        self._request(response.version_info, response.nonce)
        return bytes(response.resources[0].value)

    def close(self) -> None:
        """Close the connection."""
        self.sock.close()
