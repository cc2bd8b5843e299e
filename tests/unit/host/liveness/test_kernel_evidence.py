"""Probes and the TCP state of feeds, with the test's own sockets on loopback."""

import errno
import socket
from contextlib import closing
from unittest.mock import Mock

import pytest

from discovery.base.system.resources import Shortage
from discovery.host.liveness.host_probes import Endpoint
from discovery.host.liveness.kernel import PROBE_S, Acknowledgments, Prober
from harness.waiting import eventually


@pytest.mark.parametrize("listens", [True, False])
@pytest.mark.parametrize(("family", "address"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_response_counts_even_if_it_is_read_after_a_stall(family, address, listens):
    with socket.socket(family) as server, closing(Prober()) as prober:
        server.bind((address, 0))
        if listens:
            server.listen()
        endpoint = Endpoint(*server.getsockname()[:2])
        prober.send(endpoint, 0)
        [response] = eventually(lambda: prober.responses(60))
        assert response.endpoint == endpoint
        assert response.round_trip_s == 0


def test_probes_do_not_fill_the_queue_of_a_stalled_listener():
    with socket.create_server(("127.0.0.1", 0), backlog=4) as server, closing(Prober()) as prober:
        for _ in range(20):
            prober.send(Endpoint(*server.getsockname()), 0)
            assert eventually(lambda: prober.responses(0))


def test_ignored_probe_is_given_up():
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as server,
        socket.create_connection(server.getsockname()),  # with a full queue, the kernel ignores further attempts
        closing(Prober()) as prober,
    ):
        room = prober.room()
        prober.send(Endpoint(*server.getsockname()), 0)
        assert prober.room() == room - 1
        assert not prober.responses(PROBE_S)
        assert prober.room() == room


def test_lack_of_files_is_not_silence(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
        with pytest.raises(Shortage):
            Prober().send(Endpoint("127.0.0.1", 0), 0)


def overdue(*sockets):
    transports = [Mock(is_closing=lambda: False, get_extra_info={"socket": sock}.get) for sock in sockets]
    feeds = Mock(feed_addresses=lambda: frozenset({"edge"}), feed_transports=lambda _: transports)
    return Acknowledgments(feeds).read(0)[1]


def test_one_acknowledged_feed_vouches_for_its_address():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as feed:
        assert eventually(lambda: feed.send(b"state") and not overdue(None, feed))


@pytest.mark.parametrize("result", [OSError(errno.ENOPROTOOPT, "Protocol not available"), bytes(60), bytes(8)])
def test_feed_proves_nothing_in_a_sandbox_without_tcp_info(result, monkeypatch):
    monkeypatch.setattr("discovery.host.liveness.kernel._tcp_info", Mock(side_effect=[result]))
    assert overdue(Mock()) == {"edge"}
