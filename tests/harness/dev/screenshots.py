"""``make pictures``: take screenshots of the web UI for the documentation, with live and failed instances.

Needs ``make clients``, Chromium and pngquant. The committed files use the font Inter (Debian: fonts-inter).
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import Cluster, Node, running_cluster
from harness.cluster.requirements import require_package, require_tool
from harness.waiting import eventually

SERVICES: Final = {"api": 5, "auth": 2, "checkout": 3, "mail": 2, "postgres": 2, "redis": 3, "search": 4, "web": 4}
SILENT: Final = ("checkout", "checkout-1")
HEARTBEAT_S: Final = 1.1
PICTURES: Final[dict[str, dict[str, Any]]] = {
    "ui-light": {"viewport": {"width": 1280, "height": 760}, "color_scheme": "light"},
    "ui-dark": {"viewport": {"width": 1280, "height": 760}, "color_scheme": "dark"},
    "ui-phone": {"viewport": {"width": 390, "height": 760}, "color_scheme": "light"},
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


def take_screenshots(url: str, folder: Path) -> None:
    """Save all screenshots of the web UI at ``url``."""
    chromium, pngquant = require_tool("chromium", "chromium"), require_tool("pngquant", "pngquant")
    with require_package("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium)
        for name, settings in PICTURES.items():
            page = browser.new_context(**settings, reduced_motion="reduce").new_page()
            page.goto(f"{url}/ui")
            page.locator("#table .lease[data-state=good]").first.wait_for()
            page.locator("#table .service", has_text="Accounts_API").wait_for(state="attached")
            page.locator("#table .explained").wait_for(state="attached")
            file = folder / f"{name}.png"
            page.screenshot(path=file)
            subprocess.run([pngquant, "--force", "--strip", "--speed", "1", "--output", file, "64", file], check=True)  # noqa: S603
        browser.close()


def main() -> None:
    """Save the screenshots in the folder given as the first argument."""
    with (
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder), workers=2) as cluster,
        Scene(cluster) as scene,
    ):
        scene.play()
        take_screenshots(cluster.urls[0], Path(sys.argv[1]))


if __name__ == "__main__":
    main()
