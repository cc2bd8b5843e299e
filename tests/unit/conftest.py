"""Fixtures: fake HTTP servers, and a guard for the network of the machine."""

from collections.abc import Iterator

import pytest

from discovery.base.system import netlink
from harness.fakes import http_server


@pytest.fixture(scope="module", autouse=True)
def _forbid_network_changes() -> Iterator[None]:
    """Fail a test that would change the routes or the firewall of this machine, which root may do unnoticed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(netlink, "change", lambda *_: pytest.fail("a unit test must not change the machine's network"))
        yield


@pytest.fixture
def server() -> Iterator[http_server.Server]:
    with http_server.server() as fake:
        yield fake


@pytest.fixture
def second_server() -> Iterator[http_server.Server]:
    with http_server.server() as fake:
        yield fake
