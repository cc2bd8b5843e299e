"""The examples of the pages on operations and drills, at a node and at an edge of a cluster from ``init``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.cluster.light_drill import drill_command
from harness.cluster.setup_hosts import machines
from harness.cluster.walkthrough import CONFIG, EDGE, Operator, operating
from harness.dev.tree import ROOT
from harness.guides import Page
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
DRILL = Page("drill.md")
LIGHT_DRILL = " ".join([*drill_command(light=True), "--short"])  # other tests share the machine
OWN_CLUSTER = "Run a drill on your own cluster"


def test_operations_page(operator: Operator, require_tool) -> None:
    page, prometheus = Page("operations.md"), require_tool("prometheus", "prometheus")
    [status] = operator.follow(page, "Check a cluster")
    assert "healthy" in status

    operator.write(CONFIG, '[dns]\nextra_zones = ["corp.internal"]\n')
    operator.follow(page, "Change the configuration")
    operator.expect("dig @127.0.0.1 -p 8600 corp.internal SOA", "…NOERROR…")
    operator.run("discovery upgrade")

    operator.follow(page, "Alerts and dashboard")
    [config] = page.blocks("Alerts and dashboard", "yaml")
    operator.write("prometheus.yml", f"global: {{scrape_interval: 1s}}\n{config.text}")
    operator.run(f"cp {ROOT}/deploy/prometheus/alerts.yml .")
    operator.run(f"{prometheus} --config.file=prometheus.yml --web.listen-address=127.0.0.1:9090 &")
    operator.expect("curl http://127.0.0.1:9090/api/v1/query?query=discovery_build_info", '…"10.0.0.1:8500"…')


def lighten(operator: Operator) -> None:
    operator.replacements["discovery drill"] = f"{LIGHT_DRILL} --yes --json report.json"


def results(operator: Operator) -> dict[str, str]:
    """Return the failure of each scenario that has run, which is empty if it has passed."""
    report = json.loads(operator.path("report.json").read_text())
    return {result["name"]: result["failure"] for result in report["results"] if not result["skipped"]}


def test_drill_on_your_own_cluster(host: str, tmp_path: Path) -> None:
    with operating(tmp_path, host, nodes=3) as operator:
        plan, rule = (block for block in DRILL.blocks(OWN_CLUSTER) if block.file)
        for name in ("n1", "n2", "n3"):
            operator.write(rule.file, rule.text, name)
        operator.write(plan.file, plan.text.partition("[nodes.n3]")[0])  # n3 is no virtual machine
        lighten(operator)
        for step in DRILL.steps(OWN_CLUSTER):
            operator.step(step)

        scenarios = "leader-kill node-kill leader-pause partition rolling-restart heartbeat-stop mass-expiry read-storm"
        assert results(operator) == dict.fromkeys(scenarios.split(), "")
        assert "drill" not in operator.run("discovery kv list; discovery instances")
        operator.expect("discovery status", "…healthy…")


def test_drill_of_your_own_edge(tmp_path: Path) -> None:
    with operating(tmp_path, EDGE) as operator:
        operator.run("systemctl restart discovery")  # now it runs in the unit's group
        lighten(operator)
        operator.step(DRILL.steps(OWN_CLUSTER)[0])
        operator.follow(DRILL, "Check your own edge")
        assert results(operator) == {"edge-partition": ""}
        operator.expect("discovery status", "…healthy…")


def test_drill_of_a_development_cluster(tmp_path: Path) -> None:
    dev, drill = (step.command.partition("#")[0] for step in DRILL.steps("Example"))
    with machines(tmp_path, ["laptop"]) as [laptop]:
        laptop.start(dev, "dev.log")
        eventually(lambda: "Press Ctrl-C to stop" in (laptop.folder / "dev.log").read_text(), 90, "the cluster")
        output = laptop.output(f"{drill.replace('discovery drill', LIGHT_DRILL)} --yes")
        assert ": 10 of 10 scenarios passed" in output
        assert "PASSED" in (laptop.folder / "home/drill.html").read_text().upper()
