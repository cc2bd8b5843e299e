"""A promotion waits for the old host's fence. test_pressure_matrix.py has the hosts that cannot install one."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, Host, docker_on, hosts_with_engines
from harness.containers import namespace_projects as projects
from harness.containers.engine_base import Container
from harness.containers.namespace_projects import FAILED, call, container_process, stopped, up, wait_for
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(300)]


class Shop(NamedTuple):
    """A node and an edge. Each has `db`, and a `web` that keeps calling it by both names."""

    n1: Host
    worker: Host
    callers: list[Container]

    def promote(self, host, options=""):
        return self.n1.machine.shell(f"discovery service promote db.shop --host {host.machine.name} {options}")

    def active_host(self, service="db"):
        services = json.loads(self.n1.run("discovery project list --json"))["services"]
        return next(each["active_host"] for each in services if each["name"] == service)

    def settle_on(self, host):
        """Make a host the active one, and forget the calls so far."""
        eventually(lambda: self.promote(host).returncode == 0, TIMEOUT_S, "the promotion")
        self.wait_for(host)
        self.calls()

    def wait_for(self, host):
        for caller in self.callers:
            wait_for(caller, "db.shop", host)

    def calls(self):
        return [each for caller in self.callers for each in projects.calls_of(caller) if each.answer != FAILED]

    def answers(self):
        return {each.answer for each in self.calls()}


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with hosts_with_engines(tmp_path_factory.mktemp("fence"), {"n1": docker_on(1), "worker": docker_on(1)}) as hosts:
        n1, worker = hosts
        projects.set_up(n1, edges=[worker])
        callers = [up(host, "web.shop", projects.steady_calls("db", "db.shop"), replicated="true") for host in hosts]
        up(n1, "db.shop", priority="1")
        eventually(lambda: " db " in n1.run("discovery project list"), TIMEOUT_S, "the standby")
        up(worker, "db.shop")
        yield Shop(n1, worker, callers)


def test_standby_that_starts_first_gets_no_calls(shop):
    shop.wait_for(shop.worker)

    assert "n1" not in shop.answers()


def test_new_copy_gets_its_first_call_after_the_last_one_of_the_old_copy(shop):
    shop.settle_on(shop.worker)
    for old, new in ((shop.worker, shop.n1), (shop.n1, shop.worker)):
        shop.promote(new).check_returncode()
        beside_new = shop.callers[new is shop.worker]
        assert call(beside_new, "db") == new.machine.name
        shop.wait_for(new)

        calls = []
        eventually(lambda: calls.extend(shop.calls()) or any(each.answer == new.machine.name for each in calls))  # noqa: B023
        first_s = min(each.ended_s for each in calls if each.answer == new.machine.name)
        assert [each for each in calls if each.answer == old.machine.name and each.started_s > first_s] == []


@pytest.mark.parametrize("outcome", ["finished", "undone"])
def test_cluster_settles_a_promotion_whose_node_has_died(shop, outcome):
    shop.settle_on(shop.worker)
    expected = shop.n1 if outcome == "finished" else shop.worker
    pid = container_process(shop.worker)

    with ThreadPoolExecutor() as pool, stopped([pid]):
        pool.submit(shop.promote, shop.n1, "--timeout 4s")
        eventually(lambda: shop.active_host() == "worker>n1", TIMEOUT_S, "the first step")
        shop.n1.run(f"kill -9 {shop.n1.main_process()}")
        if outcome == "finished":
            os.kill(pid, signal.SIGCONT)

        eventually(lambda: shop.active_host() == expected.machine.name, TIMEOUT_S, "the second step")
    shop.wait_for(expected)


@pytest.mark.long
def test_replicas_come_back_if_one_cannot_fence(shop):
    shop.n1.run("discovery service set db.shop --replicated --force")

    with stopped([container_process(shop.worker)]):
        refusal = shop.promote(shop.n1)

    assert "worker has not confirmed" in refusal.stderr
    assert shop.active_host() == "*"
    shop.settle_on(shop.n1)


@pytest.mark.long
def test_share_gives_a_standby_the_calls_only_by_name_and_after_the_fence(shop):
    def share(options=""):
        return shop.n1.machine.shell(f"discovery project share wiki --yes {options}")

    def wait_for_listing(text):
        eventually(lambda: text in shop.n1.run("discovery project list | grep ^wiki || true"), TIMEOUT_S, text)

    caller = up(shop.worker, "app.wiki")
    wait_for_listing("worker (active")
    up(shop.n1, "store.wiki", priority="1")
    wait_for_listing("n1 (apart")
    assert "has only a standby" in share().stderr

    up(shop.worker, "store.wiki")
    wait_for(caller, "store.wiki", shop.worker)
    wait_for_listing("n1 (apart), worker (active")
    with stopped([container_process(shop.worker)]):
        assert "worker has not confirmed" in share("--active store=n1").stderr
    wait_for(caller, "store.wiki", shop.worker)

    share("--active store=n1").check_returncode()
    assert call(caller, "store") != "worker"
    wait_for(caller, "store.wiki", shop.n1)


def test_close_names_the_host_that_has_not_installed_it(shop):
    shop.n1.run("discovery overlay open shop --to blog; discovery overlay open shop --to wiki")
    assert json.loads(shop.n1.run("discovery overlay close shop --to blog --json"))["pending_hosts"] == []

    with stopped([container_process(shop.worker)]):
        result = shop.n1.machine.shell("discovery overlay close shop --to wiki")

    assert "worker has not installed" in result.stderr


def test_release_names_the_host_that_has_not_installed_it(shop):
    with stopped([container_process(shop.worker)]):
        result = shop.n1.machine.shell("discovery project release shop --host n1 --yes")

    assert "worker has not installed" in result.stderr
