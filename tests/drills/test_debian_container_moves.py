"""Containers swap their addresses on a host that cannot write to the registry. Each answers with its own name."""

import contextlib
import time
from collections.abc import Iterator

import pytest

from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S, Site, lookup
from harness.cluster.debian_hosts import BUSYBOX, ENGINES, Host, debian_hosts, set_up_tracking
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SERVICES = ("steady", "orders", "billing")
RESTART = "docker kill orders billing; docker start billing; docker start orders"
RECONNECT = """
for name in orders billing; do docker network disconnect bridge $name; done
for name in billing orders; do docker network connect bridge $name; done
"""
SWAPS = {
    "restart": RESTART,
    "reconnect": RECONNECT,
    "stopped_daemon": f"systemctl stop discovery; {RESTART}; systemctl start discovery",
}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Run two nodes, so that neither has a quorum alone, and an edge."""
    with debian_hosts(tmp_path_factory.mktemp("hosts"), ["n1", "n2", "worker"], [ENGINES]) as hosts:
        for host in hosts:
            host.install()
            host.import_busybox()
        set_up_tracking(hosts[:2], hosts[2:])
        yield Site("docker", hosts)


@pytest.fixture(params=["edge", "node"])
def host(site: Site, request: pytest.FixtureRequest) -> Iterator[Host]:
    """Give a test a host with three containers, which has just been cut off."""
    host = getattr(site, request.param)
    for service in SERVICES:
        run = f"docker run --detach --name {service} --label discovery.service={service} {BUSYBOX}"
        host.output(f"{run} sh -c 'echo {service} >/index.html; exec httpd -f -h /'")
        site.containers[service] = host
    eventually(lambda: all_arrive(host), TIMEOUT_S, "the registrations")
    site.wait_for_heartbeat("billing")
    host.network.isolate(host.number)
    yield host
    host.network.heal()
    site.remove_containers()
    site.wait_until_healthy()


def call(host: Host, service: str) -> list[str]:
    """Look up a service, and return who answers at each of its addresses."""
    return [identity_at(host, address) for address in lookup(host, service)]


def identity_at(host: Host, address: str) -> str:
    return host.shell(f"curl --silent --max-time 2 {address}").stdout.strip()


def all_arrive(host: Host) -> bool:
    return all(call(host, service) == [service] for service in SERVICES)


def none_goes_astray(host: Host) -> bool:
    return all(call(host, service) in ([], [service]) for service in SERVICES)


def check_cut_and_return(host: Host) -> None:
    eventually(lambda: call(host, "steady") == ["steady"], TIMEOUT_S, "the container that kept its address")
    throughout(lambda: none_goes_astray(host), LEASE_TTL_S, "right answers during the cut")
    host.output("docker kill steady")
    eventually(lambda: lookup(host, "steady") == [], TIMEOUT_S, "the removal of the killed container")
    host.output("docker start steady")

    def has_recovered() -> bool:
        if not none_goes_astray(host):
            pytest.fail("an old address returned with the link")
        return all_arrive(host)

    host.network.heal()
    eventually(has_recovered, TIMEOUT_S, "the new addresses")


def test_explain_and_status_name_the_remedy_for_a_withheld_address(site: Site) -> None:
    for service, options in (("plain", ""), ("published", "--publish 80:80")):
        run = f"docker run --detach --name {service} --label discovery.service={service} {options} {BUSYBOX}"
        site.node.output(f"{run} sh -c 'echo {service} >/index.html; exec httpd -f -h /'")
        site.containers[service] = site.node
    dig = f"dig @{site.edge.address} +short published.default.svc.cluster.local"  # the answer depends on who asks
    [address] = eventually(lambda: site.edge.output(dig).split(), TIMEOUT_S, "the published container")
    assert identity_at(site.edge, address) == "published"

    withheld = site.edge.shell("discovery explain plain")
    published = site.edge.output("discovery explain published")
    status = site.edge.output("discovery status")
    print(withheld.stdout, published, status)
    site.remove_containers()

    assert withheld.returncode == 1
    assert "error: Callers on worker cannot reach" in withheld.stdout
    assert "discovery overlay add" in withheld.stdout
    assert f"at its host's address {site.node.address}" in published
    assert "cannot reach" not in published
    assert "has instances of default/plain that" in status


@pytest.mark.parametrize("swap", SWAPS)
def test_swapped_addresses_stay_out_of_dns(host: Host, swap: str) -> None:
    before = lookup(host, "orders")

    host.output(SWAPS[swap])
    swapped_s = time.monotonic()

    eventually(lambda: none_goes_astray(host), 30, "the removal of the old addresses")
    print(f"\n{swap} on {host.name}: right answers after {time.monotonic() - swapped_s:.1f} s")
    check_cut_and_return(host)
    assert lookup(host, "billing") == before


def test_first_answers_after_a_boot_have_no_old_address(host: Host) -> None:
    before = lookup(host, "orders")
    host.output("systemctl disable discovery")
    host.crash()
    host.boot()
    host.output("docker start steady; docker start billing; docker start orders")
    host.output("systemctl enable --now --no-block discovery")

    def first_answer() -> list[list[str]]:
        with contextlib.suppress(OSError):
            return [lookup(host, "orders", 0.1)]
        return []

    assert eventually(first_answer, TIMEOUT_S, "an answer", poll_s=0.005) == [[]]
    check_cut_and_return(host)
    assert lookup(host, "billing") == before
