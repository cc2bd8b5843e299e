"""The examples of the pages on operations and drills, at a node and at an edge of a cluster from ``init``."""

import json
import re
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
WEB = "web.default.svc.cluster.local"
CALLER = f"""while sleep 0.2; do
    for address in $(dig @127.0.0.1 -p 8600 +short {WEB} | grep . || echo 127.0.0.1); do
        curl --max-time 10 --output /dev/null --write-out '%{{http_code}}\\n' http://$address:8080/
    done
done"""  # an empty answer fails too, because the caller's host has no web server


def test_operations_page(operator: Operator, require_tool) -> None:
    page, prometheus = Page("operations.md"), require_tool("prometheus", "prometheus")
    operator.replacements["healthy"] = "healthy, with 1 piece of advice"
    [status] = operator.follow(page, "Check a cluster")
    assert "the cluster has a single node" in status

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


def start_web(operator: Operator, host: str, instance: str) -> None:
    options = f"--id {instance} --token-file web.token --port http=8080 --check-http http/"
    operator.run(f"discovery run web {options} -- python3 -m http.server 8080 &", host)
    operator.expect(f"discovery instances --host {host}", f"…{instance}…")


def take_down_and_bring_back(operator: Operator, host: str, instance: str) -> None:
    """Follow the section for one host. Stop and start its web server where the text says so."""
    operator.replacements |= {
        "worker": host,
        "web-0": instance,
        "10.0.0.4   http": f"{operator.machines[host].address}  http",  # it is one digit longer
        "discovery maintenance": "2>&1 discovery maintenance",  # the page shows the hints too
    }
    for step in Page("operations.md").steps("Take a host down for maintenance"):
        if step.command == "systemctl stop discovery":
            operator.run("kill $!; wait", host)
        operator.step(step._replace(host=host) if step.host == EDGE else step)
        if step.command == "systemctl start discovery":
            start_web(operator, host, instance)
            operator.expect(f"discovery instances --host {host} --json", '…"own_status": "ready"…')


def test_maintenance_of_an_edge_and_of_the_leader_fails_no_call(tmp_path: Path) -> None:
    instances = {EDGE: "web-0", "n1": "web-1", "n3": "web-2"}
    with operating(tmp_path, "n2", nodes=3, edge=True) as operator:
        operator.run("discovery tokens create web --allow register:default/web > web.token")
        for host, instance in instances.items():
            operator.run(f"scp web.token {host}:")
            start_web(operator, host, instance)
        operator.resolves(WEB, *sorted(operator.machines[host].address for host in instances))
        operator.run(f"({CALLER} > calls.log) &")

        take_down_and_bring_back(operator, EDGE, "web-0")
        operator.run("discovery leader --to n1")
        take_down_and_bring_back(operator, "n1", "web-1")

        operator.run("kill $!")
        assert operator.run("discovery leader") != "n1"
        assert set(operator.path("calls.log").read_text().split()) == {"200"}


def lighten(operator: Operator) -> None:
    operator.replacements["discovery drill"] = f"{LIGHT_DRILL} --yes --json report.json"


def results(operator: Operator) -> dict[str, str]:
    """Return the failure of each scenario that has run, which is empty if it has passed."""
    report = json.loads(operator.path("report.json").read_text())
    return {result["name"]: result["failure"] for result in report["results"] if not result["skipped"]}


def test_drill_on_your_own_cluster(host: str, tmp_path: Path) -> None:
    with operating(tmp_path, host, nodes=3) as operator:
        [plan] = DRILL.blocks(OWN_CLUSTER, "toml")
        rule, run_all = DRILL.blocks("Run all scenarios")
        for name in ("n1", "n2", "n3"):
            operator.write(rule.file, rule.text, name)
        operator.write(plan.file, plan.text)
        lighten(operator)
        create_token, kill_leader = DRILL.steps(OWN_CLUSTER)
        operator.step(create_token)
        verdict = re.sub(r"(?<=0 of )[\d,]+", "…", kill_leader.output[-1])  # the totals vary
        operator.step(kill_leader._replace(output=[f"…{verdict}"]))

        operator.step(*run_all.steps())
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
    dev, drill = (step.command.partition("#")[0] for step in DRILL.steps("Try a drill on your laptop"))
    with machines(tmp_path, ["laptop"]) as [laptop]:
        laptop.start(dev, "dev.log")
        eventually(lambda: "Press Ctrl-C to stop" in (laptop.folder / "dev.log").read_text(), 90, "the cluster")
        output = laptop.output(f"{drill.replace('discovery drill', LIGHT_DRILL)} --yes")
        assert ": 10 of 10 scenarios passed" in output
        assert "PASSED" in (laptop.folder / "home/drill.html").read_text().upper()
