"""Start labeled containers on a cluster of Debian hosts that boot, and check that every host resolves them."""

import contextlib
import json
import re
import textwrap
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from harness.cluster.debian_hosts import BUSYBOX, Host
from harness.cluster.dns_query import DnsResponse, query_dns
from harness.waiting import eventually, throughout

TIMEOUT_S: Final = 120
LEASE_TTL_S: Final = 15


@dataclass
class Site:
    """The hosts of a cluster, which all use the same engine. The last one is an edge."""

    engine: str
    hosts: Sequence[Host]
    containers: dict[str, Host] = field(default_factory=dict)

    @property
    def node(self) -> Host:
        return self.hosts[-2]

    @property
    def edge(self) -> Host:
        return self.hosts[-1]

    def apply_engine_setting(self, host: Host, printed: str) -> None:
        """Do what `init` or `join` has printed about the firewall and the name servers."""
        open_firewall(host, printed)
        for commands in re.findall(r"(?m)^To resolve .*:\n((?:  .+\n)+)", printed):
            host.output(commands)
        if command := re.search(r"(?m)^    discovery setup-engine.*", printed):
            host.output(f"{command[0]} --yes")
            return
        match = re.search(rf"(/etc/(?:{self.engine}|containers)/\S+\w)\b.*?:\n((?:  [^\n]+\n)+)", printed, re.S)
        assert match, printed
        host.write(match[1], textwrap.dedent(match[2]))
        if self.engine == "docker":
            host.restart("docker")

    def start(self, host: Host, service: str, options: str = "") -> list[str]:
        """Start a labeled container, wait until every host resolves it, and return its addresses."""
        run = f"{self.engine} run --detach --name {service} --label discovery.service={service} {options}"
        host.output(f"{run} {BUSYBOX} sh -c 'trap exit TERM; sleep 100000 & wait'")
        self.containers[service] = host
        return self.wait_for_container(service)

    def wait_for_container(self, service: str) -> list[str]:
        inspect = f"{self.engine} inspect --format '{{{{.NetworkSettings.IPAddress}}}}' {service}"
        addresses = eventually(lambda: self.containers[service].output(inspect).split(), TIMEOUT_S, service)
        self.wait_for(service, addresses)
        return addresses

    def remove_containers(self) -> None:
        while self.containers:
            service, host = self.containers.popitem()
            host.output(f"{self.engine} rm --force {service}")

    def wait_for(self, service: str, addresses: list[str]) -> None:
        for host in self.hosts:
            eventually(lambda: lookup(host, service) == addresses, TIMEOUT_S, f"{service} on {host.name}", poll_s=0.005)  # noqa: B023

    def wait_until_healthy(self) -> None:
        eventually(lambda: self.hosts[0].output("discovery status"), TIMEOUT_S, "a healthy cluster")

    def wait_for_problem(self, pattern: str) -> None:
        def has_problem() -> bool:
            status = self.hosts[0].shell("discovery status")
            if status.returncode != 1 or not re.search(rf"^problem +{pattern}.*\n +-> \w", status.stdout, re.M):
                raise OSError(status.stdout)
            return True

        eventually(has_problem, TIMEOUT_S, f"the problem {pattern}")

    def instances(self, service: str) -> Any:
        return json.loads(self.hosts[0].output(f"discovery instances {service} --strong --json"))["instances"]

    def instance(self, service: str) -> Any:
        [instance] = self.instances(service)
        return instance

    def wait_for_heartbeat(self, service: str) -> None:
        """Wait until the tracker renews the container's lease, so that the next restart cannot hide a failure."""
        self.wait_until_healthy()

        def expiry() -> float:
            return float(self.instance(service)["lease"]["remaining"]) + time.monotonic()

        before = expiry()
        eventually(lambda: expiry() > before + LEASE_TTL_S / 6, TIMEOUT_S, f"a heartbeat of {service}")


def open_firewall(host: Host, printed: str) -> list[str]:
    """Run the firewall commands in the output of `init`, `join`, `overlay add` or `status`, and return them."""
    heading = r"(?:.* lacks rules for .*\. Run|For this host's firewall, run):"
    commands = textwrap.dedent("".join(re.findall(rf"(?m)^{heading}\n((?:  .+\n)+)", printed)))
    host.output(commands)
    return commands.splitlines()


def query(host: Host, service: str, timeout_s: float) -> DnsResponse:
    """Ask a host at the address that its containers use. Raises OSError if it does not respond."""
    with host.network.inside():
        return query_dns((host.address, 53), f"{service}.default.svc.cluster.local.", timeout_s=timeout_s)


def lookup(host: Host, service: str, timeout_s: float = 1.0) -> list[str]:
    """Return the addresses in the answer of :func:`query`."""
    return query(host, service, timeout_s).addresses


@contextlib.contextmanager
def no_container_lost(site: Site, restarting: Host | None = None) -> Iterator[Counter[str]]:
    """Look up a container of the node and one of the edge at every host, during the block and for one TTL after it.

    Every answer must have the container's address. Only the host whose daemon restarts may fail to respond.
    Yields the number of lookups for each outcome, such as ``right``.
    """
    expected = {f"on-{host.name}": site.start(host, f"on-{host.name}") for host in (site.node, site.edge)}
    revisions = {service: site.instance(service)["created_revision"] for service in expected}
    results: Counter[str] = Counter()
    stop = threading.Event()

    def look_up() -> None:
        while not stop.wait(0.05):
            for host, service in ((host, service) for host in site.hosts for service in expected):
                try:
                    response = query(host, service, 5.0 if host is not restarting else 0.1)
                    is_right = response.addresses == expected[service]
                    results["right" if is_right else f"{response.rcode} for {service} at {host.name}"] += 1
                except OSError:
                    results["during a restart" if host is restarting else f"no response from {host.name}"] += 1

    thread = threading.Thread(target=look_up)
    thread.start()
    try:
        yield results
        throughout(thread.is_alive, LEASE_TTL_S + 2, "the lookups")
    finally:
        stop.set()
        thread.join()
    print(f"\n{site.engine}: lookups: {dict(results)}")
    assert results["right"] > 0
    assert set(results) <= {"right", "during a restart"}, results
    assert {service: site.instance(service)["created_revision"] for service in expected} == revisions
