"""Every guide has a system test that runs its examples on a cluster from ``discovery init``."""

import functools
import re

import pytest

from harness.dev.tree import ROOT
from harness.guides import Page

DOCS = ROOT / "docs"
TOP_LEVEL_GUIDES = [DOCS / "drill.md", DOCS / "edge.md", DOCS / "operations.md", DOCS / "traffic.md"]
FILES = sorted([*DOCS.glob("guides/*.md"), *DOCS.glob("integrations/*/*.md"), *TOP_LEVEL_GUIDES])
PAGES = [str(file.relative_to(DOCS)) for file in FILES if file.name != "reference.md"]
SECURED = re.compile(r"^from harness\.cluster\.(walkthrough|secured|debian_hosts) import|discovery init", re.M)


@functools.cache
def secured_tests() -> list[str]:
    files = [*(ROOT / "tests/drills").glob("test_*.py"), *(ROOT / "tests/integration").glob("test_*.py")]
    return [text for file in files if SECURED.search(text := file.read_text())]


def readers_of(page: str) -> str:
    """Return the source of the secured tests that open a page. A mention in a comment is not enough."""
    return "".join(text for text in secured_tests() if re.search(rf'"(docs/)?{re.escape(page)}"', text))


@pytest.mark.parametrize("page", PAGES)
def test_guide_has_a_test_on_a_secured_cluster(page: str) -> None:
    assert readers_of(page), f'add a test that follows Page("{page}"); see docs/internals/testing.md'


@pytest.mark.parametrize("page", [page for page in PAGES if f'Page("{page}")' in readers_of(page)])
def test_every_section_with_commands_is_followed(page: str) -> None:
    titles = [title for title, blocks in Page(page).sections if any(block.steps() for block in blocks)]
    assert [title for title in titles if f'"{title}"' not in readers_of(page)] == []


def test_compose_guide_starts_with_the_example_of_the_readme() -> None:
    """``tests/drills/test_debian_projects.py`` runs only the README's copy."""
    readme, guide = (ROOT / "README.md").read_text(), (DOCS / "guides/compose.md").read_text()
    [file] = re.findall(r"^```yaml\nname: shop\n.*?^```$", readme, re.M | re.S)
    commands = re.findall(r"^(docker compose .*?) +#", readme, re.M)
    assert file in guide
    assert commands
    assert [command for command in commands if f"$ {command}\n" not in guide] == []
