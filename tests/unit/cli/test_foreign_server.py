"""Commands whose ``--server`` is another program, or a newer release."""

import pytest

from harness.fakes import http_server

COMMANDS = ["deregister web a", "kv get color", "kv put color blue", "kv delete color", "instances web", "explain web"]


@pytest.mark.parametrize("status", [200, 204, 404])
@pytest.mark.parametrize("command", COMMANDS)
def test_response_of_another_program_is_no_result(cli, server, command, status):
    server.is_foreign = True
    server.respond_with((status, b"<html>Welcome</html>"))
    result = cli(*command.split())
    assert result.exit_code == 1
    assert f"{server.url}: it is not a discovery server" in result.output
    assert "Welcome" not in result.output
    assert "not registered" not in result.output


@pytest.mark.parametrize(("status", "outcome"), [(200, "its outcome is unknown"), (404, "was not applied")])
def test_write_to_another_program_says_what_is_known(cli, server, status, outcome):
    """A proxy that removes the headers has passed the write on."""
    server.is_foreign = True
    server.respond_with((status, b""))
    assert outcome in cli("kv", "put", "color", "blue").stderr


@pytest.mark.parametrize("status", [401, 403, 413, 502])
def test_refusal_of_a_proxy_is_shown(cli, server, status):
    server.is_foreign = True
    server.respond_with((status, b""))
    assert str(status) in cli("kv", "get", "color").stderr


def test_next_server_gets_the_request(cli, server):
    server.respond_with((200, b"blue"))
    with http_server.server() as other:
        other.is_foreign = True
        other.respond_with((404, b"404 page not found"))
        result = cli("kv", "get", "color", "--server", other.url, "--server", server.url)
    assert result.stdout.strip() == "blue"
