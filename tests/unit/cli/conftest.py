"""A server that answers as it is told, and the command line against it."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from click.testing import CliRunner, Result

from discovery.cli.root import group
from harness.fakes import http_server


@pytest.fixture
def server() -> Iterator[http_server.Server]:
    with http_server.server() as made:
        yield made


@pytest.fixture
def second_server() -> Iterator[http_server.Server]:
    with http_server.server() as made:
        yield made


@pytest.fixture
def cli(server: http_server.Server) -> Callable[..., Result]:
    """Runs ``discovery …`` against the server."""

    def invoke(*arguments: str, input: bytes | None = None) -> Result:
        return CliRunner().invoke(group, list(arguments), input=input, env={"DISCOVERY_SERVER": server.url})

    return invoke
