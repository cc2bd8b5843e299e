"""``set-address``, ``certs save`` and ``init --restore`` on a single node under the shipped systemd unit."""

import json
from pathlib import Path

import pytest

from harness.cluster.systemd import running_systemd

pytestmark = pytest.mark.system


@pytest.mark.long
def test_single_node_is_moved_and_rebuilt_under_systemd(tmp_path: Path) -> None:
    discovery = ["env", "-u", "DISCOVERY_PROFILE", f"XDG_CONFIG_HOME={tmp_path}", "PYTHONPATH=/opt/tree:/opt/packages"]
    discovery += ["LD_LIBRARY_PATH=/opt/python/lib", "/opt/discovery/bin/discovery"]
    with running_systemd(tmp_path, {}) as systemd:

        def run(line: str) -> str:
            return systemd.run(*discovery, *line.split())

        systemd.run("sh", "-ec", "userdel discovery; rm -r /etc/discovery /etc/systemd/system/discovery.service")
        run("init --id n1 --address 127.0.0.1 --zone corp.test --datacenter eu --systemd")
        run("kv put color blue")
        assert "systemctl stop discovery" in run("set-address 127.0.0.2")
        [member] = json.loads(run("members --json"))["members"]
        assert (member["raft"], member["http"]) == ("127.0.0.2:8300", "https://127.0.0.2:8500")
        owners = ("stat", "-c", "%U", f"/proc/{systemd.show('MainPID')}", "/var/lib/discovery/tls/node.pem")
        assert systemd.run(*owners).split() == ["discovery", "discovery"]

        run("certs save /opt/ca.saved")
        run("snapshot save /opt/last.snapshot")
        restore = "init --id n2 --address 127.0.0.2 --restore /opt/last.snapshot --ca /opt/ca.saved --systemd"
        with pytest.raises(OSError, match="was not rebuilt from this backup"):
            run(restore.replace("n2", "n1"))
        lose = "systemctl stop discovery; cp /etc/discovery/ca.pem /opt; rm -r /etc/discovery /var/lib/discovery"
        systemd.run("sh", "-ec", lose)
        run(restore)
        assert run("kv get color --ca-file /opt/ca.pem").strip() == "blue"
        assert 'zone = "corp.test"\ndatacenter = "eu"' in systemd.run("cat", "/etc/discovery/discovery.toml")
