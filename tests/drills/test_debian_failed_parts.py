"""What systemd does for the two units, on a host that was set up with the previous release and then upgraded."""

import pytest

from harness.cluster.debian_hosts import BUSYBOX, ENGINES, code_blocks, debian_hosts
from harness.cluster.releases import PREVIOUS
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

UNITS = ["discovery", "discovery-overlay"]
WATCHDOG_S = 30
LEASE_TTL_S = 15


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with debian_hosts(tmp_path_factory.mktemp("parts"), ["n1"], [ENGINES]) as [n1]:
        n1.install(PREVIOUS)
        n1.import_busybox()
        n1.output("discovery init --systemd --container-network")
        [upgrade] = code_blocks("upgrade.md", "Upgrade with pip")
        n1.output(f"cd {n1.checkout()}\n{upgrade.removesuffix('discovery status\n')}", timeout_s=600)
        yield n1


@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize(
    ("name", "value"),
    [("CPUWeight", "1000"), ("IOWeight", "1000"), ("OOMPolicy", "continue"), ("WatchdogUSec", f"{WATCHDOG_S}s")],
)
def test_upgrade_brings_the_new_settings(host, unit, name, value):
    assert host.show(name, unit) == value


def test_slice_protects_the_memory_of_both_units(host):
    assert int(host.show("MemoryLow", "system.slice")) == sum(int(host.show("MemoryLow", unit)) for unit in UNITS)


def test_watchdog_spares_a_container_process_without_a_daemon_and_replaces_a_hung_one(host):
    def process():
        return host.show("MainPID", "discovery-overlay")

    host.output("systemctl stop discovery; systemctl restart discovery-overlay")
    waiting = process()
    throughout(lambda: process() == waiting, WATCHDOG_S + 5, "the process that waits for its daemon")

    host.output("systemctl start discovery; systemctl kill --signal STOP --kill-whom=main discovery-overlay")
    eventually(lambda: process() not in (waiting, "0"), WATCHDOG_S + 15, "a new process")
    eventually(lambda: host.output("discovery status"), 120, "a healthy cluster")


def test_daemon_keeps_a_container_although_its_unit_hides_other_processes(host):
    def is_registered():
        return "kept" in host.output("discovery instances")

    host.output(f"docker run --detach --name kept --label discovery.service=kept {BUSYBOX} sleep 600")
    eventually(is_registered, 60, "the registration")

    host.output("systemctl stop discovery-overlay")
    throughout(is_registered, LEASE_TTL_S + 5, "the registration")
    host.output("docker kill kept")
    eventually(lambda: not is_registered(), LEASE_TTL_S / 2, "the removal")
