"""The source serves today's programs. Only the store and the stored formats know earlier releases and levels."""

import re

import pytest

from discovery import __version__
from discovery.base import feature_levels
from harness.dev.tree import ROOT, product_files, relative, text_of

pytestmark = pytest.mark.quick

RELEASES = {__version__, *re.findall(r"^\| (\d+\.\d+\.\d+) \|", text_of(ROOT / "CONTRIBUTING.md"), re.M)}
MAY_NAME_RELEASES = (
    "discovery/__init__.py",
    "discovery/base/feature_levels.py",  # also has the refusal of older programs
    "discovery/cluster/store/",
)
MAY_USE_OLD_LEVELS = (
    "discovery/base/feature_levels.py",
    "discovery/cluster/store/",
    # The formats of commands, and the rules by which ``apply`` validates them.
    "discovery/base/command.py",
    "discovery/base/reserved_keys/own_keys.py",
    "discovery/base/service_settings.py",
    "discovery/base/validation/",
    # Raft's formats, and the state before the first entry. Both start at ``BASE``.
    "discovery/cluster/raft/protocol/",
    "discovery/cluster/raft/storage/",
    "discovery/cluster/registry/service.py",
    # The refusal of a node that announces no level.
    "discovery/daemon/edge/feed_client.py",
)

_LEVELS = {name: value for name, value in vars(feature_levels).items() if name.isupper() and isinstance(value, int)}
_OLD = "|".join(name for name, level in _LEVELS.items() if level <= feature_levels.FLOOR and name != "FLOOR")
_OLD_NUMBERS = "|".join(map(str, range(2, feature_levels.FLOOR + 1)))
OLD_LEVEL = re.compile(
    rf"feature_levels(?:\.| import (?:\([^)]*?|.*?))\b(?:{_OLD})\b"
    rf"|\blevel(?:[\"'][\])])? [<>]=? (?:{_OLD_NUMBERS})\b"
)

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


def files_outside(places):
    return [path for path in product_files() if not relative(path).startswith(places)]


def test_no_module_is_named_compat():
    named = [relative(path) for path in product_files() if path.name == "compat.py"]
    assert named == [], "name the module for the stored data that it reads, or delete it"


def test_only_the_store_names_a_release():
    named = {relative(path): found for path in files_outside(MAY_NAME_RELEASES) if (found := releases_in(path))}
    assert named == {}, "describe today's behavior, or the stored format"


def test_only_the_store_and_its_formats_use_a_level_up_to_the_floor():
    texts = {relative(path): text_of(path) for path in files_outside(MAY_USE_OLD_LEVELS)}
    used = {name: found for name, text in texts.items() if "level" in text and (found := OLD_LEVEL.findall(text))}
    assert used == {}, "every write is applied at the floor or above, so delete the check"


@pytest.mark.parametrize("place", sorted({*MAY_NAME_RELEASES, *MAY_USE_OLD_LEVELS}))
def test_exempt_place_exists(place):
    assert (ROOT / place).exists()


@pytest.mark.parametrize(
    "text",
    [
        "level < feature_levels.HOLDS",
        "from discovery.base.feature_levels import LEVEL, NAMES",
        "from discovery.base.feature_levels import (\n    LEVEL,\n    AWAY,\n)",
        "status.level >= 8",
        'view["level"] < 14',
    ],
)
def test_old_level_is_recognized(text):
    assert OLD_LEVEL.search(text)


@pytest.mark.parametrize("text", ["feature_levels.FLOOR", "feature_levels.LEVEL", "level > 0", "level < 100"])
def test_current_level_is_no_old_one(text):
    assert not OLD_LEVEL.search(text)


@pytest.mark.parametrize("text", ["as 0.1.0 does.", '== "0.9.0"', "v0.10.0", "Before 0.9, none", "a node of 0.7."])
def test_release_is_recognized(text):
    assert RELEASE.search(text)


@pytest.mark.parametrize("text", ["10.1.0.1", "10.0.1.0/24", "0.1.0.5", "cutoff=0.7", "after 0.8 s", "up to 0.95"])
def test_other_number_is_no_release(text):
    assert not RELEASE.search(text)
