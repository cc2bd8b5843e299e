"""A part of discovery that stops, hangs or restarts slowly stops no call that the kernel could carry."""

import contextlib
import json
import os
import signal
import time
from typing import NamedTuple

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, Host, docker_on, hosts_with_engines
from harness.cluster.pressure import cpu_limit
from harness.containers.engine_base import Container
from harness.containers.host_parts import Parts
from harness.containers.namespace_projects import FAILED, call, set_up, stopped, up, wait_for
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.system, pytest.mark.timeout(400)]

STAND_IN_S = 5
PAST_LEASE_S = 21  # status needs 20 s to report the silence
# A lease of 15 s, and the 15 s for which an expired last instance stays behind its service address.
PAST_ALL_GRACE_S = 35


class Shop(NamedTuple):
    """`db` runs on the node, and `cache` on the edge. `web` runs on both."""

    n1: Host
    worker: Host
    web_on_n1: Container
    web_on_worker: Container
    node: Parts
    edge: Parts

    def leases(self, service):
        instances = json.loads(self.n1.run(f"discovery instances {service}.shop --json"))["instances"]
        return {each["host"]: each["lease"]["id"] for each in instances}

    def answers(self):
        """Call across the hosts and within the edge, by both names."""
        from_node = [call(self.web_on_n1, name) for name in ("cache", "cache.shop")]
        return from_node + [call(self.web_on_worker, name) for name in ("cache.shop", "db", "db.shop")]

    def settle(self):
        eventually(lambda: not has_stand_in(self.worker), TIMEOUT_S, "the edge's daemon")
        eventually(lambda: self.answers() == RIGHT, TIMEOUT_S, "all calls")
        eventually(lambda: len(self.leases("web")) == 2, TIMEOUT_S, "both replicas")

    def assert_calls(self, duration_s):
        throughout(lambda: self.answers() == RIGHT, duration_s, "the calls")

    def start_on_worker(self, name):
        container = up(self.worker, name)
        wait_for(self.web_on_n1, name, self.worker)
        return container


RIGHT = ["worker", "worker", "worker", "n1", "n1"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with hosts_with_engines(tmp_path_factory.mktemp("parts"), {"n1": docker_on(1), "worker": docker_on(1)}) as hosts:
        n1, worker = hosts
        set_up(n1, edges=[worker])
        with contextlib.closing(Parts(n1)) as node, contextlib.closing(Parts(worker)) as edge:
            up(n1, "db.shop")
            up(worker, "cache.shop")
            yield Shop(n1, worker, *[up(host, "web.shop", replicated="true") for host in hosts], node, edge)


@pytest.fixture
def shop(cluster):
    cluster.settle()
    return cluster


def has_stand_in(host):
    return "elements" in host.run("nft list map ip discovery_overlay stand_in")


@pytest.mark.parametrize("duration_s", [PAST_LEASE_S, pytest.param(PAST_ALL_GRACE_S, marks=pytest.mark.long)])
def test_hung_container_process_keeps_its_live_containers_callable_and_no_others(shop, duration_s):
    name = f"doomed{duration_s}"
    doomed = shop.start_on_worker(f"{name}.shop")
    [address] = shop.n1.resolve(f"{name}.shop")
    leases = shop.leases("cache")
    watched = shop.worker.machine.folder / "lib/discovery/overlay/watched.json"
    eventually(lambda: name in watched.read_text(), what="the report to the daemon")

    with stopped([shop.edge.container_process.pid]):
        end_s = time.monotonic() + duration_s
        doomed.kill()
        successor = up(shop.worker, "successor.shop")  # the engine gives it the dead container's bridge address
        assert call(shop.web_on_n1, address) == FAILED
        eventually(lambda: not shop.leases(name), 10, "the removal, before the lease could expire")

        shop.assert_calls(end_s - time.monotonic())
        assert call(shop.web_on_n1, address) == FAILED
        assert shop.leases("cache") == leases
        assert "container process that does not respond" in shop.n1.machine.shell("discovery status").stdout

    wait_for(shop.web_on_n1, "successor.shop", shop.worker)
    successor.remove()


def test_frozen_daemon_gets_a_stand_in_until_it_answers_again(shop):
    with stopped([shop.edge.daemon.pid, *shop.edge.children()]):
        started_s = time.monotonic()
        eventually(lambda: has_stand_in(shop.worker), STAND_IN_S, "the stand-in")
        print(f"the stand-in came after {time.monotonic() - started_s:.1f} s")
        assert call(shop.web_on_worker, "db") == "n1"
        assert call(shop.web_on_worker, "db.shop") == "n1"

    eventually(lambda: not has_stand_in(shop.worker), what="the host's own name server")
    assert call(shop.web_on_worker, "db") == "n1"


def test_restart_that_outlasts_the_leases_expires_only_the_container_that_has_died(shop):
    doomed = shop.start_on_worker("mortal.shop")
    leases = shop.leases("web")

    with shop.edge.without_daemon():
        doomed.kill()
        eventually(lambda: not shop.leases("mortal"), 25, "the expiry")  # all leases had their last renewal together
        shop.assert_calls(1)
        assert shop.leases("web") == leases

    shop.settle()
    assert shop.leases("web") == leases


@pytest.mark.long
def test_crash_on_a_busy_host_expires_no_container(shop):
    leases = shop.leases("web")
    [crashed] = shop.edge.children("discovery.edge")

    with cpu_limit([shop.edge.daemon.pid, *shop.edge.children()], 0.03):
        os.kill(crashed, signal.SIGKILL)
        throughout(lambda: shop.leases("web") == leases, PAST_ALL_GRACE_S, "the leases")

    shop.settle()
    assert shop.leases("web") == leases


@pytest.mark.long
def test_replica_that_nobody_watches_gives_way_and_a_restart_of_the_daemon_keeps_the_last_instance(shop):
    leases = shop.leases("cache")

    with stopped([shop.edge.container_process.pid]):
        with shop.edge.without_daemon():
            pass
        eventually(lambda: list(shop.leases("web")) == ["n1"], 120, "the expiry of the replica")

        assert shop.leases("cache") == leases
        assert shop.answers() == RIGHT


@pytest.mark.long
def test_service_stays_callable_while_the_container_processes_of_all_its_hosts_hang(shop):
    with stopped([shop.node.container_process.pid, shop.edge.container_process.pid]):
        throughout(lambda: shop.leases("web") and shop.answers() == RIGHT, 75, "the service")
