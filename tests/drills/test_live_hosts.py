"""Live instances stay in DNS on a bad network, with a saturated CPU, while daemons restart and leaders change.

``LIVE_MINUTES`` sets the duration, and ``LIVE_LOSS`` the share of packets that are lost in each direction.
"""

import collections
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster.dns_query import query_dns
from harness.cluster.hosts import DNS_PORT
from harness.cluster.mesh import APP, Mesh, get, inside
from harness.cluster.setup_hosts import TIMEOUT_S, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long

DURATION_S = 60 * float(os.environ.get("LIVE_MINUTES", "20"))
LINKS = ("--delay", "0.1", "--loss", os.environ.get("LIVE_LOSS", "0.02"))
LOOKUP_INTERVAL_S = 0.2
CALM_S = 15
PORT = 8080
SERVICES = ("leased", "permanent")  # only a mark can take a permanent instance out of DNS


@pytest.fixture
def site(tmp_path):
    """Run three nodes and two edges. Each host has an instance of each service."""
    with machines(tmp_path, ["n1", "n2", "n3", "e1", "e2"], LINKS) as hosts, hosts[0].network.inside():
        site = Mesh(tmp_path, hosts[:3], hosts[3:], [])
        token_file = site.token("register:default")
        for host in hosts:
            options = f"--id {host.name} --port http={PORT} --token-file {token_file}"
            host.start(f"exec discovery run leased {options} -- {APP} {host.name} 0.0.0.0", "provider.log")
            host.output(
                f"discovery register permanent {options} --ttl none --address {host.address} --host {host.name}"
            )
        for host in hosts:
            wait_until_all_are_listed(site, host)
        yield site


def missing(site, witness, service):
    """Return the names of the hosts that an answer lacks. Raises OSError if the witness is not serving."""
    address = witness.address if witness in site.nodes else "127.0.0.1"
    with inside(witness):
        response = query_dns((address, DNS_PORT), f"{service}.default.svc.cluster.local", timeout_s=1)
    if response.rcode == "SERVFAIL":
        raise OSError(f"{witness.name} has no state yet")
    return [host.name for host in site.nodes + site.edges if host.address not in response.answers]


def wait_until_all_are_listed(site, witness):
    eventually(lambda: not any(missing(site, witness, service) for service in SERVICES), TIMEOUT_S, "all instances")


class Lookups:
    """The answers of every host's DNS."""

    def __init__(self, site):
        self._site = site
        self._stopping = threading.Event()
        self.answers = collections.Counter()
        self.gaps = []

    @contextlib.contextmanager
    def running(self):
        witnesses = self._site.nodes + self._site.edges
        with ThreadPoolExecutor(len(witnesses)) as pool:
            loops = [pool.submit(self._watch, witness) for witness in witnesses]
            try:
                yield self
            finally:
                self._stopping.set()
        for loop in loops:
            loop.result()

    def _watch(self, witness):
        while not self._stopping.wait(LOOKUP_INTERVAL_S):
            for service in SERVICES:
                with contextlib.suppress(OSError):
                    if hosts := missing(self._site, witness, service):
                        self.gaps.append(f"{time.strftime('%X')} {witness.name} lacks {service} on {hosts}")
                    self.answers[witness.name] += 1


@contextlib.contextmanager
def saturated_cpu():
    """Keep every core busy during the block."""
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            # Linux may share the cores among sessions, so each loop needs its own to compete with the daemons.
            process = subprocess.Popen([sys.executable, "-c", "while True: pass"], start_new_session=True)
            stack.enter_context(process)
            stack.callback(process.send_signal, signal.SIGKILL)
        yield


def leader(site):
    name = eventually(lambda: site.request("GET", "cluster")["leader"], TIMEOUT_S, "a leader")
    return next(node for node in site.nodes if node.name == name)


def victims(site):
    """Yield the hosts to restart: the leader's, another node's and an edge's, in turn."""
    for edge in itertools.cycle(site.edges):
        yield leader(site)
        current = leader(site)
        yield next(node for node in site.nodes if node is not current)
        yield edge


def restart(site, host):
    print(time.strftime("%X"), "restarting", host.name, flush=True)
    site.stop_daemon(host)
    site.start_daemon(host)
    wait_until_all_are_listed(site, host)


@pytest.mark.timeout(DURATION_S + 900)
def test_only_a_dead_host_is_hidden(site):
    deadline = time.monotonic() + DURATION_S
    hosts = victims(site)
    with saturated_cpu(), Lookups(site).running() as lookups:
        while time.monotonic() < deadline:
            time.sleep(CALM_S)  # first, because a node that is killed right after a write may restart without it
            restart(site, next(hosts))

    print(*dict.fromkeys(lookups.gaps), sep="\n")
    print(f"{len(lookups.gaps)} of {lookups.answers.total()} answers lacked a live instance")
    assert len(lookups.answers) == len(site.nodes + site.edges)
    assert not lookups.gaps

    # The silence above means something only if marks work on this network.
    caller, lost = site.edges
    assert get(caller, PORT, address=lost.address).who == lost.name
    lost.output("ip link set eth0 down")
    eventually(lambda: missing(site, caller, "permanent") == [lost.name], TIMEOUT_S, "the mark of the lost host")
