"""The units in deploy/systemd, checked with systemd's tools and run by a real systemd."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from discovery.cli.setup import runners
from discovery.supervisor.main import LEFT_EXIT_CODE
from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import request
from harness.cluster.systemd import ROOT, UNITS, Systemd, running_systemd
from harness.sources.etcd import Etcd
from harness.waiting import eventually

EXPOSURE_MAX = {
    "discovery": 20,
    "discovery-agent": 20,
    "discovery-sync@": 20,
    "discovery-overlay": 30,
    "discovery-attend": 60,
}  # the last runs as root, to enter namespaces
PROGRAM = "/opt/discovery/bin/discovery"
TIMEOUT_S = 60
DNS = ("127.0.0.1", 53)
URL = "http://127.0.0.1:8500"
SINGLE_NODE = 'data_dir = "/var/lib/discovery"\n[dns]\nlisten = ["127.0.0.1:53"]\nworkers = 1\n'
AGENT = f"DISCOVERY_SERVER={URL}\nAGENT_OPTIONS=--host-address 10.0.0.9 --ttl 30\n"
MISSING_PEER = 'id = "n1"\n' + SINGLE_NODE + '[peers]\nn1 = "127.0.0.1:8300"\nn2 = "127.0.0.1:8301"\n'


@pytest.fixture
def analyze(require_tool: Callable[[str, str], str]) -> Callable[..., str]:
    program = require_tool("systemd-analyze", "systemd")

    def run(*line: str) -> str:
        done = subprocess.run([program, *line], capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    return run


def settings(name: str) -> dict[str, list[str]]:
    """Return the settings in a unit's [Service] section."""
    values: dict[str, list[str]] = {}
    for line in (UNITS / f"{name}.service").read_text().partition("[Service]")[2].partition("\n[")[0].splitlines():
        key, equals, value = line.partition("=")
        if equals and not line.startswith("#"):
            values.setdefault(key, []).append(value)
    return values


@pytest.mark.parametrize("name", EXPOSURE_MAX)
def test_unit_is_valid_and_hardened(name: str, analyze: Callable[..., str], tmp_path: Path) -> None:
    unit = tmp_path / f"{name.replace('@', '@test')}.service"
    unit.write_text((UNITS / f"{name}.service").read_text().replace(PROGRAM, sys.executable))
    assert analyze("verify", "--man=no", str(unit)) == ""
    report = analyze("security", "--offline=yes", "--no-pager", f"--threshold={EXPOSURE_MAX[name]}", str(unit))
    assert re.search(rf"exposure level for {unit.name}: \d\.\d (OK|MEDIUM)", report)


def test_node_unit_has_required_settings() -> None:
    values = settings("discovery")
    assert values["ExecStart"][0].split()[:2] == [PROGRAM, "serve"]
    expected = {
        "Type": "notify",
        "NotifyAccess": "main",
        "User": "discovery",
        "KillMode": "mixed",
        "LimitNOFILE": "65536",
    }
    expected |= {"StateDirectory": "discovery", "AmbientCapabilities": "CAP_NET_BIND_SERVICE"}
    assert {key: values[key][-1] for key in expected} == expected
    assert float(values["TimeoutStopSec"][0]) > 23, "must exceed the longest shutdown"


@pytest.mark.parametrize("role", [["serve"], ["edge", "--ca-file", "/srv/ca.pem"]], ids=["node", "edge"])
def test_reload_checks_the_file_that_init_or_join_chose(role: list[str]) -> None:
    command = [*runners.program(), *role, "--config", "/srv/my $conf/discovery.toml"]
    unit = runners.unit_text(runners.UNIT_TEMPLATE.read_text(), command, Path("/srv/data"))
    send, check = re.findall(r"^ExecReload=(.*)$", unit, re.M)
    assert send == "/bin/kill -HUP $MAINPID"
    assert shlex.split(check) == [
        *runners.program(),
        "check-config",
        "--quiet",
        "--config",
        "/srv/my $$conf/discovery.toml",
    ]


def test_node_unit_restarts_unless_its_host_has_left() -> None:
    """Exit code 2 includes an address that is not up yet after a boot, and a port that is briefly in use."""
    values = settings("discovery")
    assert values["Restart"] == ["always"]
    assert values["RestartPreventExitStatus"] == [str(LEFT_EXIT_CODE)]


@pytest.mark.system
@pytest.mark.long
def test_systemd_starts_watches_and_stops_the_node(tmp_path: Path) -> None:
    with running_systemd(tmp_path, {"discovery.toml": SINGLE_NODE, "agent.env": AGENT}, "WatchdogSec=5\n") as systemd:
        systemd.run("systemctl", "start", "discovery", "discovery-agent")
        assert systemd.show("ActiveState") == "active"
        assert systemd.show("StatusText").startswith("ready id=n1 ")
        status = Path(f"/proc/{supervisor(systemd)}/status").read_text()
        assert re.search(r"^CapEff:\s+0000000000000400$", status, re.M), "CAP_NET_BIND_SERVICE and no other"
        assert re.search(r"^Seccomp:\s+2$", status, re.M)
        assert re.search(r"^NoNewPrivs:\s+1$", status, re.M)
        assert not re.search(r"^Uid:\s+0", status, re.M)
        with systemd.inside():
            body = {"address": "10.1.2.3", "ttl": None}
            path = "/api/v1/namespaces/default/services/web/instances/a"
            assert request(URL, "PUT", path, body).status == 201
            assert query_dns(DNS, "web.default.svc.cluster.local.").addresses == ["10.1.2.3"]

        systemd.run("systemctl", "reload", "discovery")
        systemd.run("sh", "-c", "echo 'bogus = = 1' >>/etc/discovery/discovery.toml")
        with pytest.raises(OSError, match=r"Job for discovery\.service failed"):
            systemd.run("systemctl", "reload", "discovery")
        eventually(lambda: "SIGHUP: reload failed" in systemd.log(), TIMEOUT_S, "the daemon's own report")
        systemd.run("sed", "-i", "/bogus/d", "/etc/discovery/discovery.toml")

        systemd.run("systemctl", "kill", "--signal=USR2", "--kill-whom=main", "discovery")
        eventually(lambda: "upgrade complete" in systemd.log(), TIMEOUT_S, "an upgrade")
        eventually(lambda: systemd.show("ActiveState") == "active", TIMEOUT_S, "active again")
        assert systemd.show("NRestarts") == "0"

        os.kill(supervisor(systemd), signal.SIGSTOP)
        eventually(lambda: systemd.show("NRestarts") == "1", TIMEOUT_S, "a restart by the watchdog")
        eventually(lambda: systemd.show("ActiveState") == "active", TIMEOUT_S, "active again")
        with systemd.inside():
            assert query_dns(DNS, "web.default.svc.cluster.local.").addresses == ["10.1.2.3"]

        # An agent keeps retrying while its engine is absent.
        eventually(lambda: "engine=/run/docker.sock" in systemd.log(), TIMEOUT_S, "a log message of the agent")
        agent = "discovery-agent.service"
        assert (systemd.show("ActiveState", agent), systemd.show("NRestarts", agent)) == ("active", "0")
        systemd.run("systemctl", "stop", "discovery-agent", "discovery")
        assert (systemd.show("ActiveState"), systemd.show("Result")) == ("inactive", "success")
        assert systemd.show("Result", agent) == "success"
        assert "draining" in systemd.log()


@pytest.mark.system
@pytest.mark.long
def test_unit_of_a_node_without_state_or_peers_finishes_starting(tmp_path: Path) -> None:
    """The start timeout is five seconds and the peer never starts. The node extends the timeout while it waits."""
    with running_systemd(tmp_path, {"discovery.toml": MISSING_PEER}, "TimeoutStartSec=5\nWatchdogSec=2\n") as systemd:
        systemd.run("systemctl", "start", "discovery")
        assert systemd.show("StatusText").startswith("waiting for peers n2")
        assert systemd.log().count("not ready yet: waiting for") >= 2
        assert "ready id=" not in systemd.log()
        assert systemd.show("NRestarts") == "0"
        systemd.run("systemctl", "stop", "discovery")
        assert systemd.show("Result") == "success"


@pytest.mark.long
def test_sync_unit_runs_as_its_page_says(tmp_path: Path) -> None:
    section = (ROOT / "docs/deploy/systemd.md").read_text().partition("\n## Syncs\n")[2]
    variables, commands = re.findall(r"^```sh\n(.*?)^```$", section, re.M | re.S)
    unit, etcd = "discovery-sync@etcd.service", Etcd(tmp_path)
    with running_systemd(tmp_path, {}) as systemd, systemd.inside(), contextlib.ExitStack() as stack:

        def shell(script: str) -> str:
            paths = f"PATH={Path(PROGRAM).parent}:/usr/sbin:/usr/bin", "PYTHONPATH=/opt/tree:/opt/packages"
            clean = "env", "-i", f"HOME={tmp_path}", "LD_LIBRARY_PATH=/opt/python/lib", *paths
            return systemd.run(*clean, "sh", "-ec", f"cd {ROOT}; {script}")

        def wait_for(address: str) -> None:
            etcd.write({"/skydns/internal/corp/web/x1": {"host": address}})
            name = "web.default.svc.cluster.local."
            eventually(lambda: query_dns(("127.0.0.1", 8600), name).addresses == [address], TIMEOUT_S, address)

        stack.callback(etcd.stop)
        etcd.start()
        shell(
            f"rm -r /etc/discovery /etc/systemd/system/discovery.service; {PROGRAM} init --address 127.0.0.1 --systemd"
        )
        shell(f"echo '{variables.replace('10.0.0.2:2379', etcd.url)}' >/etc/discovery/sync-etcd.env; {commands}")
        wait_for("10.0.0.7")
        root = f"/proc/{systemd.show('MainPID', unit)}/root"
        assert shell(f"stat -c %U {root}; ls {root}/var/lib/discovery").split() == ["discovery"]

        systemd.run("systemctl", "kill", "--signal=KILL", unit)
        wait_for("10.0.0.8")
        assert systemd.show("NRestarts", unit) == "1"
        systemd.run("systemctl", "stop", unit)
        assert systemd.show("Result", unit) == "success"

        shell(f"echo SYNC_ARGUMENTS=etcd --typo >/etc/discovery/sync-etcd.env; systemctl start {unit}")
        eventually(lambda: systemd.show("ActiveState", unit) == "failed", TIMEOUT_S, "the unit to give up")


def supervisor(systemd: Systemd) -> int:
    """Return the pid of the main process as seen from outside its PID namespace."""
    inner = systemd.show("MainPID")

    def find_pid() -> int:
        for path in Path("/proc").glob("[0-9]*/status"):
            try:
                text = path.read_text()
            except OSError:
                continue
            if re.search(rf"^NSpid:\s+\d+\s+{inner}$", text, re.M) and _within(path, systemd):
                return int(path.parent.name)
        return 0

    return eventually(find_pid, TIMEOUT_S, f"the process {inner}")


def _within(path: Path, systemd: Systemd) -> bool:
    return os.stat(path.parent / "ns/pid").st_ino == os.stat(f"/proc/{systemd.pid}/ns/pid").st_ino
