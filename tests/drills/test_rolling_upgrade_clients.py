"""Prometheus, consul-template and checks with passwords notice no rolling upgrade from the previous release.

Their tokens are those that its manual recommends. The edge e1 follows the nodes, and so does e2, which e3 follows.
"""

import os
import re
import subprocess
import time
from contextlib import ExitStack

import pytest

from discovery import __version__
from discovery.base.feature_levels import LEVEL
from harness.cluster.installations import Deployment, EdgeHost, Host
from harness.cluster.prometheus import scraping
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import require_client
from harness.dev.tree import ROOT
from harness.fakes.guarded_service import files_of, guarded_service
from harness.waiting import eventually

pytestmark = pytest.mark.long

WAIT_S = 90
JOBS = 10  # each scrapes every 10 s, as in the manual, so that together they meet the pause of an upgrade
TEMPLATE = (
    '{{ range service "at-e1-consul" }}{{ .Node }} {{ end }}{{ range service "at-e3-consul" }}{{ .Node }} {{ end }}'
    '{{ key "app/step" }}\n'
)


class Template:
    """A consul-template with default settings, which keeps each file that it has rendered."""

    def __init__(self, site: Deployment, host: Host, token: str, stack: ExitStack) -> None:
        self._folder = site.folder / f"template-{host.id}"
        self._folder.mkdir()
        (self._folder / "in").write_text(TEMPLATE)
        variables = {"CONSUL_HTTP_ADDR": host.url, "CONSUL_HTTP_TOKEN": token, "PATH": os.environ["PATH"]}
        if host.tls:
            variables["CONSUL_CACERT"] = str(host.home / "ca.pem")
        command = [require_client("consul-template"), "-template", "in:out:cat out >> renders"]
        with (self._folder / "log").open("w") as log:
            process = stack.enter_context(subprocess.Popen(command, cwd=self._folder, env=variables, stderr=log))
        stack.callback(process.kill)

    def renders(self) -> list[str]:
        return (self._folder / "renders").read_text().splitlines()

    def log(self) -> str:
        return (self._folder / "log").read_text()


class Scenario:
    """A cluster of the previous release with its clients."""

    def __init__(self, folder, stack: ExitStack) -> None:
        self.stack, self.old = stack, source_of(PREVIOUS)
        self.site = Deployment(folder, self.old, stack)
        self.site.start_with_init()
        self.node = self.site.nodes[0]
        self.ca = self.node.home / "ca.pem"
        (folder / "edges.token").write_text(self.token("edges", "read", "register:system/agents"))
        middle = self.add_edge("e2", self.site.cluster.urls)
        self.edges = [self.site.edge, middle, self.add_edge("e3", [middle.url])]
        self.services = {edge.id: stack.enter_context(guarded_service()) for edge in self.edges}
        self.steps: list[str] = []

    def token(self, name: str, *rules: str) -> str:
        allowed = (f"--allow={rule}" for rule in rules)
        return self.node.run("tokens", "create", name, *allowed, *self.site.client_flags()).strip()

    def add_edge(self, id: str, follow: list[str]) -> EdgeHost:
        options = "--token-file", str(self.site.folder / "edges.token"), "--ca-file", str(self.ca)
        edge = EdgeHost(id, self.site.folder, follow=follow, options=options, token=self.node.token)
        return self.site.add(edge, self.old).start().wait_ready()

    def start_clients(self) -> None:
        self.register_checks("at")
        token = self.token("template", "read")
        self.templates = [Template(self.site, host, token, self.stack) for host in (self.node, self.site.edge)]
        jobs = [self.job(f"{kind}-{number}", hosts) for number in range(JOBS) for kind, hosts in self.kinds()]
        targets = [f"{node.host}:{node.http_port}" for node in self.site.nodes]
        running = scraping(self.site.folder, targets, self.token("prometheus", "read"), self.ca.read_text(), jobs)
        self.prometheus = self.stack.enter_context(running)
        self.targets = len(targets) + JOBS * (len(targets) + len(self.edges))

    def kinds(self) -> list[tuple[str, list]]:
        return [("nodes", self.site.nodes), ("edges", self.edges)]

    def job(self, name: str, hosts: list[Host]) -> dict:
        return {
            "job_name": name,
            "scrape_interval": "10s",
            "scheme": "https" if hosts[0].tls else "http",
            "tls_config": {"ca_file": "ca.pem"},
            "authorization": {"credentials_file": "prometheus.token"},
            "static_configs": [{"targets": [f"{host.host}:{host.http_port}" for host in hosts]}],
        }

    def register_checks(self, prefix: str) -> None:
        for edge in self.edges:
            self.services[edge.id].register(edge, f"{prefix}-{edge.id}")
        for edge in self.edges:
            self.services[edge.id].wait_passing(self.node, f"{prefix}-{edge.id}")

    def use(self, step: str) -> None:
        """Register more checks, and wait until every client has done its work once more."""
        started = time.time()
        self.steps.append(line := f"e1 e3 {step}")
        assert self.node.request("PUT", "/v1/kv/app/step", step.encode()).status == 200
        self.register_checks(step)
        for template in self.templates:
            eventually(lambda template=template: line in template.renders(), WAIT_S, f"a render of {step}")
        scraped = f"timestamp(up) > {started}"
        eventually(lambda: len(self.prometheus.query(scraped)) == self.targets, WAIT_S, "a scrape of every target")

    def upgrade(self, host: Host) -> None:
        assert f"to {__version__}" in host.install(ROOT).run("upgrade", "--data-dir", str(host.data))
        eventually(lambda: self.node.run("status", *self.site.client_flags()), WAIT_S, "a healthy cluster")
        self.use(f"after-{host.id}")

    def saved_passwords(self, edge: EdgeHost) -> set[str]:
        """Return the edges whose passwords an edge has on its disk."""
        content = b"".join(files_of(edge.data).values())
        return {id for id, service in self.services.items() if service.password.encode() in content}


def test_upgrade_fails_no_scrape_render_or_check(tmp_path, print_result):
    require_client("consul-template")
    with ExitStack() as stack:
        scenario = Scenario(tmp_path, stack)
        scenario.start_clients()
        scenario.use("before")
        eventually(lambda: scenario.saved_passwords(scenario.site.edge) == {"e1", "e2", "e3"}, WAIT_S, "the old state")

        for host in (*scenario.site.nodes, *scenario.edges):
            scenario.upgrade(host)

        assert scenario.node.request("GET", "cluster").json()["level"] == LEVEL
        assert scenario.prometheus.query("min_over_time(up[1h]) == 0") == []
        for template in scenario.templates:
            assert template.renders() == scenario.steps
            assert re.findall(r".*\[(?:WARN|ERR).*", template.log()) == []
        for edge in scenario.edges:
            assert scenario.services[edge.id].refused == []
            eventually(lambda edge=edge: scenario.saved_passwords(edge) == {edge.id}, WAIT_S, f"the disk of {edge.id}")
        events = scenario.node.request("GET", "events").json()["events"]
        assert [event for event in events if event["kind"] in ("check_failed", "expired")] == []

        [scrapes] = scenario.prometheus.query("sum(count_over_time(up[1h]))")
        probes = sum(service.passed.total() for service in scenario.services.values())
        print_result(
            f"none of {scrapes['value'][1]} scrapes, {2 * len(scenario.steps)} renders, {probes} probes failed"
        )
    assert "Traceback" not in scenario.site.logs()
