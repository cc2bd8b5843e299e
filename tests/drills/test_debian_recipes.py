"""The manual's recipes for script checks, on Debian hosts that boot with systemd."""

import json
import re
import shlex
import time
from collections.abc import Iterator

import pytest

from harness.cluster.debian_hosts import Host, debian_hosts, set_up_cluster
from harness.dev.tree import ROOT
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S = 120
SCRIPT_ROWS = re.findall(
    r"^\| .+ \| `(.+)` \| (`\w+=.+`) \|$", (ROOT / "docs/guides/service-files.md").read_text(), re.M
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    """Run a node that runs script checks, with the files that the page's examples look for."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1"]) as (node,):
        node.install()
        set_up_cluster([node])
        node.output("install -d /etc/discovery/services /home/app; touch /tmp/ready /home/app/ready")
        settings = 'services_dir = "/etc/discovery/services"\nchecks.scripts = true\n'
        node.write("/etc/discovery/discovery.toml", settings + node.output("cat /etc/discovery/discovery.toml"))
        yield node


def script_status(node: Host, command: str, drop_in: list[str]) -> str:
    """Restart the node with a drop-in and a new check, and return the check's first result."""
    name = f"script-{time.monotonic_ns()}"
    check = {"id": name, "args": ["sh", "-c", f"{command}; code=$?; echo ran; exit $code"], "interval": "1s"}
    node.write("/etc/discovery/services/script.json", json.dumps({"service": {"name": name, "check": check}}))
    node.output("systemctl edit --stdin discovery; systemctl restart discovery", "\n".join(["[Service]", *drop_in, ""]))
    token = '"Authorization: Bearer $(cat /etc/discovery/operator.token)"'
    url = shlex.quote(f"https://localhost:8500/v1/health/checks/{name}")

    def results() -> list[str]:
        checks = json.loads(node.output(f"curl -fsS --cacert /etc/discovery/ca.pem -H {token} {url}"))
        return [check["Status"] for check in checks if "ran" in check["Output"]]

    return eventually(results, TIMEOUT_S, f"a result of {command}")[0]


def test_page_has_four_drop_ins() -> None:
    assert len(SCRIPT_ROWS) == 4


@pytest.mark.parametrize(("command", "lines"), SCRIPT_ROWS, ids=[command for command, _ in SCRIPT_ROWS])
def test_script_passes_only_with_its_drop_in(node: Host, command: str, lines: str) -> None:
    assert script_status(node, command, []) == "warning"
    assert script_status(node, command, re.findall(r"`(.+?)`", lines)) == "passing"


def test_script_writes_to_shared_tmp_only_with_a_further_line(node: Host) -> None:
    assert script_status(node, "mktemp", ["PrivateTmp=no"]) == "warning"
    assert script_status(node, "mktemp", ["PrivateTmp=no", "ReadWritePaths=/tmp"]) == "passing"


def test_ss_and_systemctl_need_no_drop_in(node: Host) -> None:
    command = "ss -Hltn 'sport = :8500' | grep -q . && systemctl is-active systemd-journald"
    assert script_status(node, command, []) == "passing"
