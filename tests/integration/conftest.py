"""Fixtures for the tests of the web UI."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.requirements import require_npm, require_package, require_tool

WAIT_MS = 30_000
LOOKS = {"dark": (1280, "dark"), "phone": (390, "light"), "light": (1280, "light")}
OVERFLOWING = """[...document.querySelectorAll("html, dialog[open], body > header")]
    .filter((each) => each.scrollWidth > each.clientWidth).map((each) => each.id || each.tagName)"""


@pytest.fixture(scope="module")
def window() -> Iterator[Any]:
    """A browser context of Debian's headless Chromium. Playwright's own would need a download.

    Opening a window costs more than most tests, so they share one. Emulating a GPU would be expensive too, and so would
    the animation of a lease, which never ends.
    """
    program = require_tool("chromium-headless-shell", "chromium-headless-shell")
    options = ["--disable-gpu", "--disable-software-rasterizer"]
    with require_package("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=options)
        viewport = {"width": 1280, "height": 800}
        context = browser.new_context(viewport=viewport, ignore_https_errors=True, reduced_motion="reduce")
        context.set_default_timeout(WAIT_MS)
        context.new_page()  # keeps the window open between tests
        yield context
        browser.close()


@pytest.fixture
def blank_page(window: Any) -> Iterator[Any]:
    """An empty tab. Any console error or warning, including a CSP violation, fails the test.

    A test adds the messages that it causes to ``expected_errors``, as substrings. They may arrive until the tab closes.
    """
    page = window.new_page()
    console_errors: list[str] = []
    page.on("console", lambda message: console_errors.append(message.text) if message.type != "log" else None)
    page.on("pageerror", lambda error: console_errors.append(str(error)))
    page.on("dialog", lambda dialog: (console_errors.append(dialog.message), dialog.dismiss()))
    page.expected_errors = []
    yield page
    page.close()
    window.set_offline(False)
    window.clear_permissions()
    assert [text for text in console_errors if not any(part in text for part in page.expected_errors)] == []


@pytest.fixture(params=["quick", pytest.param("thorough", marks=pytest.mark.long)])
def audit(request: pytest.FixtureRequest, blank_page: Any, tmp_path: Path) -> Callable[[str], None]:
    """Assert that the page has no horizontal overflow in any look.

    The thorough variant also checks each look with axe, which is slow, and saves a screenshot.
    """
    page, axe = blank_page, Path(require_npm("axe-core/axe.min.js")).read_text()
    is_thorough = request.param == "thorough"

    def run(name: str) -> None:
        if is_thorough and page.evaluate("typeof axe") == "undefined":
            page.evaluate(axe)
        for look, (width, scheme) in LOOKS.items():
            page.set_viewport_size({"width": width, "height": 800})
            page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            assert page.evaluate(OVERFLOWING) == [], f"{name}, {look}"
            if is_thorough:
                page.screenshot(path=tmp_path / f"{name}-{look}.png")
                found = page.evaluate("axe.run({resultTypes: ['violations']}).then((results) => results.violations)")
                assert [f"{item['id']}: {each['html']}" for item in found for each in item["nodes"]] == [], (
                    f"{name}, {look}"
                )

    return run
