"""The question before a harmful step."""

import json

import click
import pytest
from click.testing import CliRunner

from discovery.cli.common import confirmation, options


@click.command()
@options.yes
@options.json_flag
def burn(yes: bool, as_json: bool) -> None:
    confirmation.ask(["  a\x1b[2Kb"], "burn it", yes)
    click.echo("burned")


@pytest.mark.parametrize(("typed", "code"), [("y\n", 0), ("n\n", 1), ("\n", 1), ("", 1)])
def test_only_a_yes_on_the_terminal_goes_ahead(monkeypatch, typed, code):
    monkeypatch.setattr(confirmation, "has_terminal", lambda: True)
    result = CliRunner().invoke(burn, input=typed)
    assert result.exit_code == code
    assert ("burned" in result.stdout) == (code == 0)
    assert result.stderr.startswith("  a\\x1b[2Kb\nBurn it?")


def test_answer_in_a_pipe_is_no_confirmation():
    result = CliRunner().invoke(burn, input="y\n")
    assert result.exit_code == 1
    assert result.stdout == ""
    assert "a\\x1b[2Kb" in result.stderr


def test_refusal_is_one_json_document_with_the_victims():
    result = CliRunner().invoke(burn, ["--json"])
    assert json.loads(result.stderr)["error"].endswith("a\\x1b[2Kb")


def test_flag_needs_no_terminal():
    assert CliRunner().invoke(burn, ["--yes"]).stdout == "burned\n"
