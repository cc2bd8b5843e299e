"""A connection that is reset before its TLS handshake leaves no open socket."""

import os
import select
import socket
import ssl
import struct

import pytest

from discovery.base.credentials import node_only


def test_socket_is_closed_while_the_error_is_still_held():
    context = node_only.refuse_services(ssl.create_default_context())
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        descriptor = client.fileno()
        with server.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert select.select([client], [], [], 30)[0]

        with pytest.raises(ConnectionResetError) as raised:
            context.wrap_socket(client, server_hostname="localhost")

        assert raised.tb is not None  # its frames still refer to the socket
        assert not os.path.exists(f"/proc/self/fd/{descriptor}")
