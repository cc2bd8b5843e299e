"""Help output of all commands, and errors as JSON."""

from __future__ import annotations

import json
import re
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


def test_top_level_commands_are_grouped() -> None:
    listed = " ".join(sections(help_of(""))["Commands"])
    assert listed.startswith("[Setup] dev init join [Server] serve ")
    assert re.search(r"\[Security\] login certs [a-z ]*tokens [a-z ]*\[Other\]", listed)
    assert set(group.commands) <= set(listed.split())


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
        ("agent", "Name of this host. Must be unique"),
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
