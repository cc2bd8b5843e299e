"""Steps that a user takes in the web UI, on a page of Playwright."""

from __future__ import annotations

from typing import Any

from harness.waiting import eventually


def sign_in(page: Any, url: str, token: str, route: str) -> None:
    page.goto("about:blank")
    page.goto(f"{url}/ui")
    page.locator("#token").click()
    page.locator("#token-field").fill(token)
    page.keyboard.press("Enter")
    page.locator("#live[data-state=live]").wait_for()
    visit(page, route)


def visit(page: Any, route: str) -> None:
    page.evaluate("(route) => location.hash = route", route)


def click(page: Any, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def effect(page: Any, *rows: list[str]) -> str:
    """Wait until the table of the effect has these rows, and return the whole text of the effect."""
    cells = "(rows) => rows.slice(1).map((row) => [...row.cells].map((cell) => cell.textContent))"
    eventually(lambda: page.locator("#change-effect tr").evaluate_all(cells) == list(rows), 30, f"the rows {rows}")
    return str(page.locator("#change-effect").inner_text())


def edit(page: Any, name: str, text: str) -> None:
    click(page, name)
    page.locator("#change-text").fill(text)


def confirm(page: Any, label: str = "Save") -> None:
    page.locator("#change").get_by_role("button", name=label, exact=True).click()
    page.locator("#change").wait_for(state="hidden")
