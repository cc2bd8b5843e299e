"""The rules of every token that the manual, the help or the Helm chart recommends."""

import re
import shlex
from collections.abc import Iterator
from typing import Final

from discovery.base.reserved_keys import sync_tokens
from harness.dev.tree import ROOT

_COMMAND: Final = re.compile(r"discovery tokens (?:create|change) ([a-z][\w-]*)([^`>)#\n]*)")
_CHART: Final = re.compile(r'set \$rules "(\w+)" \(list (.*?)\)')


def recommended() -> dict[tuple[str, ...], str]:
    """Return the name of a recipe for each set of rules."""
    return {tuple(sorted(rules)): name for name, rules in _recipes() if rules}


def _recipes() -> Iterator[tuple[str, list[str]]]:
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        for name, options in _COMMAND.findall(page.read_text().replace("\\\n", " ")):
            yield name, re.findall(r"--allow '?([^\s']+)", options)
    for name, rules in _CHART.findall((ROOT / "deploy/helm/discovery/templates/setup.yaml").read_text()):
        yield f"chart-{name}", shlex.split(rules)
    yield "kubernetes", sync_tokens.rules("blue", imports=[], exports=["default"])
