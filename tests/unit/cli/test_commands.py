"""Every client command: the request it sends and what it prints."""

import io
import json
import sys
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.api.schema.responses.services import ServiceView
from discovery.cli import main
from discovery.cli.root import group
from discovery.cli.services import kv
from discovery.cli.services.defaults import default_id
from discovery.client.http import Client
from harness.api import cluster_views
from harness.api.filled import filled

INSTANCE: dict[str, Any] = {
    "namespace": "default", "service": "web", "id": "web-0", "addresses": ["10.0.0.7"],
    "ports": [{"name": "http", "port": 8080, "protocol": "tcp"}], "hostname": "web-0", "weight": 1, "priority": 0,
    "dns_ttl": None, "tags": [], "meta": {}, "status": "ready",
    "lease": {"id": "00aa", "ttl": 10, "remaining": 9.98}, "created_revision": 41, "revision": 41,
    "dns": ["web.default.svc.cluster.local"],
}  # fmt: skip
EVENT = {
    "kind": "expired", "namespace": "default", "service": "web", "id": "web-0", "revision": 43,
    "time": "2026-11-24T12:00:00Z", "actor": "n1", "last_heartbeat": None, "detail": "", "planned": None,
}  # fmt: skip
MEMBERS = [
    cluster_views.member("n1", http="http://127.0.0.1:8500", applied=9),
    cluster_views.member("n2", raft="127.0.0.1:8301", role="leader", alive=False, last_contact_ms=12, applied=8),
]
CLUSTER = cluster_views.as_json(cluster_views.cluster(leader="n2", term=7, revision=44, members=MEMBERS))
NO_AGENTS = cluster_views.as_json(cluster_views.agents())
KEY = {"key": "config/a", "value_base64": "MQ==", "revision": 9, "create_revision": 3, "version": 2, "lease": None}
WEB_0 = "/api/v1/namespaces/default/services/web/instances/web-0"


def puts(server) -> list[Any]:
    return [request.json() for request in server.requests if request.method == "PUT"]


# command line | expected request | server response | expected output
ROWS: list[tuple[str, str, object, str]] = [
    ("register web -a 10.0.0.7 --id web-0", f"PUT {WEB_0}", INSTANCE, "instance   default/web/web-0"),
    ("register web -a 10.0.0.7 --id web-0 --lease 00aa --if-revision 3 --visible cluster",
     f"PUT {WEB_0}?lease=00aa&if_revision=3&visible=cluster", INSTANCE, "lease      00aa (10 s)"),
    ("register web -a 10.0.0.7 --id web-0 --ttl none", f"PUT {WEB_0}", INSTANCE | {"lease": None}, "none, permanent"),
    ("deregister web web-0", f"DELETE {WEB_0}", {}, ""),
    ("deregister web web-0 --lease 00aa", f"DELETE {WEB_0}?lease=00aa", {}, ""),
    ("heartbeat web web-0 --lease 00aa", f"PUT {WEB_0}/heartbeat?lease=00aa", {"ttl": 10, "remaining": 10},
     "renewed for 10 s"),
    ("deregister default/web/web-0", f"DELETE {WEB_0}", {}, ""),
    ("deregister default/web web-0 -n default", f"DELETE {WEB_0}", {}, ""),
    ("deregister web default/web/web-0", f"DELETE {WEB_0}", {}, ""),
    ("deregister Web.Default web-0", f"DELETE {WEB_0}", {}, ""),
    ("deregister web.default.svc.cluster.local. web-0", f"DELETE {WEB_0}", {}, ""),
    ("register default/web/web-0 --status NOT-READY", f"PUT {WEB_0}", INSTANCE, "default/web/web-0"),
    ("heartbeat default/web/web-0", f"PUT {WEB_0}/heartbeat", {"ttl": 10, "remaining": 10}, "renewed"),
    ("instances prod/web", "GET /api/v1/namespaces/prod/services/web/instances?service_address=true",
     {"instances": [INSTANCE], "revision": 4}, "INSTANCE"),
    ("events web", "GET /api/v1/events?service=web&marks=true", {"events": [EVENT]}, "expired"),
    ("events default/web/web-0", "GET /api/v1/events?namespace=default&service=web&marks=true",
     {"events": [EVENT]}, "expired"),
    ("kv del a", "DELETE /api/v1/kv/a", {"deleted": 1, "revision": 10}, "deleted 1"),
    ("members list", "GET /api/v1/agents", CLUSTER | NO_AGENTS, "n2      leader"),
    ("members ls", "GET /api/v1/agents", CLUSTER | NO_AGENTS, "n2      leader"),
    ("heartbeat web web-0", f"PUT {WEB_0}/heartbeat", {"ttl": None, "remaining": None}, "permanent"),
    ("services -n prod", "GET /api/v1/namespaces/prod/services",
     {"services": [{"name": "web", "instances": 3, "ready": 2, "braked": 0}], "revision": 4}, "web      3          2"),
    ("services", "GET /api/v1/namespaces/default/services",
     {"services": [{"name": "web", "instances": 9, "ready": 9, "braked": 4}], "revision": 4},
     "web      9          9      4"),
    ("services --strong --limit 1", "GET /api/v1/namespaces/default/services?consistency=strong&limit=1",
     {"services": [{"name": "web", "instances": 3, "ready": 2, "braked": 0}], "revision": 4, "next": "web"},
     "more entries follow; continue with --after web"),
    ("instances web --status ready --tag v2",
     "GET /api/v1/namespaces/default/services/web/instances?tag=v2&status=ready&service_address=true",
     {"instances": [INSTANCE], "revision": 4}, "default/web/web-0  10.0.0.7   http=8080  ready   00aa   10.0 s"),
    ("instances", "GET /api/v1/instances?service_address=true", {"instances": [], "revision": 4}, "INSTANCE"),
    ("resolve web.default.svc.cluster.local", "GET /api/v1/resolve?name=web.default.svc.cluster.local&type=A",
     {"rcode": "NOERROR", "answers": [{"name": "web.", "type": "A", "ttl": 5, "data": "10.0.0.7"}], "stale": False},
     "web. 5 IN A 10.0.0.7"),
    ("resolve web --from 10.1.0.2", "GET /api/v1/resolve?name=web&type=A&client=10.1.0.2",
     {"rcode": "NOERROR", "answers": [{"name": "web", "type": "A", "ttl": 5, "data": "10.1.0.7"}], "stale": False},
     "web 5 IN A 10.1.0.7"),
    ("events --service web --since 41", "GET /api/v1/events?service=web&since=41&marks=true", {"events": [EVENT]},
     "43        2026-11-24T12:00:00Z  expired  default/web/web-0  -               n1     -"),
    ("kv get a/b", "GET /api/v1/kv/a/b", b"the value", "the value"),
    ("kv get --strong a%?b", "GET /api/v1/kv/a%25%3Fb?consistency=strong", b"", ""),
    ("kv put a/b blue", "PUT /api/v1/kv/a/b", {"revision": 9}, "revision 9"),
    ("kv put a//+ü x --lease 00aa --if-revision 0", "PUT /api/v1/kv/a//%2B%C3%BC?lease=00aa&if_revision=0",
     {"revision": 9}, "revision 9"),
    ("kv delete a", "DELETE /api/v1/kv/a", {"deleted": 1, "revision": 10}, "deleted 1, revision 10"),
    ("kv delete a --prefix --yes", "DELETE /api/v1/kv/a?prefix=true",
     {"deleted": 4, "revision": 10}, "deleted 4"),
    ("kv list", "GET /api/v1/kv/?prefix=true", {"items": [KEY], "revision": 9}, "config/a  1      9         2"),
    ("members", "GET /api/v1/agents", CLUSTER | NO_AGENTS, "n2      leader    no     127.0.0.1:8301  -"),
    ("members add n1 --raft 10.0.0.1:8300", "POST /api/v1/cluster/members", CLUSTER, "n1 is now a voting member"),
    ("members add n4 --raft 10.0.0.1:8300 --wait 0", "POST /api/v1/cluster/members", CLUSTER, "added n4 as a learner"),
    ("members remove n1", "DELETE /api/v1/cluster/members/n1", {}, "removed n1 from the cluster"),
    ("leader", "GET /api/v1/cluster", CLUSTER, "n2"),
    ("leader --to n2", "POST /api/v1/cluster/leader", CLUSTER, "n2"),
]  # fmt: skip


@pytest.mark.parametrize(("line", "request_line", "response", "printed"), ROWS, ids=[row[0] for row in ROWS])
def test_command_sends_request_and_prints_result(
    cli, server, line: str, request_line: str, response: object, printed: str
) -> None:
    server.respond_with((200, response))
    result = cli(*line.split())
    assert result.exit_code == 0, result.output
    assert f"{server.requests[-1].method} {server.requests[-1].path}" == request_line
    assert printed in result.output


@pytest.mark.parametrize(
    "line",
    [
        "members --server {url} --json remove n1",
        "--server {url} --timeout 1m30s members remove n1 --json",
        "--json --server={url} members --timeout 9 remove n1",
    ],
)
def test_connection_options_before_a_command_reach_it(cli, server, second_server, line: str) -> None:
    """An ignored ``--server`` would remove the member from the cluster in DISCOVERY_SERVER instead."""
    result = cli(*line.format(url=second_server.url).split())
    assert (result.stdout, server.requests) == ('{"removed": "n1"}\n', [])
    assert [request.method for request in second_server.requests] == ["DELETE"]


def test_version_and_help_commands_equal_their_flags(cli) -> None:
    assert cli("version").stdout == cli("--version").stdout
    for words in ([], ["kv"], ["kv", "put"]):
        assert cli("help", *words).stdout == cli(*words, "--help").stdout != ""
    assert "No such command 'x'" in cli("help", "kv", "x").stderr


@pytest.mark.parametrize(
    ("since", "revisions"), [("10m", [3]), ("1h30m", [2, 3]), ("30d", [1, 2, 3]), ("2999-01-01T00:00Z", [])]
)
def test_events_since_a_duration_or_time_filters_by_age(cli, server, since: str, revisions: list[int]) -> None:
    times = [(datetime.now(UTC) - timedelta(seconds=age_s)).isoformat() for age_s in (86_400, 3600, 0)]
    server.respond_with((200, {"events": [EVENT | {"revision": n, "time": at} for n, at in enumerate(times, 1)]}))
    events = json.loads(cli("events", "--since", since, "--json").stdout)["events"]
    assert [event["revision"] for event in events] == revisions
    assert server.requests[0].path == "/api/v1/events?marks=true"


def test_events_of_marks_are_in_the_table_but_apart_for_scripts(cli, server) -> None:
    mark = EVENT | {"kind": "suspect", "suspect": "port", "detail": "its port has closed"}
    server.respond_with((200, {"events": [mark, EVENT]}), (200, {"events": [mark, EVENT]}))

    assert "its port has closed" in cli("events").stdout
    assert json.loads(cli("events", "--json").stdout) == {"events": [EVENT], "marks": [mark]}


STALE = {"X-Registry-Staleness-Ms": "254000"}
STALE_WARNING = (
    "warning: this is the state of 254 s ago, because the server is cut off or lags; run `discovery status`\n"
)
ANSWER = {"name": "a.", "type": "A", "ttl": 5, "data": "10.0.0.7"}


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("overlay list", {"hosts": []}),
        ("instances web", {"instances": [INSTANCE], "revision": 4}),
        ("events --json", {"events": [EVENT]}),
        ("resolve a.", {"rcode": "NOERROR", "answers": [ANSWER], "stale": True}),
    ],
)
def test_command_warns_if_the_server_is_stale(cli, server, line: str, body: object) -> None:
    server.respond_with((200, body, STALE))

    result = cli(*line.split())

    assert result.exit_code == 0
    assert result.stderr == STALE_WARNING


def test_command_with_several_requests_warns_once_of_a_stale_server(cli, server) -> None:
    server.respond_with(
        (200, filled(ServiceView, {"dns": INSTANCE["dns"]}), STALE),
        (200, {"rcode": "NOERROR", "answers": [ANSWER], "stale": True}, STALE),
    )

    result = cli("resolve", "default/web")

    assert len(server.requests) == 2
    assert result.stderr == STALE_WARNING


def test_usual_lag_gets_no_warning(cli, server) -> None:
    server.respond_with((200, {"hosts": []}, {"X-Registry-Staleness-Ms": "1999"}))

    assert cli("overlay", "list").stderr == ""


def test_resolve_escapes_control_characters_from_an_old_server(cli, server) -> None:
    answer = {"name": "a.", "type": "TXT", "ttl": 5, "data": '"a=\x1b[31m\nü"'}
    server.respond_with((200, {"rcode": "NOERROR", "answers": [answer], "stale": False}))
    assert cli("resolve", "a.", "txt").stdout == 'a. 5 IN TXT "a=\\x1b[31m\\nü"\n'


def test_non_utf8_arguments_are_sent_unchanged(cli, server) -> None:
    """A value may contain any bytes, and the server reports an invalid name."""
    server.respond_with((200, {"revision": 9}))
    assert cli("kv", "put", "a\udcff", "b\udcff").exit_code == 0
    assert (server.requests[-1].path, server.requests[-1].body) == ("/api/v1/kv/a%FF", b"b\xff")
    server.respond_with((400, {"detail": "must be UTF-8"}))
    assert cli("instances", "web", "--tag", "\udcff").exit_code == 1
    assert server.requests[-1].path.endswith("?tag=%FF&service_address=true")
    assert cli("register", "web", "-a", "10.0.0.7", "--tag", "\udcff").exit_code == 1
    assert b'["\xff"]' in server.requests[-1].body


def test_characters_missing_from_the_terminal_encoding_are_escaped(server, monkeypatch: pytest.MonkeyPatch) -> None:
    server.respond_with((200, {"items": [KEY | {"value_base64": "eHh4" * 30}], "revision": 9}))
    screen = io.TextIOWrapper(io.BytesIO(), "latin-1")
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setattr(sys, "argv", ["discovery", "kv", "list", "--server", server.url])
    with pytest.raises(SystemExit) as end:
        main()
    assert end.value.code == 0
    screen.seek(0)
    assert "xxx\\u2026" in screen.read()


def test_kv_delete_falls_back_to_batches(cli, server) -> None:
    server.respond_with(
        (413, {"title": "Too large"}),
        (200, {"deleted": 10_000, "revision": 10, "more": True}),
        (200, {"deleted": 7, "revision": 11, "more": False}),
    )
    assert cli("kv", "delete", "a", "--prefix", "--yes").stdout == "deleted 10007, revision 11\n"
    assert len(server.requests) == 3


JSON_ROWS = [
    ("register web -a 10.0.0.7 --id web-0", INSTANCE),
    ("heartbeat web web-0", {"ttl": 10, "remaining": 10}),
    ("services", {"services": [], "revision": 4}),
    ("instances web", {"instances": [INSTANCE | {"added_later": 1}], "revision": 4}),
    ("resolve web", {"rcode": "NOERROR", "answers": [ANSWER | {"added_later": 1}], "stale": False}),
    ("events", {"events": [EVENT | {"added_later": 1}], "marks": []}),
    ("kv put a 1", {"revision": 9}),
    ("kv delete a", {"deleted": 0, "revision": 9}),
    ("kv list", {"items": [KEY], "revision": 9}),
]


@pytest.mark.parametrize(("line", "response"), JSON_ROWS, ids=[row[0] for row in JSON_ROWS])
def test_json_prints_the_server_response_on_one_line(cli, server, line: str, response: dict[str, object]) -> None:
    response = response | {"added_later": True}
    server.respond_with((200, response))
    result = cli(*line.split(), "--json")
    assert json.loads(result.stdout) == response
    assert result.stdout.count("\n") == 1


def test_kv_get_json_includes_the_header_fields(cli, server) -> None:
    headers = {"X-Key-Revision": "9", "X-Key-Create-Revision": "3", "X-Key-Version": "2"}
    server.respond_with((200, b"1", headers))
    assert json.loads(cli("kv", "get", "config/a", "--json").stdout) == KEY


def test_members_and_leader_json(cli, server) -> None:
    server.respond_with((200, CLUSTER), (403, {}), (200, CLUSTER))
    assert json.loads(cli("members", "--json").stdout) == {"members": CLUSTER["members"]}
    assert json.loads(cli("leader", "--json").stdout) == {"leader": "n2", "term": 7}


def test_register_sends_all_options(cli, server) -> None:
    server.respond_with((201, INSTANCE))
    line = (
        "register web -a 10.0.0.7 -a fd00::7 -p http=8080 -p dns=53/UDP -p 9 --ttl 1500ms --hostname h --weight 0 "
        "--priority 2 --dns-ttl 5 --tag v2 --tag blue --meta version=2.1 --meta x=a=b --status not_ready --id web-0"
    )
    assert cli(*line.split()).exit_code == 0
    assert puts(server)[0] == {
        "addresses": ["10.0.0.7", "fd00::7"],
        "ports": [
            {"name": "http", "port": 8080, "protocol": "tcp"},
            {"name": "dns", "port": 53, "protocol": "udp"},
            {"port": 9, "protocol": "tcp"},
        ],
        "ttl": 1.5, "hostname": "h", "weight": 0, "priority": 2, "dns_ttl": 5, "tags": ["v2", "blue"],
        "meta": {"version": "2.1", "x": "a=b"}, "status": "not_ready",
    }  # fmt: skip


def test_register_accepts_an_address_on_a_network(cli, server) -> None:
    server.respond_with((201, INSTANCE | {"addresses": ["10.0.0.7", "fd00::7"], "networks": [None, "blue"]}))
    result = cli("register", "web", "-a", "10.0.0.7", "-a", "fd00::7@blue", "--id", "web-0")
    assert puts(server)[0]["addresses"] == ["10.0.0.7", {"address": "fd00::7", "network": "blue"}]
    assert "10.0.0.7,fd00::7@blue" in result.output
    assert "has no network name" in cli("register", "web", "-a", "10.0.0.7@").output


def test_register_sends_null_ttl_or_the_joined_lease(cli, server) -> None:
    server.respond_with((201, INSTANCE))
    cli("register", "web", "-a", "10.0.0.7", "--ttl", "None")
    cli("register", "web", "-a", "10.0.0.7", "--join", "00aa")
    assert puts(server)[0]["ttl"] is None
    assert "ttl" not in puts(server)[1]
    assert puts(server)[1]["lease"] == "00aa"


def test_default_id_is_the_host_name_and_first_port() -> None:
    assert default_id([{"port": 8080}], "Web_1.example.org") == "web-1-8080"
    assert default_id([], "web-1") == "web-1"
    assert len(default_id([{"port": 8080}], "h" * 64)) == 63
    assert default_id([{"port": 8080}], "___") == "host-8080"


@pytest.mark.parametrize("source", ["--file -", "-"])
def test_kv_put_reads_the_value_from_stdin(cli, server, source: str) -> None:
    server.respond_with((200, {"revision": 9}))
    assert cli("kv", "put", "a", *source.split(), input=b"\x00\xff").exit_code == 0
    assert server.requests[0].body == b"\x00\xff"


def test_kv_list_shows_the_size_of_a_binary_value(cli, server) -> None:
    server.respond_with((200, {"items": [KEY | {"value_base64": "/w=="}], "revision": 9}))
    assert "(1 bytes)" in cli("kv", "list").stdout


def test_validation_error_names_the_field_on_stderr_and_exits_1(cli, server) -> None:
    error = {"field": "weight", "rule": "must be 0..65535", "value": 70000}
    server.respond_with((400, {"detail": "a field breaks a rule", "errors": [error]}))
    result = cli("register", "web", "-a", "10.0.0.7", "--weight", "70000")
    assert result.exit_code == 1
    assert result.stdout == ""
    assert "weight: must be 0..65535 (got 70000)" in result.stderr


def test_unreachable_server_is_named_and_exits_1() -> None:
    result = CliRunner().invoke(group, ["services", "--server", "http://127.0.0.1:1"])
    assert result.exit_code == 1
    assert "http://127.0.0.1:1: Connection refused" in result.stderr


def test_write_not_yet_visible_in_dns_prints_a_warning(cli, server) -> None:
    server.respond_with((204, {}, {"X-Registry-Visible": "false", "X-Registry-Missing": "n3"}))
    result = cli("deregister", "web", "web-0")
    assert result.exit_code == 0
    assert "does not show it everywhere yet" in result.stderr
    assert "not yet visible on n3" in result.stderr


@pytest.mark.parametrize("rcode", ["NXDOMAIN", "NOERROR"])
def test_resolve_exits_1_for_an_empty_answer(cli, server, rcode: str) -> None:
    server.respond_with((200, {"rcode": rcode, "answers": [], "stale": False}), (404, {}))
    result = cli("resolve", "nothing")
    assert result.exit_code == 1
    assert rcode in result.stderr


def test_leader_exits_1_without_a_leader(cli, server) -> None:
    server.respond_with((200, CLUSTER | {"leader": None}))
    result = cli("leader")
    assert (result.exit_code, result.stdout) == (1, "")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("deregister default/web", "names no instance"),
        ("deregister prod/web/a -n default", "--namespace is 'default'"),
        ("deregister prod/web/a b", "two instance ids"),
        ("deregister a//b", "NAMESPACE/SERVICE/ID"),
        ("service show default/web/web-0", "use 'default/web'"),
        ("drain", "SERVICE --all"),
        ("drain web", "exactly one of ID, --all, and --host or --address"),
        ("maintenance on web web-0 --all", "exactly one of"),
        ("service set web", "at least one setting"),
        ("service set web --dns-ttl 1 --unset dns-ttl", "both set and unset"),
        ("events --since soon", "must be a revision, a duration"),
        ("register web --check-interval 5s", "needs --check-http"),
        ("kv export consul/kv/", "--consul"),
        ("register web -a 10.0.0.7 -p http", "use NAME=N"),
        ("register web -a 10.0.0.7 --ttl soon", "must be a duration"),
        ("register web -a 10.0.0.7 --meta x", "KEY=VALUE"),
        ("services --server ftp://x", "--server"),
        ("services --token-file /nonexistent", "/nonexistent: cannot be read"),
        ("kv put a", "give either a VALUE or --file"),
        ("kv put a b --file -", "give either a VALUE or --file"),
        ("nothing", "No such command"),
        ("run web -a 10.0.0.7", "CMD"),
        ("run web! -a 10.0.0.7 -- true", "service"),
        ("run web -a 10.0.0 -- true", "an IPv6 address or a host name"),
        ("run web -a 10.0.0.7 --ttl 0.5 -- true", "must be 1 s to 24 h"),
        ("run web -a 10.0.0.7 -p http=70000 -- true", "1..65535"),
    ],
)
def test_usage_error_exits_2_with_an_explanation(cli, server, line: str, message: str) -> None:
    result = cli(*line.split())
    assert result.exit_code == 2, result.output
    assert message in result.stderr
    assert server.requests == []


def test_multiple_servers_by_flag_or_comma(server) -> None:
    server.respond_with((200, CLUSTER))
    by_flag = CliRunner().invoke(group, ["leader", "--server", "http://127.0.0.1:1", "--server", server.url])
    by_comma = CliRunner().invoke(group, ["leader"], env={"DISCOVERY_SERVER": f"http://127.0.0.1:1,{server.url}"})
    assert (by_flag.stdout, by_comma.stdout) == ("n2\n", "n2\n")


def test_token_file_is_sent_as_bearer(cli, server, tmp_path) -> None:
    (tmp_path / "token").write_text("secret\n")
    server.respond_with((200, CLUSTER))
    cli("leader", "--token-file", str(tmp_path / "token"))
    assert server.requests[0].headers["Authorization"] == "Bearer secret"


@pytest.mark.parametrize("name", sorted(group.commands))
def test_every_command_has_help(name: str) -> None:
    result = CliRunner().invoke(group, [name, "--help"])
    assert result.exit_code == 0
    assert group.commands[name].help


def test_401_names_the_token_option_or_the_empty_token_file(cli, server, tmp_path) -> None:
    server.respond_with((401, {"detail": "a token is required"}))
    assert "\nhint: pass a valid token with --token-file" in cli("services").stderr
    file = tmp_path / "token"
    file.write_text("\n")
    result = cli("services", "--token-file", str(file))
    assert result.exit_code == 1
    assert f"\nhint: the token file {file} is empty" in result.stderr


@pytest.mark.parametrize("line", ["status", "instances", "explain web --skip-resolver"])
def test_edge_that_cannot_verify_its_own_token_points_to_a_revocation(cli, server, tmp_path, line: str) -> None:
    (token := tmp_path / "token").write_text("joined-edge-e1.secret")
    server.respond_with((503, {"detail": "cannot verify the token: this node is not in sync with a leader"}))

    assert "the token of this edge was revoked" in cli(*line.split(), "--token-file", str(token)).output


def test_deletion_does_not_reuse_the_connection_that_waited_for_the_user(server, monkeypatch):
    server.respond_with((200, {"items": [KEY | {"key": "a/b"}], "revision": 9}))
    monkeypatch.setattr("discovery.cli.common.confirmation.ask", lambda *_, **__: True)
    with Client([server.url]) as client:
        kv._confirm("a/", "a/", False, client)
        client.write("DELETE", "/api/v1/kv/a/")
    listing, deletion = server.requests
    assert deletion.port != listing.port
