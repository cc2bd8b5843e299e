"""``discovery service set --allow-from``."""

import json
import shlex
from typing import Any

import pytest

from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.base.model import Service, ServiceRecord

RECORD = ServiceRecord(Service("default", "api", allow_from=("default/web", "ops/*")), 1, 1, 1)
CURRENT = json.loads(encode(views.service("default", "api", RECORD, (0, 0), 0, "local")))
AT_OLD_EDGE = {name: value for name, value in CURRENT.items() if name != "allow_from"}


@pytest.mark.parametrize(
    ("arguments", "callers"),
    [
        ("set api --allow-from db", ["default/db"]),
        ("set shop/api --allow-from 'DB, ops/*' --allow-from db.default", ["shop/db", "ops/*", "default/db"]),
        ("set api --dns-ttl 3", ["default/web", "ops/*"]),
        ("split api --clear", ["default/web", "ops/*"]),
        ("set api --unset allow-from", []),
        ("set api --unset all", []),
        ("set api --unset all --allow-from db", ["default/db"]),
    ],
)
def test_list_is_replaced_kept_or_cleared(cli: Any, server: Any, arguments: str, callers: list[str]) -> None:
    server.respond_with((200, CURRENT))
    assert cli("service", *shlex.split(arguments)).exit_code == 0
    assert server.requests[-1].json()["allow_from"] == callers


@pytest.mark.parametrize(
    ("text", "message"), [("", "must not be empty"), (",", "--unset allow-from"), ("*", "name each namespace")]
)
def test_invalid_caller_is_a_usage_error(cli: Any, server: Any, text: str, message: str) -> None:
    result = cli("service", "set", "api", "--allow-from", text)
    assert (result.exit_code, message in result.stderr, server.requests) == (2, True, [])


@pytest.mark.parametrize("option", ["--allow-from=db", "--unset=all", "--dns-ttl=2"])
def test_server_that_omits_a_setting_gets_no_write_that_would_drop_it(cli: Any, server: Any, option: str) -> None:
    server.respond_with((200, AT_OLD_EDGE))
    result = cli("service", "set", "api", option)
    assert result.exit_code == 1
    assert "missing required field `allow_from`" in result.stderr
    assert [request.method for request in server.requests] == ["GET"]


def test_replacing_the_list_names_the_callers_that_lose_access(cli: Any, server: Any) -> None:
    server.respond_with((200, CURRENT), (200, CURRENT | {"allow_from": ["default/*"]}))
    result = cli("service", "set", "api", "--allow-from", "default/*")
    assert "removed ops/* from allow_from" in result.stderr
    assert "discovery service set default/api --allow-from 'default/*,ops/*'" in result.stderr


def test_show_lists_the_callers(cli: Any, server: Any) -> None:
    server.respond_with((200, CURRENT))
    assert ["allow_from", "default/web,ops/*"] in map(str.split, cli("service", "show", "api").stdout.splitlines())
