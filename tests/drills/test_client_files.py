"""The clients' files of a host follow the members and the CA, also under a systemd unit that 0.7.0 installed."""

from pathlib import Path

import pytest

from discovery.base.access import trust
from discovery.client import known_cluster
from harness.cluster.setup_hosts import Machine, join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long
OWN_CA = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -subj /CN=own"


def authorities(file: Path) -> set[str]:
    return set(trust.fingerprints(file.read_text()))


def printed(summary: str) -> dict[str, str]:
    return dict(line.split(None, 1) for line in summary.splitlines() if line)


def ca_file(host: Machine) -> Path:
    return host.folder / "etc/discovery/ca.pem"


def test_hosts_and_a_laptop_follow_a_replacement_and_rotations_that_they_miss(tmp_path: Path) -> None:
    with machines(tmp_path, ["n1", "n2", "up", "down", "laptop"]) as (n1, n2, up, down, laptop):
        join_node, join_edge = join_commands(n1.output("discovery init"))
        stop_up, commands = printed(up.output(join_edge))["stop"], printed(down.output(join_edge))
        laptop.output(n1.output("discovery tokens create alice --allow operate --login"), as_user=True)
        laptop_ca = laptop.folder / "home/.config/discovery/client.ca.pem"
        old = authorities(ca_file(n1))
        up.output(f"{OWN_CA} >> /etc/discovery/ca.pem")
        own = authorities(ca_file(up)) - old

        n2.output(join_node)
        for host in (n1, up, down):
            eventually(lambda host=host: len(known_cluster.load(ca_file(host)).members) == 2, what=host.name)
        laptop.output("discovery members", as_user=True)
        n2.output("discovery members remove n1")
        n1.power_off()
        for host in (n2, up, down):
            eventually(lambda host=host: known_cluster.load(ca_file(host)).members == (f"https://{n2.address}:8500",))

        down.output(commands["stop"])
        eventually(lambda: "down  no " in n2.output("discovery members"), what="the stopped edge's failure")
        for _ in range(2):
            n2.output("discovery certs rotate")
        new = authorities(n2.folder / "lib/discovery/tls/ca.pem")
        assert (len(new), new & old) == (1, set())
        assert (authorities(ca_file(n2)), authorities(ca_file(up))) == (new, new | own)
        assert authorities(ca_file(down)) == authorities(laptop_ca) == old

        down.output(commands["start"])
        laptop.output("discovery members", as_user=True)
        assert authorities(laptop_ca) == new
        eventually(lambda: authorities(ca_file(down)) == new, what="the edge's catching up")

        up.output(f"{stop_up}; while kill -0 {stop_up.split()[1]}; do sleep 0.1; done")
        up.output(f"{OWN_CA} > /etc/discovery/ca.pem")
        assert "ready as an edge" in up.output(n2.output("discovery tokens join --edge"))
        assert new < authorities(ca_file(up))
