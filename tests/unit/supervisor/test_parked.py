"""The DNS sockets that wait in systemd during a restart. tests/drills/test_debian_names.py uses the real systemd."""

import os
import socket

import pytest

from discovery.base.config.schema import Config, with_value
from discovery.base.system.sd_notify import Notifier
from discovery.supervisor import parked
from discovery.supervisor.sockets import bound_address, keep_configured, open_sockets

ANY_PORT = "127.0.0.1:0"


def config_with(dns_address):
    config = with_value(Config(), "dns.listen", (dns_address,))
    config = with_value(config, "http.listen", (ANY_PORT,))
    return with_value(config, "raft.listen", ANY_PORT)


@pytest.fixture
def stored(tmp_path):
    """Give a test the TCP listener and the UDP socket that a stopped daemon has parked."""
    path = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(path)
        sockets = open_sockets(config_with(ANY_PORT))
        parked.park(Notifier({"NOTIFY_SOCKET": path}), sockets.dns)
        sockets.close()
        message, fds, *_ = socket.recv_fds(manager, 100, 2)
    assert b"FDSTORE=1" in message
    with socket.socket(fileno=fds[0]) as tcp, socket.socket(fileno=fds[1]) as udp:
        yield [tcp, udp]


def test_next_daemon_gets_the_port_and_the_waiting_query(stored):
    tcp, udp = stored
    config = config_with(bound_address(tcp))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.sendto(b"query", tcp.getsockname())

    sockets = open_sockets(config, keep_configured(stored, config))
    sockets.close()

    assert sockets.dns == [tcp]
    udp.settimeout(30)
    assert udp.recv(100) == b"query"


def test_sockets_of_a_former_address_are_closed(stored):
    assert keep_configured(stored, config_with("127.0.0.2:53")) == []
    assert [sock.fileno() for sock in stored] == [-1, -1]


def test_udp_socket_without_its_listener_is_closed(stored):
    udp = stored[1]
    assert keep_configured([udp], config_with(bound_address(udp))) == []
    assert udp.fileno() == -1


def test_sockets_are_inherited_once_and_only_by_the_named_process(stored, monkeypatch):
    monkeypatch.setattr(parked, "FIRST_FD", os.dup(stored[1].fileno()) - 1)
    env = {"LISTEN_PID": str(os.getpid()), "LISTEN_FDNAMES": f"other:{parked.NAME}"}
    assert parked.inherit(env | {"LISTEN_PID": "0"}) == []

    [udp] = parked.inherit(env)

    with udp:
        assert udp.getsockname() == stored[1].getsockname()
    assert parked.inherit(env) == []
