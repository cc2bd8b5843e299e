"""Who holds a lone worker's socket, and for how long."""

import os
import socket

import pytest

from discovery.base.system.socket_keeper import OFFER_S, Depositor, Keeper


def start_worker(keeper):
    return Depositor(os.dup(keeper.open_channel()))


def is_open(address):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(address)
        except OSError:
            return True
    return False


@pytest.fixture
def orphan():
    """A keeper whose worker has died at time 0, and the address of that worker's socket."""
    keeper = Keeper()
    worker = start_worker(keeper)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        address = sock.getsockname()
        worker.deposit([sock])
    worker.close()
    keeper.on_exit(0.0)
    yield keeper, address
    keeper.release()


def test_offer_survives_a_successor_that_dies_early_but_is_not_extended(orphan):
    keeper, address = orphan
    start_worker(keeper).close()
    keeper.on_exit(1.0)
    worker = start_worker(keeper)
    with worker.accept_offer()[0] as sock:
        assert (sock.getsockname(), keeper.deadline) == (address, OFFER_S)
    worker.close()


def test_offer_is_withdrawn_from_a_successor_that_ignores_it(orphan):
    keeper, address = orphan
    worker = start_worker(keeper)
    keeper.expire(OFFER_S - 1)
    assert is_open(address)
    keeper.expire(OFFER_S)
    assert (is_open(address), worker.accept_offer(), worker.is_kept()) == (False, [], True)
    worker.close()


def test_released_socket_closes_with_its_worker(orphan):
    keeper, address = orphan
    worker = start_worker(keeper)
    with worker.accept_offer()[0] as sock:
        worker.deposit([sock])
        keeper.release()
        assert not worker.is_kept()
    assert not is_open(address)
    worker.close()
