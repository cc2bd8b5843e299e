"""The supervisor's listening sockets, and its bind errors."""

import errno
import os
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.base.config import loader as config
from discovery.base.config import reload
from discovery.base.errors import ConfigError
from discovery.supervisor import sockets as listeners
from harness.cluster.nodes import free_port


@pytest.fixture(autouse=True)
def _short_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "RETRY_S", 0.1)


@pytest.fixture
def occupy() -> Iterator[Any]:
    """Return a function that occupies a port. It picks one that is free for both TCP and UDP."""
    sockets: list[socket.socket] = []

    def hold(kind: socket.SocketKind, port: int = 0, reuse: bool = False) -> int:
        sock = socket.socket(socket.AF_INET, kind)
        sockets.append(sock)
        if reuse:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind(("127.0.0.1", port or free_port()))
        if kind == socket.SOCK_STREAM:
            sock.listen()
        number: int = sock.getsockname()[1]
        return number

    yield hold
    for sock in sockets:
        sock.close()


def configured(**flags: Any) -> config.Config:
    free = {"http": ("127.0.0.1:0",), "dns": ("127.0.0.1:0",), "raft": "127.0.0.1:0"}
    return config.load(None, {}, free | flags)


def error_for(**flags: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        listeners.open_sockets(configured(**flags))
    return caught.value.detail


def test_every_listener_is_bound_and_listening() -> None:
    sockets = listeners.open_sockets(configured(http=("127.0.0.1:0", "127.0.0.2:0")))
    try:
        assert [sock.getsockname()[0] for sock in sockets.http] == ["127.0.0.1", "127.0.0.2"]
        for sock in sockets.all():
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) == 1
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT) == 0
            assert not sock.get_inheritable()
    finally:
        sockets.close()


def test_bound_addresses_override_the_configuration_after_an_upgrade() -> None:
    """Otherwise ``discovery health`` would probe an address that has no listener."""
    before = configured()
    sockets = listeners.open_sockets(before)
    try:
        assert listeners.effective_config(sockets.addresses(), before) == before
        after = configured(http=("127.0.0.1:1",), raft="127.0.0.1:1", xds=("127.0.0.1:1",), dns_ttl=9)
        effective = listeners.effective_config(sockets.addresses(), after)
        assert effective.http.listen == (listeners.bound_address(sockets.http[0]),)
        assert effective.raft.listen == listeners.bound_address(sockets.raft[0])
        assert str(reload.compare(effective, after)) == (
            "no option changed; restart required for http.listen, xds.listen, raft.listen"
        )
    finally:
        sockets.close()


def test_udp_port_is_left_free_for_the_workers(occupy: Any) -> None:
    sockets = listeners.open_sockets(configured(dns=(f"127.0.0.1:{free_port()}",)))
    try:
        assert occupy(socket.SOCK_DGRAM, sockets.dns[0].getsockname()[1], reuse=True)
    finally:
        sockets.close()


@pytest.mark.parametrize(("flag", "option"), [("http", "--http (key http.listen)"), ("dns", "--dns (key dns.listen)")])
def test_port_in_use_names_the_option(flag: str, option: str, occupy: Any) -> None:
    port = occupy(socket.SOCK_STREAM)
    text = error_for(**{flag: (f"127.0.0.1:{port}",)})
    assert text.startswith(f"{option}: 127.0.0.1:{port}: TCP port {port} is in use by another process")


def test_raft_port_in_use_names_the_option(occupy: Any) -> None:
    port = occupy(socket.SOCK_STREAM)
    assert error_for(raft=f"127.0.0.1:{port}").startswith(
        f"--raft (key raft.listen): 127.0.0.1:{port}: TCP port {port}"
    )


def test_other_daemon_sharing_the_udp_port_is_detected(occupy: Any) -> None:
    port = occupy(socket.SOCK_DGRAM, reuse=True)
    assert f"UDP port {port} is in use" in error_for(dns=(f"127.0.0.1:{port}",))


def test_non_local_address_is_rejected() -> None:
    assert error_for(dns=("203.0.113.254:8600",)) == (
        "--dns (key dns.listen): 203.0.113.254:8600: no interface of this host has that address"
    )


def test_privileged_port_error_lists_the_remedies(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(socket.socket, "bind", refuse)
    text = error_for(http=("127.0.0.1:80",))
    assert text.startswith("--http (key http.listen): 127.0.0.1:80: TCP port 80 is privileged")
    assert "CAP_NET_BIND_SERVICE" in text
    assert "net.ipv4.ip_unprivileged_port_start" in text


def test_bind_failure_leaks_no_socket(occupy: Any) -> None:
    port = occupy(socket.SOCK_STREAM)
    before = len(os.listdir("/proc/self/fd"))
    error_for(raft=f"127.0.0.1:{port}")
    assert len(os.listdir("/proc/self/fd")) == before


def test_bind_waits_for_a_port_that_is_being_released(monkeypatch: pytest.MonkeyPatch) -> None:
    leaving = socket.create_server(("127.0.0.1", 0))
    monkeypatch.setattr(listeners, "RETRY_S", 5.0)
    monkeypatch.setattr(listeners.time, "sleep", lambda _: leaving.close())
    sockets = listeners.open_sockets(configured(raft=f"127.0.0.1:{leaving.getsockname()[1]}"))
    sockets.close()


def test_preferred_address_is_dialable() -> None:
    sockets = listeners.open_sockets(configured(http=("0.0.0.0:0", "127.0.0.2:0"), http_insecure=True))
    try:
        assert listeners.preferred_address(sockets.http).startswith("127.0.0.2:")
        assert listeners.preferred_address(sockets.http[:1]).startswith("127.0.0.1:")
        assert listeners.dialable("[::]:80") == "[::1]:80"
    finally:
        sockets.close()


def adopt_copy(sockets: listeners.Sockets, config: config.Config) -> listeners.Sockets:
    return listeners.adopt({name: [os.dup(fd) for fd in fds] for name, fds in sockets.descriptors().items()}, config)


def test_adopt_keeps_listeners_and_opens_new_ones(occupy: Any) -> None:
    before = listeners.open_sockets(configured())
    busy = f"127.0.0.1:{occupy(socket.SOCK_STREAM)}"
    free = configured(xds=("127.0.0.1:0",))
    with_xds = adopt_copy(before, free)
    again = adopt_copy(with_xds, free)
    without = adopt_copy(before, configured(xds=(busy,)))
    try:
        assert list(map(listeners.bound_address, with_xds.all()))[:3] == list(
            map(listeners.bound_address, before.all())
        )
        assert len(with_xds.xds) == 1
        assert list(map(listeners.bound_address, again.all())) == list(map(listeners.bound_address, with_xds.all()))
        assert (len(without.http), without.xds) == (1, []), "the other listeners keep working"
    finally:
        for sockets in (before, with_xds, again, without):
            sockets.close()
