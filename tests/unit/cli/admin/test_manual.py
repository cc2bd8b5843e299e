"""``discovery manual``: the committed man page and references are valid."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.base.config import loader
from discovery.base.config.schema import OPTIONS
from discovery.cli.root import group

pytestmark = pytest.mark.quick

DOCS = Path(__file__).parents[4] / "docs"
MAN_PAGE = DOCS / "discovery.1"
COMMANDS_PAGE = DOCS / "reference/commands.md"
CONFIGURATION_PAGE = DOCS / "reference/configuration.md"


def test_man_page_passes_mandoc_lint(require_tool: Callable[[str, str], str]) -> None:
    command = [require_tool("mandoc", "mandoc"), "-T", "lint", "-W", "warning", str(MAN_PAGE)]
    warnings = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False).stdout.splitlines()
    assert [line for line in warnings if "missing date" not in line] == []  # the page is undated on purpose


def test_commands_page_links_shared_options_and_lists_the_others() -> None:
    sections = dict(re.findall(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", COMMANDS_PAGE.read_text(), re.M | re.S))
    assert "- `--token-file" in sections["Connection options"]
    assert "(#connection-options)" in sections["discovery kv get"]
    assert "- `--token-file" not in sections["discovery kv get"]
    assert "- `--json`" in sections["discovery kv get"]
    assert "(configuration.md)" in sections["discovery serve"]
    assert "- `--config FILE`" in sections["discovery serve"]
    assert "- `--dns-ttl" not in sections["discovery serve"]


def test_commands_page_names_the_shared_options_that_a_command_lacks() -> None:
    sections = dict(re.findall(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", COMMANDS_PAGE.read_text(), re.M | re.S))
    assert "(#connection-options), except `--timeout TIME`." in sections["discovery run"]
    assert "(#connection-options)." in sections["discovery kv get"]


def test_configuration_page_is_current() -> None:
    page = CliRunner().invoke(group, ["manual", "--configuration"]).stdout
    assert page == CONFIGURATION_PAGE.read_text(), "run: make man"


def test_configuration_page_has_one_row_per_option() -> None:
    page = CONFIGURATION_PAGE.read_text()
    assert [option.key for option in OPTIONS if page.count(f"\n| `{option.key}` |") != 1] == []
    assert "| `dns.ttl` | duration | `--dns-ttl TIME` | `DISCOVERY_DNS_TTL` | `5` | yes |" in page
    assert "| `zone` | text | `--zone ZONE` | `DISCOVERY_ZONE` | `cluster.local` | no |" in page


def test_configuration_page_example_is_valid(tmp_path: Path) -> None:
    [example] = re.findall(r"```toml\n(.*?)```", CONFIGURATION_PAGE.read_text(), re.S)
    file, secret = tmp_path / "discovery.toml", tmp_path / "secret"
    file.write_text(example)
    secret.write_text("0123456789abcdef")
    assert set(loader.load(file, {}, {"raft_secret_file": str(secret)}).peers) == {"n2", "n3"}
