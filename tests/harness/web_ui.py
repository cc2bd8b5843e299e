"""Steps that a user takes in the web UI, on a page of Playwright, and hosts that report calls for its map."""

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from harness.cluster.installations import Host
from harness.cluster.nodes import Node
from harness.waiting import eventually


def tally(
    caller: str, called: str, connections: int = 10, *, port: int = 8080, refused_s_ago: float = 0, **reasons: int
) -> dict[str, Any]:
    """Describe the calls to ``NAMESPACE/SERVICE`` or an address, from a service, ``host`` or ``container``."""
    now_ms = int(time.time() * 1000)
    refused_ms = now_ms - int(refused_s_ago * 1000) if reasons else 0
    namespace, _, service = called.rpartition("/")
    target = {"namespace": namespace, "service": service} if namespace else {"address": called}
    project, _, name = caller.rpartition("/")
    who = {"kind": "service", "namespace": project, "service": name, "project": project} if project else {"kind": name}
    return (
        {"namespace": "", "service": ""}
        | target
        | {
            "port": f"{port}/tcp",
            "caller": who,
            "connections": connections,
            "reasons": reasons,
            "last_seen_ms": refused_ms if sum(reasons.values()) == connections else now_ms,
            "last_refused_ms": refused_ms,
            "sequence": 1,
        }
    )


def report_calls(node: Node | Host, name: str, tallies: Iterable[dict[str, Any]]) -> None:
    """Replace the counts of a :func:`container_host`."""
    body = {"run": "first", "since": 0, "sequence": 1, "tallies": list(tallies)}
    response = node.request("POST", f"agents/{name}/calls", body)
    assert response.status == 204, response.body


@contextmanager
def container_host(node: Node | Host, name: str, *services: str) -> Iterator[None]:
    """Act as an edge with the container network, which has containers of the services ``PROJECT/SERVICE``."""
    pairs = [service.split("/") for service in services]
    listed = [{"namespace": project, "name": service, "is_in_project": True} for project, service in pairs]
    network = {"has_overlay": True, "has_private_projects": True, "container_services": listed}
    agent = {"name": name, "address": "127.0.0.1", "network": network}
    eventually(lambda: node.request("PUT", f"agents/{name}", agent).status == 200, 30, f"the registration of {name}")
    registration = node.request("PUT", f"agents/{name}", agent).json()["registration"]
    has_ended = threading.Event()

    def beat() -> None:
        node.request("PUT", f"agents/{name}/heartbeat", {"registration": registration, "revision": 0})

    def keep_beating() -> None:
        while not has_ended.wait(1):
            beat()

    beat()
    thread = threading.Thread(target=keep_beating)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        node.request("DELETE", f"agents/{name}")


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
