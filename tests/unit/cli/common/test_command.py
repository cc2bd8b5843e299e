"""Help output of all commands, and errors as JSON."""

import json
import re
import string
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from discovery.cli.common.command import Command
from discovery.cli.root import group


def walk(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Command]]:
    yield path.strip(), command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk(subcommand, f"{path} {name}")


COMMANDS = dict(walk(group))
GROUPS = [path for path, command in COMMANDS.items() if isinstance(command, click.Group)]
WITH_HELP = [path for path, command in COMMANDS.items() if command.add_help_option]


def help_of(path: str) -> str:
    result = CliRunner().invoke(group, [*path.split(), "--help"], terminal_width=78)
    assert result.exit_code == 0, result.output
    return result.stdout


def sections(text: str) -> dict[str, list[str]]:
    """Return the first flag or command name of each entry, by heading."""
    blocks = re.findall(r"^([A-Z][^\n]*):\n((?:  [^\n]*\n)+)", text, re.M)
    return {heading: re.findall(r"^  ([^\s,]+)", block, re.M) for heading, block in blocks}


@pytest.mark.parametrize("path", GROUPS)
def test_group_lists_each_command_once_with_its_full_summary_on_one_line(path: str) -> None:
    text = help_of(path)
    for name, command in COMMANDS[path].commands.items():
        summary = command.help.splitlines()[0]
        assert summary.endswith("."), name
        assert len(re.findall(rf"^  {name} +{re.escape(summary)}$", text, re.M)) == 1, name


@pytest.mark.parametrize("path", WITH_HELP)
def test_each_option_is_described_once_in_a_short_section(path: str) -> None:
    command, listed = COMMANDS[path], sections(help_of(path))
    entries = [entry for section in listed.values() for entry in section]
    for option in command.params:
        if isinstance(option, click.Option):
            assert option.help, option.opts
            assert sum(entry in option.opts for entry in entries) == 1, option.opts
    assert max(len(section) for heading, section in listed.items() if heading != "Commands") <= 15


def test_top_level_commands_are_indented_below_labels_and_everyday_ones_come_first() -> None:
    section = help_of("").partition("\nCommands:\n")[2].partition("\n\n")[0]
    labels = re.findall(r"^ (\S+)", section, re.M)
    names = re.findall(r"^  (\S+)", section, re.M)
    assert labels[:2] == ["[Everyday]", "[Setup]"]
    assert names[:4] == ["dev", "status", "services", "instances"]
    assert sorted(names) == sorted(group.commands)


@pytest.mark.parametrize("path", ["serve", "edge", "check-config"])
def test_server_options_are_grouped(path: str) -> None:
    listed = sections(help_of(path))
    assert set(listed["Options"]) <= {"--config", "--json", "--quiet", "-h", "--help"}
    assert listed["Logging"] == ["--dns-query-log", "--log-format", "--log-level"]


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("serve", "--dns-rate-slip N Send a truncated (TC) response to every Nth query over the rate limit"),
        ("serve", "--dns-tsig-key, --dns-tsig-keys NAME=FILE"),
        ("serve", "Name of this host in container registrations. Must be unique"),
        ("track", "Name of this host. Must be unique"),
        ("tokens bootstrap", "Create an admin token on a node's host. Needs read access to the node's data directory"),
        ("status", "--ca-file FILE CA certificate file"),
    ],
)
def test_help_text(path: str, text: str) -> None:
    assert text in " ".join(help_of(path).split())


def test_every_command_with_a_json_flag_reports_usage_errors_as_json() -> None:
    with_json = [command for command in COMMANDS.values() if any(param.name == "as_json" for param in command.params)]
    assert [command.name for command in with_json if not isinstance(command, Command)] == []


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("register --json", 2, "SERVICE"),
        ("register web -a 10.0.0.7 --ttl soon --json", 2, "must be a duration"),
        ("services --no-such-option --json", 2, "No such option"),
        ("kv put a --json", 2, "give either a VALUE or --file"),
        ("--json members remove", 2, "Missing argument"),
        ("upgrade --json --config {tmp}/missing", 2, "cannot be read"),
        ("certs show --json {tmp}/junk", 2, "contains no PEM certificate"),
        ("snapshot inspect --json {tmp}/missing", 1, "No such file"),
    ],
)
def test_local_error_is_json_on_stderr_with_the_same_exit_code(cli, tmp_path, line, code, message) -> None:
    (tmp_path / "junk").write_text("junk")
    result = cli(*line.format(tmp=tmp_path).split())
    assert (result.exit_code, result.stdout) == (code, "")
    assert message in json.loads(result.stderr)["error"]


@pytest.mark.parametrize("line", ["services", "kv get a", "status", "watch web", "tokens create a --allow read"])
def test_server_error_is_json_with_the_problem_document(cli, server, line: str) -> None:
    problem = {"type": "/problems/unauthorized", "detail": "a token is required", "status": 401}
    server.respond_with((401, problem))
    result = cli(*line.split(), "--json")
    assert (result.exit_code, result.stdout) == (1, "")
    document = json.loads(result.stderr)
    assert document["error"] == f"a token is required (401 from {server.url})"
    assert document["problem"] == problem
    assert "--token-file" in document["hint"]


def test_json_after_a_double_dash_is_an_argument(cli) -> None:
    result = cli("kv", "get", "a", "--", "--json")
    assert (result.exit_code, result.stderr.startswith("Usage:")) == (2, True)


READS = {
    "services", "instances", "namespaces", "resolve", "explain", "events", "watch", "status", "members", "leader",
    "settings", "audit", "whoami", "health", "check-config", "completion", "manual", "version", "help", "service show",
    "kv get", "kv list", "kv export", "members list", "tokens list", "sync status", "snapshot inspect", "certs show",
    "certs verify", "xds bootstrap", "issuers list", "overlay list", "project list", "calls", "traefik list",
}  # fmt: skip


def typos(word: str) -> Iterator[str]:
    """Yield the word with one letter dropped, doubled, replaced, inserted or swapped with the next."""
    for at in range(len(word)):
        head, tail = word[:at], word[at + 1 :]
        yield from (head + tail, head + tail[:1] + word[at] + tail[1:])
        for letter in string.ascii_lowercase:
            yield from (head + letter + tail, head + word[at] + letter + tail)


@pytest.mark.parametrize("path", GROUPS)
def test_typo_in_a_read_never_suggests_a_write(path: str) -> None:
    parent, paths = COMMANDS[path], {name: f"{path} {name}".strip() for name in COMMANDS[path].commands}
    writes = {name for name, full in paths.items() if not any(f"{read} ".startswith(f"{full} ") for read in READS)}
    reads = {name for name, full in paths.items() if full in READS} | {"list", "get", "show", "ls"}
    context = click.Context(parent, click.Context(group) if path else None)
    for word in {*reads, *(typo for read in reads for typo in typos(read))} - paths.keys():
        with pytest.raises(click.UsageError) as error:
            parent.resolve_command(context, [word])
        assert writes.isdisjoint(re.findall(r"'([a-z-]+)'", error.value.format_message())), word


@pytest.mark.parametrize(
    ("line", "meant"), [("drian", "drain"), ("instanecs", "instances"), ("service lst", "list"), ("agent", "track")]
)
def test_typo_suggests_the_command(cli, line: str, meant: str) -> None:
    assert f"Did you mean '{meant}'?" in cli(*line.split()).stderr


@pytest.mark.parametrize(
    ("alias", "command"),
    [
        ("service list", "services"),
        ("services ls", "services"),
        ("list", "services"),
        ("list namespaces", "namespaces"),
        ("get services", "services"),
        ("get service web", "service show web"),
        ("service --timeout 3 get web", "service show web"),
        ("--timeout 3 service rm web", "service delete web"),
        ("instance list", "instances"),
        ("instances list web", "instances web"),
        ("instance delete web web-0", "deregister web web-0"),
        ("kv show a", "kv get a"),
        ("token delete a", "tokens revoke a"),
        ("members delete n4", "members remove n4"),
    ],
)
def test_alias_sends_the_request_of_its_command(cli, server, alias: str, command: str) -> None:
    server.respond_with((400, {"detail": "recorded"}))
    cli(*command.split())
    expected = [(request.method, request.path) for request in server.requests]
    server.requests.clear()

    assert cli(*alias.split()).exit_code == 1
    assert [(request.method, request.path) for request in server.requests] == expected != []


def test_script_can_still_list_a_service_named_list(cli, server) -> None:
    server.respond_with((200, {"instances": []}))

    cli("instances", "list", "--json")

    assert server.requests[-1].path.startswith("/api/v1/namespaces/default/services/list/instances?")


@pytest.mark.parametrize("verb", ["list", "ls", "get", "show"])
@pytest.mark.parametrize("noun", ["instances", "events"])
def test_verb_in_a_pipe_lists_everything_if_no_service_has_its_name(cli, server, noun, verb):
    everything = (200, {"instances": [], "events": [], "revision": 4})
    server.respond_with(everything)
    cli(noun, "--json")
    expected = server.requests[-1].path
    no_events = [everything] if noun == "events" else []
    server.respond_with(*no_events, (404, {"detail": "no such service"}), everything)

    assert cli(noun, verb, "--json").exit_code == 0

    assert server.requests[-1].path == expected
