"""In a shared project, a bare name reaches an instance that should get calls. The engine is real."""

from typing import NamedTuple

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, Host, docker_on, hosts_with_engines
from harness.containers import namespace_projects as projects
from harness.containers.engine_base import Container
from harness.containers.namespace_projects import FAILED, call, container_process, stopped, up, wait_for
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


class Shop(NamedTuple):
    """A node and an edge. The edge has `app`, which makes the calls."""

    n1: Host
    worker: Host
    app: Container

    def replicas(self, name):
        """Start a replica on each host, and return the one beside `app`."""
        up(self.n1, f"{name}.shop", replicated="true")
        wait_for(self.app, name, self.n1)
        local = up(self.worker, f"{name}.shop", replicated="true")
        wait_for(self.app, name, self.worker)
        return local

    def answers(self, name, count=10):
        return {call(self.app, name) for _ in range(count)}


def slow_call(container, address):
    """A call to the address of a stopped container waits for the caller's repeated packet."""
    return container.execute("sh", "-c", f"busybox timeout 20 wget -qO- http://{address}/ || echo {FAILED}").strip()


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with hosts_with_engines(tmp_path_factory.mktemp("bare"), {"n1": docker_on(1), "worker": docker_on(1)}) as hosts:
        n1, worker = hosts
        projects.set_up(n1, edges=[worker])
        yield Shop(n1, worker, up(worker, "app.shop"))


def test_standby_beside_the_application_fails_no_call_and_follows_promotions(shop):
    up(shop.n1, "db.shop")
    wait_for(shop.app, "db", shop.n1)
    caller = up(shop.worker, "steady.shop", projects.steady_calls("db").replace("timeout 2", "timeout 20"))
    eventually(lambda: any(each.answer == "n1" for each in projects.calls_of(caller)), TIMEOUT_S, "the first call")

    standby = up(shop.worker, "db.shop", priority="1")
    eventually(lambda: "worker (standby" in shop.n1.run("discovery project list"), TIMEOUT_S, "the standby")

    assert shop.answers("db") == {"n1"}
    assert {each.answer for each in projects.calls_of(caller)} == {"n1"}
    assert call(standby, "db") == "worker"
    assert call(standby, "db.shop") == "n1"
    caller.remove()

    for host in (shop.worker, shop.n1):
        shop.n1.run(f"discovery service promote db.shop --host {host.machine.name}")
        wait_for(shop.app, "db", host)
        assert shop.answers("db") == {host.machine.name}


def test_refusal_that_cannot_be_forwarded_is_counted_and_reported(shop):
    shop.n1.run("discovery service set queue.shop --no-service-address")
    up(shop.n1, "queue.shop")
    wait_for(shop.app, "queue", shop.n1)
    copy = up(shop.worker, "queue.shop", priority="1")

    def is_reported():
        assert call(shop.app, "queue") != "worker"
        return "calls to its inactive copy of queue.shop" in shop.n1.machine.shell("discovery status").stdout

    eventually(is_reported, TIMEOUT_S, "the problem")
    eventually(lambda: "no_instance" in shop.n1.run("discovery calls queue.shop --json"), TIMEOUT_S, "the count")

    shop.n1.run("discovery service set queue.shop --service-address")
    wait_for(shop.app, "queue", shop.n1)
    copy.remove()


def test_replica_keeps_its_neighbors_calls_only_while_it_should_get_calls(shop):
    local = shop.replicas("web")
    address = local.address()
    assert shop.answers("web") == {"worker"}

    shop.n1.run("discovery drain web.shop --host worker")
    wait_for(shop.app, "web", shop.n1)
    assert shop.answers("web") == {"n1"}

    local.stop()
    assert slow_call(shop.app, "web") == "n1"
    assert slow_call(shop.app, address) == "n1"

    local.start()
    shop.n1.run("discovery undrain web.shop --host worker")
    wait_for(shop.app, "web", shop.worker)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_next_owner_of_a_forwarded_address_gets_its_own_calls(shop, is_frozen):
    name = f"api{is_frozen:d}"
    local = shop.replicas(name)
    address = local.address()
    shop.n1.run(f"discovery drain {name}.shop --host worker")
    wait_for(shop.app, name, shop.n1)

    with stopped([container_process(shop.worker)] if is_frozen else []):
        local.stop()
        assert up(shop.worker, f"cache{is_frozen:d}.shop").address() == address
        assert call(shop.app, address) != "n1"

    def reaches_new_owner():
        answer = call(shop.app, address)
        assert answer != "n1"
        return answer == "worker"

    eventually(reaches_new_owner, TIMEOUT_S, "the new owner")
