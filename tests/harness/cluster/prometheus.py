"""A real Prometheus with the shipped alert rules, configured as the manual says."""

import contextlib
import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from harness.cluster.nodes import free_port
from harness.cluster.requirements import require_tool
from harness.dev.tree import ROOT
from harness.guides import Page
from harness.waiting import eventually

QUIET_S: Final = 40  # longer than a scrape, an evaluation and the delay of an alert together


class Prometheus:
    """The query API of a running Prometheus."""

    def __init__(self, address: str) -> None:
        self._url = f"http://{address}/api/v1/query?query="

    def query(self, expression: str) -> list[dict[str, Any]]:
        url = self._url + urllib.parse.quote(expression)
        try:
            with urllib.request.urlopen(url, timeout=30) as response:  # noqa: S310
                return list(json.load(response)["data"]["result"])
        except urllib.error.HTTPError as error:  # 503 while it starts
            error.close()
            raise

    def firing(self, template: str = "{}") -> list[str]:
        """Return the name and the subject of each alert that fires. ``template`` can look into the past."""
        alerts = (sample["metric"] for sample in self.query(template.format('ALERTS{alertstate="firing"}')))
        return sorted(f"{alert['alertname']} {alert.get('service') or alert.get('host')}" for alert in alerts)


@contextlib.contextmanager
def scraping(
    folder: Path, targets: Sequence[str], token: str, ca: str, more_jobs: Sequence[dict[str, Any]] = ()
) -> Iterator[Prometheus]:
    """Run Prometheus during the block, which starts once it has scraped every target of the manual's job."""
    [block] = Page("operations.md").blocks("Alerts and dashboard", "yaml")
    lines = [re.sub("targets: .*", f"targets: {json.dumps(targets)}", block.text)]
    lines += [f"  - {json.dumps(job)}" for job in more_jobs]
    (folder / "prometheus.yml").write_text("\n".join(lines))
    (folder / "prometheus.token").write_text(token)
    (folder / "ca.pem").write_text(ca)
    shutil.copy(ROOT / "deploy/prometheus/alerts.yml", folder)
    address = f"127.0.0.1:{free_port()}"
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    with subprocess.Popen([require_tool("prometheus", "prometheus"), *flags], cwd=folder) as process:  # noqa: S603
        try:
            server = Prometheus(address)
            versions = 'discovery_build_info{job="discovery"}'
            eventually(lambda: len(server.query(versions)) == len(targets), 60, "the first scrapes")
            yield server
        finally:
            process.kill()
