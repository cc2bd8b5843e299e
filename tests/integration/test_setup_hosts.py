"""``discovery init`` and ``discovery join`` with their defaults, on machines in namespaces."""

import contextlib
import json
import re
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.cluster.hosts import RAFT_PORT
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.cluster.systemd import running_systemd
from harness.guides import Reader, steps
from harness.waiting import eventually

pytestmark = pytest.mark.system
GUIDE = (Path(__file__).parents[2] / "docs/install.md").read_text()


def roles(machine: Machine) -> dict[str, str]:
    return {
        member["id"]: member["role"] for member in json.loads(machine.output("discovery members --json"))["members"]
    }


@pytest.mark.long
def test_guide_secures_three_nodes_and_an_edge_with_four_commands(
    tmp_path: Path, require_tool: Callable[[str, str], str]
) -> None:
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")
    with machines(tmp_path, ["n1", "n2", "n3", "worker"]) as hosts:
        with contextlib.closing(Reader(hosts)) as reader:
            reader.follow([*steps(GUIDE, "Create a cluster"), *steps(GUIDE, "Connect applications")])

        *nodes, worker = hosts
        assert sorted(roles(worker).values()) == ["follower", "follower", "leader"]
        for host in hosts:
            assert "healthy" in host.output("discovery status")
            for file in host.files():
                if file.name.endswith(("-key.pem", ".token")):
                    assert stat.S_IMODE(file.stat().st_mode) == 0o600, file
        assert len({(node.folder / "lib/discovery/tls/node-key.pem").read_text() for node in nodes}) == 3
        assert not [file for file in worker.files() if file.is_file() and b"PRIVATE KEY" in file.read_bytes()]
        edge_config = (worker.folder / "etc/discovery/discovery.toml").read_text()
        assert all(f"https://{node.address}:8500" in edge_config for node in nodes)
        for host in hosts:
            record = host.folder / "etc/discovery/ca.cluster.json"
            eventually(lambda file=record: len(json.loads(file.read_text())["members"]) == 3, what=str(record))
            host.output("discovery members --server localhost")
        assert worker.shell("discovery tokens join").returncode == 1


@pytest.mark.long
def test_unreachable_raft_port_changes_nothing_and_the_same_command_works_later(tmp_path: Path) -> None:
    with machines(tmp_path, ["First.example.net", "second"]) as (first, second):
        command = join_commands(first.output("discovery init"))[0]
        for blocked in (first, second):
            first.network.reset_connections(blocked.number, RAFT_PORT)
            result = second.shell(command, as_user=True)
            assert result.returncode == 1
            assert "cannot reach the Raft port" in result.stderr
            assert second.files() == []
            assert roles(first) == {"first": "leader"}
            first.output("discovery status")
            first.network.stop_resets(blocked.number)
        assert "second is ready as a voting node" in second.output(command, as_user=True)
        assert (second.folder / "home/.config/discovery/client.toml").exists()
        assert not (second.folder / "etc/discovery").exists()
        assert "healthy" in second.output("discovery status", as_user=True)
        assert "--systemd needs root" in second.shell(f"{command} --systemd", as_user=True).stderr


@pytest.mark.long
def test_systemd_runs_a_node_and_an_edge_as_the_service_user(tmp_path: Path) -> None:
    discovery = ("env", "-u", "DISCOVERY_PROFILE", f"XDG_CONFIG_HOME={tmp_path}", "PYTHONPATH=/opt/tree:/opt/packages")
    discovery += ("LD_LIBRARY_PATH=/opt/python/lib", "/opt/discovery/bin/discovery")  # type: ignore[assignment]
    with running_systemd(tmp_path, {}) as systemd:
        systemd.run("sh", "-ec", "userdel discovery; rm -r /etc/discovery /etc/systemd/system/discovery.service")
        init = (*discovery, "init", "--address", "127.0.0.1")
        assert all(line.endswith(" --systemd") for line in join_commands(systemd.run(*init)))
        eventually(lambda: systemd.show("ActiveState") == "active", what="an active unit")
        pid = systemd.show("MainPID")
        assert systemd.run("stat", "-c", "%U", f"/proc/{pid}", "/var/lib/discovery/tls/ca-key.pem").split() == [
            "discovery", "discovery",
        ]  # fmt: skip
        assert systemd.show("UnitFileState") == "enabled"
        assert "healthy" in systemd.run(*discovery, "status")
        eventually(lambda: "https://127.0.0.1:8500" in systemd.run("cat", "/etc/discovery/managed/ca.cluster.json"))
        assert "CERTIFICATE" in systemd.run("setpriv", "--reuid=65534", "cat", "/etc/discovery/ca.pem")
        systemd.run(*init, "--systemd")
        assert "systemctl stop discovery" in systemd.run(*init)
        assert systemd.show("MainPID") == pid

        # Replace the unit by an edge's, and let it follow a detached node.
        systemd.run("systemctl", "stop", "discovery")
        with pytest.raises(OSError, match="belongs to another user"):
            systemd.run(*init, "--no-systemd")
        with pytest.raises(OSError, match="belongs to the user discovery; run `systemctl start discovery`"):
            systemd.run(*discovery, "serve")
        other = ("--address", "127.0.0.2", "--id", "other", "--config-dir", "/opt/c", "--data-dir", "/opt/d")
        edge = join_commands(systemd.run(*discovery, "init", *other))[1].split()[1:]
        directories = ("--config-dir", "/etc/an edge", "--data-dir", "/var/lib/100% edge")
        assert "ready as an edge" in systemd.run(*discovery, *edge, "--id", "worker", *directories, "--systemd")
        eventually(lambda: systemd.show("ActiveState") == "active", what="an active unit")
        eventually(lambda: "https://127.0.0.2:8500" in systemd.run("cat", "/etc/an edge/managed/ca.cluster.json"))


@pytest.mark.long
def test_uninstalling_leaves_nothing(tmp_path: Path) -> None:
    _, *scripts = re.findall(r"^```sh\n(.*?)^```$", GUIDE.partition("\n## Uninstall\n")[2], re.M | re.S)
    shared = "/usr/local/bin /usr/lib/sysusers.d /usr/lib/tmpfiles.d"  # the machine's own, until they are covered
    clean = "env", "-i", "HOME=/opt/home", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "LD_LIBRARY_PATH=/opt/python/lib"
    with running_systemd(tmp_path, {}) as systemd:

        def shell(script: str) -> str:
            return systemd.run(*clean, "PYTHONPATH=/opt/tree:/opt/packages", "sh", "-ec", script)

        shell(f"for folder in {shared}; do mount -t tmpfs tmpfs $folder; done")
        shell("ln -s /opt/discovery/bin/discovery /usr/local/bin; touch /usr/lib/sysusers.d/discovery.conf")
        shell("userdel discovery; rm -r /etc/discovery; discovery init --address 127.0.0.1 --systemd")
        shell("systemctl enable discovery-sync@etcd; systemctl enable --now discovery-attend")
        shell("".join(scripts))
        assert shell(f"find /etc /var/lib /run/discovery* /opt/discovery* {shared} -name 'discovery*' || :") == ""
        assert shell("getent passwd discovery || getent group discovery || pgrep -a python || :") == ""
