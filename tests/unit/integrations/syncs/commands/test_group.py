"""``discovery sync status``."""

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from harness.api import cluster_views as views


@pytest.mark.parametrize("verb", ["status", "list"])
def test_status_and_its_alias_read_the_syncs(server, verb):
    server.respond_with((400, {"detail": "recorded"}))

    result = CliRunner().invoke(group, ["sync", verb], env={"DISCOVERY_SERVER": server.url})

    assert result.exit_code == 1
    assert [(request.method, request.path) for request in server.requests] == [("GET", "/api/v1/syncs")]


def test_status_warns_if_the_server_is_stale(server):
    server.respond_with((200, views.as_json(views.syncs()), {"X-Registry-Staleness-Ms": "254000"}))

    result = CliRunner().invoke(group, ["sync", "status"], env={"DISCOVERY_SERVER": server.url})

    assert result.exit_code == 0
    assert result.stderr == (
        "warning: this is the state of 254 s ago, because the server is cut off or lags; run `discovery status`\n"
    )
