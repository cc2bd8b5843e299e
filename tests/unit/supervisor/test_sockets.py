"""The supervisor's sockets: what is held, and errors an operator can act on."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.config import loader as config
from discovery.config import reload
from discovery.errors import ConfigError
from discovery.supervisor import sockets as listen
from harness.cluster.nodes import free_port


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listen, "RETRY_S", 0.1)


@pytest.fixture
def held() -> Iterator[Any]:
    """Sockets bound for a test; by number, as what the kernel picks for one protocol may be another's of the other."""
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


def refusal(**flags: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        listen.open_sockets(configured(**flags))
    return caught.value.detail


def test_every_listener_is_bound_and_listens() -> None:
    sockets = listen.open_sockets(configured(http=("127.0.0.1:0", "127.0.0.2:0")))
    try:
        assert [sock.getsockname()[0] for sock in sockets.http] == ["127.0.0.1", "127.0.0.2"]
        for sock in sockets.all():
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) == 1
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT) == 0
            assert not sock.get_inheritable()
    finally:
        sockets.close()


def test_after_an_upgrade_the_addresses_that_are_held_count_and_not_those_of_the_file() -> None:
    before = configured()
    sockets = listen.open_sockets(before)
    try:
        assert listen.effective_config(sockets.addresses(), before) == before
        after = configured(http=("127.0.0.1:1",), raft="127.0.0.1:1", xds=("127.0.0.1:1",), dns_ttl=9)
        holds = listen.effective_config(sockets.addresses(), after)
        assert holds.http.listen == (listen.bound_address(sockets.http[0]),)
        assert holds.raft.listen == listen.bound_address(sockets.raft[0])
        assert str(reload.compare(holds, after)) == (
            "no option changed; http.listen, xds.listen, raft.listen wait for a restart"
        )
    finally:
        sockets.close()


def test_the_dns_port_is_left_free_for_the_workers_udp_sockets(held: Any) -> None:
    sockets = listen.open_sockets(configured(dns=(f"127.0.0.1:{free_port()}",)))
    try:
        assert held(socket.SOCK_DGRAM, sockets.dns[0].getsockname()[1], reuse=True)
    finally:
        sockets.close()


@pytest.mark.parametrize(("flag", "option"), [("http", "--http (key http.listen)"), ("dns", "--dns (key dns.listen)")])
def test_a_port_in_use_is_named_with_its_option(flag: str, option: str, held: Any) -> None:
    port = held(socket.SOCK_STREAM)
    text = refusal(**{flag: (f"127.0.0.1:{port}",)})
    assert text.startswith(f"{option}: 127.0.0.1:{port}: TCP port {port} is in use by another process")


def test_the_raft_port_in_use_is_named_too(held: Any) -> None:
    port = held(socket.SOCK_STREAM)
    assert refusal(raft=f"127.0.0.1:{port}").startswith(f"--raft (key raft.listen): 127.0.0.1:{port}: TCP port {port}")


def test_a_foreign_daemon_that_shares_the_udp_port_is_found(held: Any) -> None:
    port = held(socket.SOCK_DGRAM, reuse=True)
    assert f"UDP port {port} is in use" in refusal(dns=(f"127.0.0.1:{port}",))


def test_an_address_of_another_host_is_refused() -> None:
    assert refusal(dns=("203.0.113.254:8600",)) == (
        "--dns (key dns.listen): 203.0.113.254:8600: no interface of this host has that address"
    )


def test_a_privileged_port_says_what_would_give_the_right(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(socket.socket, "bind", refuse)
    text = refusal(http=("127.0.0.1:80",))
    assert text.startswith("--http (key http.listen): 127.0.0.1:80: TCP port 80 needs a right")
    assert "CAP_NET_BIND_SERVICE" in text
    assert "net.ipv4.ip_unprivileged_port_start" in text


def test_a_failure_leaves_no_socket_behind(held: Any) -> None:
    port = held(socket.SOCK_STREAM)
    before = len(os.listdir("/proc/self/fd"))
    refusal(raft=f"127.0.0.1:{port}")
    assert len(os.listdir("/proc/self/fd")) == before


def test_a_port_that_is_given_up_in_time_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    leaving = socket.create_server(("127.0.0.1", 0))
    monkeypatch.setattr(listen, "RETRY_S", 5.0)
    monkeypatch.setattr(listen.time, "sleep", lambda _: leaving.close())
    sockets = listen.open_sockets(configured(raft=f"127.0.0.1:{leaving.getsockname()[1]}"))
    sockets.close()


def test_the_address_shown_is_one_that_can_be_dialled() -> None:
    sockets = listen.open_sockets(configured(http=("0.0.0.0:0", "127.0.0.2:0"), http_insecure=True))
    try:
        assert listen.preferred_address(sockets.http).startswith("127.0.0.2:")
        assert listen.preferred_address(sockets.http[:1]).startswith("127.0.0.1:")
        assert listen.dialable("[::]:80") == "[::1]:80"
    finally:
        sockets.close()


def over_a_re_execution(sockets: listen.Sockets, config: config.Config) -> listen.Sockets:
    return listen.adopt({name: [os.dup(fd) for fd in fds] for name, fds in sockets.descriptors().items()}, config)


def test_listeners_outlive_a_re_execution_and_one_that_is_new_is_opened(held: Any) -> None:
    before = listen.open_sockets(configured())
    busy = f"127.0.0.1:{held(socket.SOCK_STREAM)}"
    free = configured(xds=("127.0.0.1:0",))
    with_xds = over_a_re_execution(before, free)
    again = over_a_re_execution(with_xds, free)
    without = over_a_re_execution(before, configured(xds=(busy,)))
    try:
        assert list(map(listen.bound_address, with_xds.all()))[:3] == list(map(listen.bound_address, before.all()))
        assert len(with_xds.xds) == 1
        assert list(map(listen.bound_address, again.all())) == list(map(listen.bound_address, with_xds.all()))
        assert (len(without.http), without.xds) == (1, []), "all others go on"
    finally:
        for sockets in (before, with_xds, again, without):
            sockets.close()
