"""Where the service addresses lead on a host without the cluster."""

import pytest
from msgspec.structs import replace

from discovery.base.command import SetHostMaintenance, SetService
from discovery.base.model import Policy, Service
from discovery.base.traffic.selection import Position
from discovery.containers.model.overlay_files import Backend, BalancedService
from discovery.containers.network.daemon.own_backends import OwnBackends
from harness.api.registry import MemoryRegistry
from harness.fakes.container_hosts import container

ADDRESS = "10.210.255.1"
ELSEWHERE = BalancedService("default", "web", {"80/tcp": (Backend("10.210.2.2", 1, "web-2", "h2"),)})


def web(number, **fields):
    meta = {"cluster_address": f"10.210.{number}.2", "cluster_ports": "80/tcp", "project": "web.default"}
    return replace(container(f"web-{number}", f"h{number}", "172.17.0.2", **meta), **fields)


@pytest.fixture
def registry():
    registry = MemoryRegistry()
    for number in (1, 2):
        registry.register(web(number))
    return registry


def hosts(registry, known=ELSEWHERE, taken=(), *, has_booted=True):
    own = OwnBackends(registry.store, Position("h1", ""), taken).plan({ADDRESS: known}, has_booted=has_booted)
    return {backend.host for backend in own.get(ADDRESS, known).backends()}


@pytest.mark.parametrize("known", [ELSEWHERE, replace(ELSEWHERE, ports={})], ids=["power loss", "orderly"])
def test_own_containers_replace_the_saved_ones_after_a_boot(registry, known):
    assert hosts(registry, known) == {"h1"}


def test_saved_instances_stay_without_a_boot(registry):
    assert hosts(registry, has_booted=False) == {"h2"}


@pytest.mark.parametrize("has_booted", [True, False])
def test_inactive_copy_gets_the_calls_only_if_it_was_taken(registry, has_booted):
    registry.apply(SetService(Service("default", "web", active_host="h2")))
    known = replace(ELSEWHERE, active_host="h2")

    assert hosts(registry, known, has_booted=has_booted) == {"h2"}
    assert hosts(registry, known, ["default/web"], has_booted=has_booted) == {"h1"}


def test_maintenance_stays_in_force(registry):
    registry.apply(SetHostMaintenance("h1", is_on=True))

    assert hosts(registry) == {"h2"}
    assert hosts(registry, taken=["default/web"]) == set()


def test_boot_promotes_no_standby(registry):
    registry.apply(SetService(Service("default", "web", policy=Policy(use_priority=True))))
    registry.register(web(1, priority=1))

    assert hosts(registry) == {"h2"}


def test_unready_container_is_only_a_last_resort(registry):
    registry.register(web(1, status="not_ready"))

    assert hosts(registry) == {"h2"}
    assert hosts(registry, replace(ELSEWHERE, ports={})) == {"h1"}
