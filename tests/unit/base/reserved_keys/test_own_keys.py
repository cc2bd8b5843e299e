"""The table of own keys is complete, and agrees with the manual."""

import re

import pytest

from discovery.base.reserved_keys import catalog_names, own_keys
from harness.dev.tree import ROOT

PREFIXES = {entry.prefix for entry in own_keys.TABLE}


def test_table_has_every_key_that_the_source_defines() -> None:
    constant = re.compile(r'^\w+: Final = "((?:consul|drill)/[\w-]+/?)"', re.MULTILINE)
    files = [path for package in ("discovery", "api", "dns") for path in (ROOT / package).rglob("*.py")]
    defined = {key for path in files for key in constant.findall(path.read_text())}
    assert catalog_names.SESSIONS in defined
    assert {key for key in defined if not {key, f"{key}/"} & PREFIXES} == {catalog_names.KV}


@pytest.mark.parametrize("entry", own_keys.TABLE, ids=lambda entry: entry.prefix)
def test_entry_has_its_keys_and_no_similar_one(entry: own_keys.Entry) -> None:
    is_folder = entry.prefix.endswith("/")
    assert own_keys.find(entry.prefix + "a/b" if is_folder else entry.prefix) is entry
    assert own_keys.find(entry.prefix.rstrip("/") + "-copy") is None


def test_manual_lists_every_prefix() -> None:
    section = (ROOT / "docs/reference/api.md").read_text().partition("### Own keys")[2].partition("\n#")[0]
    rows = re.findall(r"^\| `([\w-]+/)` \|(.*?)\|", section, re.MULTILINE)
    listed = {folder + name for folder, cell in rows for name in re.findall(r"`(.+?)`", cell) or [""]}
    assert listed == PREFIXES
