"""A fixture that connects the command line to a fake HTTP server."""

from collections.abc import Callable

import pytest
from click.testing import CliRunner, Result

from discovery.cli.common import callers
from discovery.cli.root import group
from harness.fakes import http_server


@pytest.fixture(autouse=True)
def patience_for_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from adding the hint about a late answer to a command's output."""
    monkeypatch.setattr(callers, "WAIT_S", 30)


@pytest.fixture
def cli(server: http_server.Server) -> Callable[..., Result]:
    """Return a function that runs ``discovery …`` against ``server``."""

    def invoke(*arguments: str, input: bytes | None = None) -> Result:
        return CliRunner().invoke(group, list(arguments), input=input, env={"DISCOVERY_SERVER": server.url})

    return invoke
