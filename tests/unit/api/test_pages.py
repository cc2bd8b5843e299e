"""The static files of the web UI: public, always revalidated, and without external resources."""

import re
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import pytest

from discovery.api import openapi
from discovery.api.pages import FOLDER, MEDIA

FILES = sorted(path.name for path in (FOLDER / "ui").iterdir())
MODULES = [name for name in FILES if name.endswith(".js")]


@pytest.mark.parametrize("path", ["/ui", "/docs", *(f"/ui/{name}" for name in FILES)])
async def test_file_is_revalidated_by_etag(client: Any, path: str) -> None:
    response = await client.request("GET", path)
    assert response.status == 200
    assert response.headers["Content-Type"].partition(";")[0] in MEDIA.values()
    assert response.headers["Cache-Control"] == "no-cache"
    again = await client.request("GET", path, headers={"If-None-Match": f'"other", W/{response.headers["ETag"]}'})
    assert (again.status, again.body) == (304, b"")
    assert (await client.request("GET", path, headers={"If-None-Match": '"other"'})).status == 200


async def test_csp_allows_only_resources_from_the_node(client: Any) -> None:
    policy = (await client.request("GET", "/ui")).headers["Content-Security-Policy"]
    rules = {name: rest for name, _, rest in (rule.strip().partition(" ") for rule in policy.split(";"))}
    assert rules["default-src"] == "'none'"
    assert {rest for name, rest in rules.items() if name.endswith("-src")} == {"'none'", "'self'"}
    assert (rules["require-trusted-types-for"], rules["trusted-types"]) == ("'script'", "'none'")


@pytest.mark.parametrize("name", ["nothing.js", "..%2Fpages.py", "%2Fetc%2Fpasswd", ".", "..", "%00"])
async def test_files_outside_the_ui_are_not_served(client: Any, name: str) -> None:
    assert (await client.request("GET", f"/ui/{name}")).status in (400, 404)


async def test_pages_load_nothing_after_startup(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A newer version may be installed over the files of a running node."""
    monkeypatch.setitem(sys.modules, openapi.__name__, None)  # makes a late import fail
    monkeypatch.setattr(Path, "read_bytes", None)
    monkeypatch.setattr(Path, "iterdir", None)
    for path in ("/openapi.json", "/docs", "/docs/docs.js", "/ui", "/ui/main.js"):
        assert (await client.request("GET", path)).status == 200


async def test_root_redirects_to_the_ui(client: Any) -> None:
    response = await client.request("GET", "/")
    assert (response.status, response.headers["Location"]) == (302, "ui")


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("page", ["/ui", "/docs"])
async def test_page_with_a_final_slash_redirects_to_the_page(client: Any, page: str, method: str) -> None:
    response = await client.request(method, f"{page}/")
    assert response.status == 302
    location = response.headers["Location"]
    assert urljoin(f"http://node{page}/", location) == f"http://node{page}"
    assert urljoin(f"http://proxy/prefix{page}/", location) == f"http://proxy/prefix{page}"


def test_ui_has_no_inline_code_and_no_html_injection() -> None:
    html = (FOLDER / "ui" / "ui.html").read_text()
    assert not re.search(
        r"<[^>]*\s(?:style|on\w+)=|javascript:|https?://|<style|<script(?! type=\"module\" src=)", html
    )
    unsafe = re.compile(
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|setAttribute\(.style|\beval\(|new Function"
    )
    assert [name for name in MODULES if unsafe.search((FOLDER / "ui" / name).read_text())] == []


def test_modules_are_short_and_their_imports_exist() -> None:
    for name in MODULES:
        text = (FOLDER / "ui" / name).read_text()
        assert len(text.splitlines()) <= 450, name
        assert set(re.findall(r'from "\./([^"]+)"', text)) <= set(MODULES), name
