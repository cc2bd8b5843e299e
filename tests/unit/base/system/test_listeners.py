"""The listening sockets of this host, from the real kernel."""

import errno
import socket
import struct

import pytest

from discovery.base.system import listeners, netlink
from harness.waiting import eventually

LOOPBACK = ("127.0.0.1", "127.0.0.2", "::1")


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize(
    ("bound", "is_dual_stack", "reached"),
    [
        ("127.0.0.1", False, ["127.0.0.1"]),
        ("", False, ["127.0.0.1", "127.0.0.2"]),
        ("::1", False, ["::1"]),
        ("::", False, ["::1"]),
        ("::", True, LOOPBACK),
        ("::ffff:127.0.0.2", True, ["127.0.0.2"]),
    ],
)
async def test_list_agrees_with_connections(bound, is_dual_stack, reached):
    family = socket.AF_INET6 if ":" in bound else socket.AF_INET
    with socket.create_server((bound, 0), family=family, dualstack_ipv6=is_dual_stack) as server:
        port = server.getsockname()[1]
        endpoints = {(address, port) for address in LOOPBACK}
        expected = {(address, port) for address in reached}
        assert listeners.listening(endpoints) == dict.fromkeys(expected, 0)
        assert await listeners.refusing(list(endpoints)) == endpoints - expected


def test_shared_port_listens_until_its_last_socket_closes():
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as first:
        endpoint = first.getsockname()
        socket.create_server(endpoint, reuse_port=True).close()
        assert listeners.listening([endpoint]) == {endpoint: 0}
    assert not listeners.listening([endpoint])


def test_established_connection_is_no_listener():
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = server.getsockname()
        with socket.create_connection(endpoint), server.accept()[0]:
            server.close()
            assert not listeners.listening([endpoint])


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_connection_waits_until_it_is_accepted_even_if_its_caller_has_gone(address):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as server:
        endpoint = server.getsockname()[:2]
        socket.create_connection(endpoint).close()
        first = eventually(lambda: listeners.waiting(endpoint))
        with socket.create_connection(endpoint):
            eventually(lambda: listeners.listening([endpoint]) == {endpoint: 2})
            both = listeners.waiting(endpoint)

            with server.accept()[0]:
                assert listeners.listening([endpoint]) == {endpoint: 1}
                assert listeners.waiting(endpoint) == both - first
    assert len(both) == 2


def test_servers_on_two_addresses_have_their_own_queues():
    with socket.create_server(("127.0.0.1", 0)) as first:
        port = first.getsockname()[1]
        with socket.create_server(("127.0.0.2", port)), socket.create_connection(("127.0.0.2", port)):
            eventually(lambda: listeners.waiting(("127.0.0.2", port)))

            assert not listeners.waiting(("127.0.0.1", port))


def test_failed_dump_is_an_error_and_not_an_empty_list():
    done = struct.pack("=IHHIIi", 20, 3, 2, 1, 0, -errno.ENOENT)  # from a kernel without tcp_diag
    with pytest.raises(FileNotFoundError):
        netlink.is_last_message(done)
