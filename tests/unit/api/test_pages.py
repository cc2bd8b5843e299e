"""The page of the registry as files: open to all, never an old module beside a new one, nothing from elsewhere."""

from __future__ import annotations

import re
from typing import Any

import pytest

from discovery.api.pages import FOLDER, MEDIA

FILES = sorted(path.name for path in (FOLDER / "ui").iterdir())
MODULES = [name for name in FILES if name.endswith(".js")]


@pytest.mark.parametrize("path", ["/ui", "/docs", *(f"/ui/{name}" for name in FILES)])
async def test_a_file_is_sent_once_and_then_only_if_it_is_another(client: Any, path: str) -> None:
    answer = await client.request("GET", path)
    assert answer.status == 200
    assert answer.headers["Content-Type"].partition(";")[0] in MEDIA.values()
    assert answer.headers["Cache-Control"] == "no-cache"
    again = await client.request("GET", path, headers={"If-None-Match": f'"other", W/{answer.headers["ETag"]}'})
    assert (again.status, again.body) == (304, b"")
    assert (await client.request("GET", path, headers={"If-None-Match": '"other"'})).status == 200


async def test_no_script_style_or_image_runs_but_those_of_the_node(client: Any) -> None:
    policy = (await client.request("GET", "/ui")).headers["Content-Security-Policy"]
    rules = {name: rest for name, _, rest in (rule.strip().partition(" ") for rule in policy.split(";"))}
    assert rules["default-src"] == "'none'"
    assert {rest for name, rest in rules.items() if name.endswith("-src")} == {"'none'", "'self'"}
    assert (rules["require-trusted-types-for"], rules["trusted-types"]) == ("'script'", "'none'")


@pytest.mark.parametrize("name", ["nothing.js", "..%2Fpages.py", "%2Fetc%2Fpasswd", ".", "..", "%00"])
async def test_no_other_file_is_sent(client: Any, name: str) -> None:
    assert (await client.request("GET", f"/ui/{name}")).status in (400, 404)


async def test_the_address_of_a_node_alone_leads_to_the_page(client: Any) -> None:
    answer = await client.request("GET", "/")
    assert (answer.status, answer.headers["Location"]) == (302, "ui")


def test_text_never_becomes_html_and_no_style_or_handler_stands_in_the_page() -> None:
    html = (FOLDER / "ui" / "ui.html").read_text()
    assert not re.search(
        r"<[^>]*\s(?:style|on\w+)=|javascript:|https?://|<style|<script(?! type=\"module\" src=)", html
    )
    unsafe = re.compile(
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|setAttribute\(.style|\beval\(|new Function"
    )
    assert [name for name in MODULES if unsafe.search((FOLDER / "ui" / name).read_text())] == []


def test_modules_are_short_and_every_import_is_a_file() -> None:
    for name in MODULES:
        text = (FOLDER / "ui" / name).read_text()
        assert len(text.splitlines()) <= 400, name
        assert set(re.findall(r'from "\./([^"]+)"', text)) <= set(MODULES), name
