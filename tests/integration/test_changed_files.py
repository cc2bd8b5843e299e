"""A real node and edge read their hosts, zone and service files again when those change."""

import itertools
import json
import os
import signal

import pytest

from harness.cluster.nodes import running_node
from harness.cluster.secured import secured_cluster
from harness.waiting import eventually

pytestmark = pytest.mark.long

TIMEOUT_S = 90.0
ZONE = "@ SOA ns.example. admin.example. 1 2 3 4 5\n$INCLUDE part\n"


class ConfigMap:
    """A directory that is updated as the kubelet updates a volume: by swapping the link ``..data``."""

    def __init__(self, path, **files):
        self.path, self._numbers = path, itertools.count()
        path.mkdir()
        self.update(**files)

    def update(self, **files):
        version = self.path / f"..{next(self._numbers)}"
        version.mkdir()
        for name, text in files.items():
            (version / name).write_text(text)
        (self.path / "..data_tmp").symlink_to(version.name)
        (self.path / "..data_tmp").replace(self.path / "..data")
        for name in {*files, *(link.name for link in self.path.glob("[!.]*"))}:
            if name not in files:
                (self.path / name).unlink()
            elif not (self.path / name).is_symlink():
                (self.path / name).symlink_to(f"..data/{name}")


def wait_for(servers, name, *addresses):
    """Wait until the API and several DNS queries of each server give these addresses."""

    def answers(server):
        resolved = [record["data"] for record in server.request("GET", f"resolve?name={name}").json()["answers"]]
        return {tuple(resolved), *(tuple(server.query(f"{name}.").addresses) for _ in range(8))}

    eventually(lambda: all(answers(server) == {addresses} for server in servers), TIMEOUT_S, name)


def test_hosts_and_zone_files_are_reread(tmp_path):
    volume = ConfigMap(tmp_path / "volume", hosts="10.0.0.1 nas\n", zone=ZONE, part="a A 10.0.1.1\n")
    options = [f"--dns-hosts-file={volume.path}/hosts", f"--dns-zone-file=lab.example={volume.path}/zone"]
    with secured_cluster(tmp_path, options=options) as cluster:
        both = node, edge = cluster.node, cluster.join(options=options)
        volume.update(hosts="10.0.0.2 nas\n---\n", zone=ZONE, part="a A 10.0.1.2\n")
        wait_for(both, "nas", "10.0.0.2")
        wait_for(both, "a.lab.example", "10.0.1.2")
        assert "hosts:2: skipping the line" in node.log()

        (volume.path / "part").write_text(f"a A 10.0.1.3\n$INCLUDE {tmp_path}/later\n")
        eventually(lambda: all("later' cannot be read" in server.log() for server in both), TIMEOUT_S)
        (volume.path / "hosts").write_text("10.0.0.3 nas\n---\n")
        wait_for(both, "nas", "10.0.0.3")
        wait_for(both, "a.lab.example", "10.0.1.2")
        (tmp_path / "later").write_text("b A 10.0.1.4\n")
        wait_for(both, "b.lab.example", "10.0.1.4")

        (volume.path / "..data/hosts").unlink()
        eventually(lambda: all("hosts: cannot be read" in server.log() for server in both), TIMEOUT_S)
        (tmp_path / "later").write_text("b A 10.0.1.5\n")
        wait_for(both, "b.lab.example", "10.0.1.5")
        wait_for(both, "nas", "10.0.0.3")
        assert "SIGHUP" not in node.log() + edge.log()


@pytest.mark.parametrize("at_edge", [False, True], ids=["node", "edge"])
def test_service_files_are_reread(at_edge, tmp_path):
    def service_file(name, address):
        return json.dumps({"service": {"name": name, "address": address, "port": 80, "token": token}})

    volume = ConfigMap(tmp_path / "volume")
    options = [f"--services-dir={volume.path}"]
    with secured_cluster(tmp_path, options=[] if at_edge else options) as cluster:
        node, token = cluster.node, cluster.node.create_token("files", "register:default")
        agent = cluster.join(options=options) if at_edge else node
        volume.update(**{"web.json": service_file("web", "10.0.0.1")})
        web, db = (f"{name}.default.svc.cluster.local" for name in ("web", "db"))
        wait_for([node, agent], web, "10.0.0.1")
        volume.update(**{"web.json": service_file("web", "10.0.0.2")})
        wait_for([node, agent], web, "10.0.0.2")

        volume.update(**{"web.json": service_file("web", "10.0.0.3")[:20], "db.json": service_file("db", "10.0.0.4")})
        wait_for([node, agent], db, "10.0.0.4")
        assert agent.query(f"{web}.").addresses == ["10.0.0.2"]

        volume.update(**{"db.json": service_file("db", "10.0.0.4")})
        wait_for([node, agent], web)
        assert "SIGHUP" not in agent.log()


def test_file_that_a_reload_adds_is_watched(tmp_path):
    config, hosts = tmp_path / "node.toml", tmp_path / "hosts"
    config.write_text("")
    hosts.write_text("10.0.0.1 nas\n")
    with running_node(tmp_path, options=[f"--config={config}"]) as node:
        config.write_text(f'[dns]\nhosts_files = ["{hosts}"]\n')
        os.kill(node.supervisor, signal.SIGHUP)
        wait_for([node], "nas", "10.0.0.1")
        hosts.write_text("10.0.0.2 nas\n")
        wait_for([node], "nas", "10.0.0.2")
