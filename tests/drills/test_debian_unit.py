"""What systemd shows of the daemon at a boot and after a reload, on a cluster from ``init`` and ``join``."""

from collections.abc import Iterator

import pytest

from harness.cluster.container_site import Site
from harness.cluster.debian_hosts import OUTSIDE_ADDRESS, OUTSIDE_NAME, Host, boot_all, debian_hosts, set_up_cluster
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S = 120
CONFIG = "/etc/discovery/discovery.toml"
WEB_ADDRESS = "10.1.2.3"
LOOKUP = "dig @127.0.0.1 -p 8600 +tries=1 web.default.svc.cluster.local"
NEEDS_DNS = f"""[Unit]
After=discovery.service
[Service]
Type=oneshot
ExecStart={LOOKUP} +short
StandardOutput=file:/run/first-lookup
[Install]
WantedBy=multi-user.target
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    """Run the nodes n1, n2 and n3 and the edge worker, with one instance of the service web."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1", "n2", "n3", "worker"]) as hosts:
        for host in hosts:
            host.install()
            host.write("/etc/systemd/system/needs-dns.service", NEEDS_DNS)
            host.output("systemctl enable needs-dns")
        set_up_cluster(hosts[:3], hosts[3:])
        hosts[0].output(f"discovery register web --address {WEB_ADDRESS} --ttl none")
        yield hosts


@pytest.fixture
def hosts(installed: list[Host]) -> Iterator[list[Host]]:
    """Return the hosts once all serve the instance, and afterwards boot those that are off."""
    wait_until_healthy(installed)
    yield installed
    boot_all([host for host in installed if not host.running])


def wait_until_healthy(hosts: list[Host]) -> None:
    eventually(lambda: hosts[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")
    eventually(lambda: all(WEB_ADDRESS in host.output(LOOKUP) for host in hosts), TIMEOUT_S, "the instance")


def boot_alone(host: Host, hosts: list[Host]) -> None:
    """Power off all hosts, boot one, and wait until it has finished its boot."""
    for other in reversed(hosts):
        other.power_off()
    host.boot()
    eventually(lambda: host.show("ActiveState", "multi-user.target") == "active", TIMEOUT_S, "the end of the boot")


def warnings(host: Host) -> str:
    """Return the messages of the unit that have at least the priority ``warning``."""
    return host.output("journalctl -u discovery -p warning --boot --output cat")


def test_installed_unit_is_valid(hosts: list[Host]) -> None:
    for host in hosts:
        assert host.output("systemd-analyze verify discovery.service 2>&1") == ""


def test_node_without_a_quorum_finishes_its_boot_and_serves_dns(hosts: list[Host]) -> None:
    n1, n2, _, _ = hosts
    boot_alone(n1, hosts)
    assert n1.output("cat /run/first-lookup") == f"{WEB_ADDRESS}\n"
    assert n1.show("StatusText").startswith("waiting for a leader")

    n1.output(f"cp -p {CONFIG} /root/saved")
    n1.output(rf"sed -i '/^\[dns\]/a service_ttl = 3' {CONFIG}; systemctl reload discovery")
    eventually(lambda: n1.output(f"{LOOKUP} +noall +answer").split()[1] == "3", TIMEOUT_S, "the new TTL")
    n1.output(f"cp -p /root/saved {CONFIG}; systemctl reload discovery")

    n2.boot()
    eventually(lambda: n1.show("StatusText").startswith("ready id=n1 "), TIMEOUT_S, "a leader")
    assert n1.show("NRestarts") == "0"


def test_edge_without_nodes_finishes_its_boot_and_serves_dns(hosts: list[Host]) -> None:
    worker = hosts[3]
    boot_alone(worker, hosts)
    assert worker.output("cat /run/first-lookup") == f"{WEB_ADDRESS}\n"


@pytest.mark.parametrize("number", [0, 1, 3], ids=["node from init", "node from join", "edge"])
def test_reload_fails_for_an_invalid_file_and_the_journal_has_the_error(hosts: list[Host], number: int) -> None:
    host = hosts[number]
    pid = host.show("MainPID")
    host.output("systemctl reload discovery")
    host.output(f"echo 'bogus = = 1' >>{CONFIG}")
    try:
        assert host.shell("systemctl reload discovery").returncode == 1
        eventually(lambda: "SIGHUP: reload failed" in warnings(host), TIMEOUT_S, "the daemon's error")
        assert f"error:  {CONFIG}" in warnings(host)
        assert " INFO " not in warnings(host)
        assert WEB_ADDRESS in host.output(LOOKUP)
        Site("", hosts).wait_for_problem(rf".*{host.name} .*reload")
    finally:
        host.output(f"sed -i /bogus/d {CONFIG}")
    host.output("systemctl reload discovery")
    wait_until_healthy(hosts)
    assert host.show("MainPID") == pid


def test_journal_has_the_priorities_of_child_processes(hosts: list[Host]) -> None:
    debug = "journalctl -u discovery -p debug..debug --output cat"
    n1 = hosts[0]
    n1.output(f"""printf '[log]\\nformat = "json"\\nlevel = "debug"\\n' >>{CONFIG}; systemctl restart discovery""")
    try:
        eventually(lambda: '"process": "node"' in n1.output(debug), TIMEOUT_S, "a debug message of the node process")
        assert all('"level": "debug"' in line for line in n1.output(debug).splitlines())
        assert all(line.startswith("{") for line in n1.output(debug).splitlines())
    finally:
        n1.output(f"sed -i '/^\\[log\\]/,$d' {CONFIG}; systemctl restart discovery")


def test_sighup_to_all_processes_of_the_unit_ends_none(hosts: list[Host]) -> None:
    processes = "cat /sys/fs/cgroup/system.slice/discovery.service/cgroup.procs | sort"
    for host in hosts[2:]:
        before, reloads = host.output(processes), host.log().count("SIGHUP: no option changed")
        host.output("systemctl kill --signal HUP discovery")
        eventually(lambda: host.log().count("SIGHUP: no option changed") > reloads, TIMEOUT_S, "the reload")  # noqa: B023
        # A node also checks its certificates now, in a process of its own.
        eventually(lambda: host.output(processes) == before, TIMEOUT_S, "the same processes as before")  # noqa: B023


def test_hosts_return_from_a_restart_and_a_crash(hosts: list[Host]) -> None:
    for host in hosts[1], hosts[3]:
        host.output("systemctl restart discovery")
        wait_until_healthy(hosts)
    hosts[2].crash()
    hosts[2].boot()
    wait_until_healthy(hosts)


def test_hosts_return_from_reboots_after_rotations(hosts: list[Host]) -> None:
    old_ca = hosts[0].output("cat /etc/discovery/ca.pem")
    hosts[0].output("discovery certs rotate")
    hosts[0].output("discovery secret rotate")
    for host in hosts:
        host.reboot()
        wait_until_healthy(hosts)
        assert old_ca not in host.output("cat /etc/discovery/ca.pem")
        assert host.resolve(OUTSIDE_NAME) == [OUTSIDE_ADDRESS]
