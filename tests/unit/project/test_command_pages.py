"""The man page and the command reference match the commands, including those of every integration."""

import pytest
from click.testing import CliRunner

from discovery.cli.root import group
from harness.dev.tree import ROOT

pytestmark = pytest.mark.quick

MAN_PAGE = ROOT / "docs/discovery.1"
COMMANDS_PAGE = ROOT / "docs/reference/commands.md"


def test_man_page_is_current() -> None:
    assert CliRunner().invoke(group, ["manual"]).stdout == MAN_PAGE.read_text(), "run: make man"


def test_commands_page_is_current() -> None:
    page = CliRunner().invoke(group, ["manual", "--commands"]).stdout
    assert page == COMMANDS_PAGE.read_text(), "run: make man"
