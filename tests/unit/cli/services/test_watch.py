"""``discovery watch``: each complete batch is delivered once, across failovers."""

import base64
import json
import time
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.services import SettingsView
from discovery.base.reserved_keys import kv_entry
from discovery.cli.root import group
from discovery.client import watch
from discovery.client.http import Client
from discovery.client.watch import Watch, WatchRejected
from harness.api.filled import filled

COMPACTED = (410, {"title": "Revision compacted", "detail": "revision 3 was compacted", "status": 410})
BUSY = (503, {"title": "Unavailable", "detail": "this node is at revision 2", "status": 503})
HISTORY = {"X-Registry-History": "h1"}


class Enough(Exception):
    """Stops a watch once the test has received what it needs."""


def put(revision: int, key: str, more: bool = False) -> dict[str, Any]:
    change = {"kind": "put", "revision": revision, "resource": "key", "key": key, "value_base64": "MQ==", "lease": None}
    return {**change, "more": True} if more else change


def marker(kind: str, revision: int) -> dict[str, Any]:
    return {"kind": kind, "revision": revision}


def stream(*messages: Mapping[str, Any], rest: bytes = b"") -> tuple[int, bytes, dict[str, str]]:
    """Return a server response that ends after these messages."""
    return 200, b"".join(json.dumps(message).encode() + b"\n" for message in messages) + rest, HISTORY


class Reader:
    """A batch handler that stops the watch after ``enough`` batches."""

    def __init__(self, enough: int) -> None:
        self.enough = enough
        self.batches: list[list[tuple[int, Any]]] = []

    def __call__(self, batch: Sequence[tuple[bytes, Mapping[str, Any]]]) -> None:
        self.batches.append([(message["revision"], message.get("key", message["kind"])) for _, message in batch])
        if len(self.batches) == self.enough:
            raise Enough

    def run(self, servers: list[str], since: int | None = None) -> list[float]:
        """Watch until enough batches have arrived, and return the retry delays."""
        pauses: list[float] = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("discovery.client.watch.time", SimpleNamespace(sleep=pauses.append, monotonic=time.monotonic))
            with pytest.raises(Enough):
                Watch(Client(servers), {"key_prefix": ""}, since, self).run()
        return pauses


def queries(server: Any) -> list[str]:
    return [request.path.partition("?")[2] for request in server.requests]


def test_watch_resumes_after_the_last_complete_batch(server: Any) -> None:
    server.respond_with(
        stream(put(1, "a"), put(2, "b", more=True), put(2, "c"), put(3, "d", more=True)),
        stream(put(3, "d", more=True), put(3, "e"), marker("synced", 3)),
    )
    reader = Reader(4)
    reader.run([server.url])
    assert reader.batches == [[(1, "a")], [(2, "b"), (2, "c")], [(3, "d"), (3, "e")], [(3, "synced")]]
    assert queries(server) == ["key_prefix=", "key_prefix=&since=2&history=h1"]


def test_watch_discards_a_partial_line(server: Any) -> None:
    server.respond_with(stream(put(1, "a"), rest=b'{"kind": "put", "revi'), stream(put(2, "b")))
    reader = Reader(2)
    reader.run([server.url])
    assert reader.batches == [[(1, "a")], [(2, "b")]]


def test_watch_resumes_on_the_next_server(server: Any, second_server: Any) -> None:
    server.respond_with(stream(put(1, "a"), marker("progress", 9), {**marker("end", 9), "reason": "shutdown"}), BUSY)
    second_server.respond_with(stream(put(12, "b")))
    reader = Reader(3)
    assert reader.run([server.url, second_server.url]) == []
    assert [batch[0][0] for batch in reader.batches] == [1, 9, 12]
    assert queries(second_server) == ["key_prefix=&since=9&history=h1"]


def test_watch_backs_off_while_no_server_is_available(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "RETRY_S_MAX", 0.3)
    server.respond_with(stream(put(1, "a")), BUSY, BUSY, BUSY, BUSY, stream(put(2, "b")))
    reader = Reader(2)
    assert reader.run([server.url]) == [0.1, 0.2, 0.3, 0.3]


def test_watch_stops_when_its_revision_is_compacted(server: Any) -> None:
    server.respond_with(stream(put(3, "a")), COMPACTED)
    reader = Reader(9)
    with pytest.raises(WatchRejected) as rejection:
        Watch(Client([server.url], "secret"), {}, None, reader).run()
    assert rejection.value.response.status == 410
    assert server.requests[0].headers["Authorization"] == "Bearer secret"


def test_watch_stops_on_an_output_error_without_reconnecting(server: Any) -> None:
    """With ``discovery watch | head -1``, treating the broken pipe as a server error would reconnect forever."""

    def gone(batch: object) -> None:
        raise BrokenPipeError

    server.respond_with(stream(put(3, "a")), COMPACTED)
    with pytest.raises(BrokenPipeError):
        Watch(Client([server.url]), {}, None, gone).run()
    assert len(server.requests) == 1


WEB_0 = {
    "namespace": "default", "service": "web", "id": "web-0", "addresses": ["10.0.0.7"], "status": "ready",
    "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}],
}  # fmt: skip
OF_WEB = {"namespace": "default", "service": "web"}


@pytest.mark.parametrize(
    ("line", "query", "change", "printed"),
    [
        ("web", "namespace=default&service=web",
         {**marker("put", 7), "resource": "instance", **OF_WEB, "id": "web-0", "instance": filled(InstanceView, WEB_0)},
         "       7  put     default/web/web-0  10.0.0.7  http=8080  ready"),
        ("web -n prod --since 4", "namespace=prod&service=web&since=4",
         {**marker("delete", 7), "resource": "instance", **OF_WEB, "id": "web-0", "reason": "expired"},
         "       7  delete  default/web/web-0  expired"),
        ("-n default", "namespace=default",
         {**marker("put", 7), "resource": "service", **OF_WEB, "settings": filled(SettingsView, {})},
         "       7  put     default/web  settings"),
        ("", "", marker("synced", 7), ""),
        ("--key-prefix config/", "key_prefix=config%2F",
         {**put(7, "config/a\x1b"), "value_base64": "aGk="}, "       7  put     config/a\\x1b  hi"),
    ],
)  # fmt: skip
def test_watch_command_sends_query_and_prints_changes(
    cli: Any, server: Any, line: str, query: str, change: dict[str, Any], printed: str
) -> None:
    server.respond_with(stream(change), COMPACTED)
    result = cli("watch", *line.split())
    assert (result.stdout.strip("\n"), result.exit_code) == (printed, 1)
    assert "revision 3 was compacted (410 from" in result.stderr
    assert queries(server)[0] == query


def test_watch_json_prints_the_server_lines(cli: Any, server: Any) -> None:
    server.respond_with(stream(put(7, "a"), marker("synced", 7)), COMPACTED)
    result = cli("watch", "--key-prefix", "a", "--json")
    assert [json.loads(line) for line in result.stdout.splitlines()] == [put(7, "a"), marker("synced", 7)]


def test_watch_exits_1_if_no_server_is_available_at_first(cli: Any, server: Any) -> None:
    server.respond_with(BUSY)
    result = cli("watch", "web")
    assert result.exit_code == 1
    assert "this node is at revision 2 (503 from" in result.stderr


def test_watch_rejects_a_service_with_a_key_prefix() -> None:
    result = CliRunner().invoke(group, ["watch", "web", "--key-prefix", "a"])
    assert (result.exit_code, "--key-prefix cannot be combined" in result.stderr) == (2, True)


def test_watch_of_consul_keys_shows_their_names_values_and_flags(cli, server) -> None:
    stored = base64.b64encode(kv_entry.KVEntry(b"blue", flags=7).encoded()).decode()
    put = {"kind": "put", "resource": "key", "revision": 4, "key": "consul/kv/a/50%25", "value_base64": stored}
    lines = [put, {"kind": "synced", "revision": 4}]
    server.respond_with((200, b"".join(json.dumps(line).encode() + b"\n" for line in lines)), (403, {}))

    change = json.loads(cli("watch", "--consul", "--key-prefix", "a/", "--json").stdout.splitlines()[0])

    assert "key_prefix=consul%2Fkv%2Fa%2F" in server.requests[0].path
    assert change == put | {"key": "a/50%", "value_base64": "Ymx1ZQ==", "flags": 7}
