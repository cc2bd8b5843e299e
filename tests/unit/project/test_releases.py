"""The source describes today's behavior. What an earlier release needs is in its package's ``compat.py``."""

from __future__ import annotations

import re

import pytest

from discovery import __version__
from harness.dev.tree import ROOT, product_files, relative, text_of

RELEASES = {__version__, *(path.stem for path in (ROOT / "tests/data/interfaces").glob("*.txt"))}
DEFINE_RELEASES = {"discovery/__init__.py", "discovery/feature_levels.py"}
STORED_FORMATS = {"discovery/store/snapshot/backup.py"}
"""The definitions of stored formats, which may say which release wrote a format."""
EXCEPTIONS = DEFINE_RELEASES | STORED_FORMATS

_FULL = "|".join(map(re.escape, RELEASES))
_SHORT = "|".join(re.escape(release.removesuffix(".0")) for release in RELEASES)
# A number such as 0.9 is a release only after one of these words, and only if no unit follows.
_WORDS = r"releases?|versions?|before|since|until|after|up to|than|as in|(?:node|edge|server|client|worker|agent)s? of"
RELEASE = re.compile(
    rf"(?:(?<![\d.])(?:{_FULL})|\b(?:{_WORDS})\s+(?:{_SHORT})(?! ?(?:m?s\b|seconds?|%)))(?!\.?\d)", re.IGNORECASE
)


def releases_in(path):
    text = text_of(path)
    may_have_one = re.search(_SHORT, text)  # many times faster than the whole pattern
    return RELEASE.findall(text) if may_have_one else []


def test_only_compat_modules_and_stored_formats_name_a_release():
    paths = [path for path in product_files() if path.name != "compat.py"]
    named = {relative(path): found for path in paths if (found := releases_in(path))}
    misplaced = {name: found for name, found in named.items() if name not in EXCEPTIONS}
    assert not misplaced, "describe today's behavior, or move the code to the package's compat.py"


def test_each_listed_format_names_a_release():
    assert [name for name in STORED_FORMATS if not releases_in(ROOT / name)] == []


@pytest.mark.parametrize("text", ["as 0.1.0 does.", '== "0.9.0"', "v0.10.0", "Before 0.9, none", "a node of 0.7."])
def test_release_is_recognized(text):
    assert RELEASE.search(text)


@pytest.mark.parametrize("text", ["10.1.0.1", "10.0.1.0/24", "0.1.0.5", "cutoff=0.7", "after 0.8 s", "up to 0.95"])
def test_other_number_is_no_release(text):
    assert not RELEASE.search(text)
