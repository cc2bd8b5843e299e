"""``make pictures``: take screenshots of the web UI for the documentation, with live and failed instances.

Needs ``make clients``, Chromium and pngquant. The committed files use the font Inter (Debian: fonts-inter).
"""

import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.cluster.requirements import require_package, require_tool
from harness.waiting import eventually
from harness.web_ui import container_host, report_calls, tally

SERVICES: Final = {"api": 5, "auth": 2, "checkout": 3, "mail": 2, "postgres": 2, "redis": 3, "search": 4, "web": 4}
SILENT: Final = ("checkout", "checkout-1")
HEARTBEAT_S: Final = 1.1
PICTURES: Final[dict[str, dict[str, Any]]] = {
    "ui-light": {"viewport": {"width": 1280, "height": 760}, "color_scheme": "light"},
    "ui-dark": {"viewport": {"width": 1280, "height": 760}, "color_scheme": "dark"},
    "ui-phone": {"viewport": {"width": 390, "height": 760}, "color_scheme": "light"},
}

MAP_SIZE: Final = {"width": 1280, "height": 780}
MAP_SERVICES: Final = {
    "blog": {"web": 2, "db": 1},
    "shop": {"proxy": 2, "web": 3, "worker": 2, "api": 3, "db": 1, "cache": 1},
}


class Scene:
    """Sample services on a cluster. Most instances send heartbeats until the block ends."""

    def __init__(self, cluster: Cluster) -> None:
        self._node: Final[Node] = cluster.nodes[0]
        self._names: Final = [(service, f"{service}-{i}") for service, size in SERVICES.items() for i in range(size)]
        self._end: Final = threading.Event()
        self._threads: Final = [threading.Thread(target=self._send_heartbeats, args=(part,)) for part in range(3)]

    def __enter__(self) -> Scene:
        for number, (service, id) in enumerate(self._names):
            port = {"postgres": 5432, "redis": 6379}.get(service, 8080)
            tags = ["v2.1" if number % 5 else "v2.2", *(["canary"] if number % 5 == 0 else [])]
            address = f"10.0.{number % 3 + 1}.{number + 10}"
            self._node.register(service, id, address, ports={"main": port}, ttl=10, tags=tags)
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        for thread in self._threads:
            thread.join()

    def _send_heartbeats(self, part: int) -> None:
        batch = [["default", *name] for name in self._names[part::3] if name != SILENT]
        while not self._end.wait(HEARTBEAT_S * (part + 2)):
            self._node.request("POST", "heartbeats", {"instances": batch})

    def play(self) -> None:
        """Fail a check, drain one instance, kill one, and wait for another to expire."""
        base = "namespaces/default/services"
        check = {"Name": "queue", "TTL": "1h"}
        accounts = {"Name": "Accounts_API", "ID": "accounts-0", "Address": "10.0.2.40", "Port": 8080, "Check": check}
        self._node.request("PUT", "/v1/agent/service/register", accounts)
        self._node.request("PUT", "/v1/agent/check/fail/service:accounts-0?note=1,204%20jobs%20are%20waiting")
        self._node.request("PUT", f"{base}/api/instances/api-3/status", {"status": "draining"})
        reason = "reason=container_died&detail=out%20of%20memory,%20exit%20code%20137"
        self._node.request("DELETE", f"{base}/search/instances/search-2?{reason}")
        eventually(lambda: b"expired" in self._node.request("GET", "events?service=checkout").body, 30, "an expiry")


def save(page: Any, file: Path) -> None:
    """Save a screenshot with few colors."""
    page.screenshot(path=file)
    pngquant = require_tool("pngquant", "pngquant")
    subprocess.run([pngquant, "--force", "--strip", "--speed", "1", "--output", file, "64", file], check=True)  # noqa: S603


def picture_services(browser: Any, cluster: Cluster, folder: Path) -> None:
    """Save the screenshots of the first page."""
    with Scene(cluster) as scene:
        scene.play()
        for name, settings in PICTURES.items():
            page = browser.new_context(**settings, reduced_motion="reduce").new_page()
            page.goto(f"{cluster.urls[0]}/ui")
            page.locator("#table .lease[data-state=good]").first.wait_for()
            page.locator("#table .service", has_text="Accounts_API").wait_for(state="attached")
            page.locator("#table .explained").wait_for(state="attached")
            save(page, folder / f"{name}.png")
            page.close()


def picture_map(browser: Any, cluster: Cluster, folder: Path) -> None:
    """Save the screenshot of the map, with sample counts. One project calls another's private database."""
    node = cluster.nodes[0]
    for project, sizes in MAP_SERVICES.items():
        for service, size in sizes.items():
            for number in range(size):
                status = "not_ready" if service == "cache" else "ready"
                node.register(service, f"{service}-{number}", f"10.0.1.{number + 1}", project, ttl=None, status=status)
    tallies = [
        tally("shop/proxy", "shop/web", 48_210),
        tally("shop/proxy", "shop/api", 9_344),
        tally("shop/web", "shop/api", 31_872),
        tally("shop/worker", "shop/api", 1_260),
        tally("shop/api", "shop/db", 412, port=5432),
        tally("shop/api", "shop/cache", 96, port=6379),
        tally("blog/web", "blog/db", 75, port=5432),
        tally("blog/web", "shop/db", 1_900, port=5432, private=1_900),
    ]
    with container_host(node, "web-1"):
        report_calls(node, "web-1", tallies)
        page = browser.new_context(viewport=MAP_SIZE, color_scheme="light").new_page()
        page.goto(f"{node.url}/ui#/map")
        page.locator("#map .badge").wait_for()
        page.locator("#summary", has_text="1 critical").wait_for()
        save(page, folder / "ui-map.png")
        page.close()


def main() -> None:
    """Save the screenshots in the folder given as the first argument."""
    with require_package("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require_tool("chromium", "chromium"))
        for take_pictures in (picture_services, picture_map):
            with tempfile.TemporaryDirectory() as folder, running_cluster(Path(folder), workers=2) as cluster:
                take_pictures(browser, cluster, Path(sys.argv[1]))
        browser.close()


if __name__ == "__main__":
    main()
