"""Build the manual as a searchable site, with Zensical: ``docs_site.py ZENSICAL FOLDER``.

A broken link fails the build. The pages link to files outside ``docs/``, so the site is built from a copy that has
those too, at the same relative paths. Its navigation follows the index in ``docs/README.md``.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
SETTINGS: Final = {
    "site_name": "discovery",
    "docs_dir": "source",
    "site_dir": "site",
    "use_directory_urls": False,
    "theme": {
        "font": False,  # otherwise every reader would fetch fonts from a third party
        "features": ["content.code.copy", "search.highlight"],
        "palette": [
            {"media": "(prefers-color-scheme: light)", "scheme": "default"},
            {"media": "(prefers-color-scheme: dark)", "scheme": "slate"},
        ],
    },
    "markdown_extensions": ["tables", "pymdownx.highlight", "pymdownx.superfences", {"toc": {"permalink": True}}],
}


def linked_files(page: Path, text: str) -> list[Path]:
    """Return the local files that a part of a page links."""
    targets = re.findall(r"\]\(([^)#\s]+)[^)\s]*\)", text)
    return [(page.parent / target).resolve() for target in targets if "://" not in target]


def sources() -> set[Path]:
    """Return the pages and the files that they link. Exit if one is missing, because Zensical checks only pages."""
    pages = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
    links = [(page, file) for page in pages for file in linked_files(page, page.read_text())]
    if broken := [f"{page} links to {file}, which is not a file" for page, file in links if not file.is_file()]:
        sys.exit("\n".join(broken))
    return {*pages, *(file for _, file in links)}


def navigation() -> list[object]:
    """Return the sections of the index, each with the pages that it is the first to link."""
    index = ROOT / "docs/README.md"
    sections: list[object] = [{"Overview": "README.md"}, {"Contents": "docs/README.md"}]
    listed: list[str] = []
    for heading, text in re.findall(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", index.read_text(), re.M | re.S):
        linked = dict.fromkeys(str(file.relative_to(ROOT)) for file in linked_files(index, text))
        pages = [page for page in linked if page.endswith(".md") and page not in listed]
        sections.append({heading: pages})
        listed += pages
    return sections


def build(zensical: str, folder: Path) -> int:
    """Replace ``folder`` with the site, and return the generator's exit code."""
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        for file in sources():
            copy = work / "source" / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        settings = {**SETTINGS, "nav": navigation()}
        (work / "mkdocs.yml").write_text(json.dumps(settings))  # JSON is YAML
        code = subprocess.call([zensical, "build", "--strict", "--config-file", work / "mkdocs.yml"])  # noqa: S603
        if code == 0:
            shutil.rmtree(folder, ignore_errors=True)
            shutil.move(work / "site", folder)
        return code


if __name__ == "__main__":
    sys.exit(build(sys.argv[1], Path(sys.argv[2])))
