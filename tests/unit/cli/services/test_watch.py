"""``discovery watch``: whole groups once, over servers in turn, and how it ends."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from discovery.client import watch as follow_module
from discovery.client.watch import Watch, WatchRejected

COMPACTED = (410, {"title": "Revision compacted", "detail": "revision 3 was compacted", "status": 410})
BUSY = (503, {"title": "Unavailable", "detail": "this node is at revision 2", "status": 503})
HISTORY = {"X-Registry-History": "h1"}


class Enough(Exception):
    """A test has seen what it waited for."""


def put(revision: int, key: str, more: bool = False) -> dict[str, Any]:
    told = {"kind": "put", "revision": revision, "resource": "key", "key": key, "value_base64": "MQ==", "lease": None}
    return {**told, "more": True} if more else told


def note(kind: str, revision: int) -> dict[str, Any]:
    return {"kind": kind, "revision": revision}


def stream(*told: Mapping[str, Any], rest: bytes = b"") -> tuple[int, bytes, dict[str, str]]:
    """An answer of a server that breaks off after these objects."""
    return 200, b"".join(json.dumps(one).encode() + b"\n" for one in told) + rest, HISTORY


class Reader:
    """Takes groups until so many have come."""

    def __init__(self, enough: int) -> None:
        self.enough = enough
        self.groups: list[list[tuple[int, Any]]] = []

    def __call__(self, group: Sequence[tuple[bytes, Mapping[str, Any]]]) -> None:
        self.groups.append([(told["revision"], told.get("key", told["kind"])) for _, told in group])
        if len(self.groups) == self.enough:
            raise Enough

    def run(self, servers: list[str], since: int | None = None) -> list[float]:
        """Follow until it is enough; the pauses that it made."""
        pauses: list[float] = []
        with pytest.raises(Enough):
            Watch(servers, "", {"key_prefix": ""}, since, self, pauses.append).run()
        return pauses


def asked(server: Any) -> list[str]:
    return [one.path.partition("?")[2] for one in server.asked]


def test_what_breaks_off_goes_on_after_the_last_whole_group(server: Any) -> None:
    server.respond_with(
        stream(put(1, "a"), put(2, "b", more=True), put(2, "c"), put(3, "d", more=True)),
        stream(put(3, "d", more=True), put(3, "e"), note("synced", 3)),
    )
    reader = Reader(4)
    reader.run([server.url])
    assert reader.groups == [[(1, "a")], [(2, "b"), (2, "c")], [(3, "d"), (3, "e")], [(3, "synced")]]
    assert asked(server) == ["key_prefix=", "key_prefix=&since=2&history=h1"]


def test_half_a_line_is_no_object(server: Any) -> None:
    server.respond_with(stream(put(1, "a"), rest=b'{"kind": "put", "revi'), stream(put(2, "b")))
    reader = Reader(2)
    reader.run([server.url])
    assert reader.groups == [[(1, "a")], [(2, "b")]]


def test_the_next_server_goes_on_where_the_first_ended(server: Any, second_server: Any) -> None:
    server.respond_with(stream(put(1, "a"), note("progress", 9), {**note("end", 9), "reason": "shutdown"}), BUSY)
    second_server.respond_with(stream(put(12, "b")))
    reader = Reader(3)
    assert reader.run([server.url, second_server.url]) == []
    assert [group[0][0] for group in reader.groups] == [1, 9, 12]
    assert asked(second_server) == ["key_prefix=&since=9&history=h1"]


def test_while_no_server_answers_it_waits_ever_longer(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow_module, "RETRY_S_MAX", 1.0)
    server.respond_with(stream(put(1, "a")), BUSY, BUSY, BUSY, BUSY, stream(put(2, "b")))
    reader = Reader(2)
    assert reader.run([server.url]) == [0.4, 0.8, 1.0, 1.0]


def test_what_was_compacted_ends_it(server: Any) -> None:
    server.respond_with(stream(put(3, "a")), COMPACTED)
    reader = Reader(9)
    with pytest.raises(WatchRejected) as refusal:
        Watch([server.url], "secret", {}, None, reader).run()
    assert refusal.value.response.status == 410
    assert server.asked[0].headers["Authorization"] == "Bearer secret"


def test_a_reader_that_has_gone_ends_it_and_no_server_is_asked_again(server: Any) -> None:
    def gone(group: object) -> None:
        raise BrokenPipeError

    server.respond_with(stream(put(3, "a")), COMPACTED)
    with pytest.raises(BrokenPipeError):
        Watch([server.url], "", {}, None, gone).run()
    assert len(server.asked) == 1


WEB_0 = {
    "namespace": "default", "service": "web", "id": "web-0", "addresses": ["10.0.0.7"], "status": "ready",
    "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
}  # fmt: skip
OF_WEB = {"namespace": "default", "service": "web"}


@pytest.mark.parametrize(
    ("line", "query", "told", "printed"),
    [
        ("web", "namespace=default&service=web",
         {**note("put", 7), "resource": "instance", **OF_WEB, "id": "web-0", "instance": WEB_0},
         "       7  put     default/web/web-0  10.0.0.7  http=8080  ready"),
        ("web -n prod --since 4", "namespace=prod&service=web&since=4",
         {**note("delete", 7), "resource": "instance", **OF_WEB, "id": "web-0", "reason": "expired"},
         "       7  delete  default/web/web-0  expired"),
        ("-n default", "namespace=default",
         {**note("put", 7), "resource": "service", **OF_WEB, "settings": {}},
         "       7  put     default/web  settings"),
        ("", "", note("synced", 7), ""),
        ("--key-prefix config/", "key_prefix=config%2F",
         {**put(7, "config/a\x1b"), "value_base64": "aGk="}, "       7  put     config/a\\x1b  hi"),
    ],
)  # fmt: skip
def test_what_it_asks_for_and_prints(
    cli: Any, server: Any, line: str, query: str, told: dict[str, Any], printed: str
) -> None:
    server.respond_with(stream(told), COMPACTED)
    result = cli("watch", *line.split())
    assert (result.stdout.strip("\n"), result.exit_code) == (printed, 1)
    assert "revision 3 was compacted (410 from" in result.stderr
    assert asked(server)[0] == query


def test_json_is_what_the_server_sends(cli: Any, server: Any) -> None:
    server.respond_with(stream(put(7, "a"), note("synced", 7)), COMPACTED)
    result = cli("watch", "--key-prefix", "a", "--json")
    assert [json.loads(line) for line in result.stdout.splitlines()] == [put(7, "a"), note("synced", 7)]


def test_no_server_from_the_beginning_ends_with_1_and_says_why(cli: Any, server: Any) -> None:
    server.respond_with(BUSY)
    result = cli("watch", "web")
    assert result.exit_code == 1
    assert "answered 503: this node is at revision 2" in result.stderr


def test_services_and_keys_are_not_watched_together() -> None:
    result = CliRunner().invoke(group, ["watch", "web", "--key-prefix", "a"])
    assert (result.exit_code, "--key-prefix watches keys" in result.stderr) == (2, True)
