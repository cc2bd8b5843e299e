"""What ``discovery drill`` reports about real services, edges and its own overload."""

import json
import re
import signal
import subprocess

import pytest

from harness.cluster.light_drill import drill_command
from harness.cluster.nodes import running_node
from harness.cluster.walkthrough import EDGE, operating
from harness.guides import Page
from harness.waiting import eventually

pytestmark = pytest.mark.long
DRILL = Page("drill.md")


def test_real_instances_and_sessions_of_a_cut_off_edge_are_named(tmp_path):
    drill = " ".join([*drill_command(light=True), "--short --yes"])
    with operating(tmp_path, EDGE) as operator:
        operator.run("systemctl restart discovery")  # now it runs in the unit's group
        operator.step(DRILL.steps("Run a drill on your own cluster")[0])
        operator.run("(umask 077; discovery tokens create app --allow register > app.token)")
        put = 'curl -X PUT -H "Authorization: Bearer $(cat app.token)" http://127.0.0.1:8500/v1'
        operator.run(f"""{put}/agent/service/register -d '{{"Name": "web"}}'""")
        operator.run(f"""{put}/session/create -d '{{"Name": "primary"}}'""")
        operator.replacements["discovery drill"] = f"{drill} 2>&1 --json report.json"

        [output] = operator.follow(DRILL, "Check your own edge")

        print(output)
        before, _, after = output.partition("isolate the edge")
        assert "worker: default/web/" in before
        assert "worker: primary" in before
        assert re.search(r"default/web/\S+ on worker left DNS for [\d.]+ s \(", after)
        assert re.search(r"the session primary \S+ on worker ended", after)
        assert "PASSED WITH IMPACT: 1 of 1" in after
        [result] = json.loads(operator.path("report.json").read_text())["results"]
        assert "dns_gap.worker" in [measure["key"] for measure in result["measures"]]

        rules = "--allow read:system --allow register:drill --allow 'register:key:drill/*'"
        operator.run(f"(umask 077; discovery tokens create narrow {rules} > narrow.token)")
        output = operator.run(f"{drill} heartbeat-stop --token-file narrow.token")
        assert "the token cannot see all real instances" in output
        assert "PASSED, IMPACT UNKNOWN" in output


@pytest.fixture
def node(tmp_path):
    with running_node(tmp_path) as node:
        yield node


def test_stalled_drill_is_inconclusive_and_runs_the_next_scenario(node):
    def services():
        listed = node.request("GET", "namespaces/drill/services").json()["services"]
        return [service["name"] for service in listed if service["instances"]]

    eventually(lambda: node.request("GET", "namespaces/system/services/discovery/instances").json()["instances"])
    command = [*drill_command(light=True), "mass-expiry", "heartbeat-stop", "--short", "--mass=2000"]
    with subprocess.Popen([*command, "--server", node.url, "--json"], stdout=subprocess.PIPE) as drill:
        eventually(lambda: any(name.startswith("dead-") for name in services()), 60)
        drill.send_signal(signal.SIGSTOP)
        try:
            eventually(lambda: not services(), 60, "the expiry of the drill's instances")
        finally:
            drill.send_signal(signal.SIGCONT)
        stalled, following = json.loads(drill.communicate(timeout=120)[0])["results"]
    assert stalled["verdict"] == "inconclusive"
    assert "stalled for" in stalled["overload"]
    assert following["verdict"] == "passed"
    assert drill.returncode == 3
