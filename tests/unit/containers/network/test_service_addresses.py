"""The leader's records and a host's service addresses, on one registry in memory."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Delete, Deregister, Evict, Put, SetHold, SetService
from discovery.base.config.schema import Config, Containers
from discovery.base.errors import Unavailable
from discovery.base.model import Instance, Policy, Port, Service
from discovery.base.reserved_keys import overlay_blocks, service_addresses
from discovery.base.reserved_keys.agents import ClusterSettings, liveness_key
from discovery.base.reserved_keys.core_keys import NODES
from discovery.base.system.state_file import StateFile
from discovery.cluster.registry.readiness import ALL, Problem
from discovery.cluster.store import Store
from discovery.containers.model import overlay_files
from discovery.containers.model.messages import Peers
from discovery.containers.model.overlay_files import (
    CONFIRMED_S_MAX,
    UNCONFIRMED_S_MAX,
    InstalledNetwork,
    Services,
    is_recent,
)
from discovery.containers.network.daemon import address_allocator, address_installer, address_plan
from discovery.containers.network.daemon.address_allocator import AddressAllocator
from discovery.containers.network.daemon.address_installer import TROUBLE_S_MAX, AddressInstaller
from discovery.containers.network.daemon.address_plan import GRACE_S, RESTORE_S
from harness.api.registry import MemoryRegistry
from harness.fakes.container_hosts import container
from harness.waiting import until

RANGE = "10.210.0.0/16"
FIRST = "10.210.255.1"
A, B = "10.210.2.2", "10.210.3.2"
DAY_S = 86_400


class DirectLink:
    """A link whose other side is the test."""

    def __init__(self):
        self.sent = {Services: Services()}
        self.handlers = {}

    def on(self, kind, handler):
        self.handlers[kind] = handler

    def send(self, record):
        self.sent[type(record)] = record


class Cluster:
    """The host h1, which is also the leader. Its overlay process installs all that it gets unless a test stops it."""

    def __init__(self, directory, monkeypatch):
        self.now = 1_800_000_000.0
        clock = SimpleNamespace(time=lambda: self.now, monotonic=lambda: self.now, time_ns=self._next_version)
        monkeypatch.setattr(address_allocator, "time", clock)
        monkeypatch.setattr(address_installer, "time", clock)
        self.version = 0
        self.has_overlay_process = True
        self.report = InstalledNetwork("10.210.1.0/24")
        self.config = Config(id="h1", data_dir=str(directory), containers=Containers(overlay=RANGE))
        self.directory = directory / overlay_files.DIRECTORY
        self.directory.mkdir()
        self.registry = MemoryRegistry()
        self.registry.enable_agents(ClusterSettings(service_addresses=True))
        self.set_range(RANGE)
        for number in (1, 2, 3):
            node = {"name": f"h{number}", "address": f"10.0.0.{number}", "role": "edge"}
            self.registry.apply(Put(NODES + f"h{number}", msgspec.json.encode(node)))
            self.registry.apply(Put(liveness_key(f"h{number}"), b""))
        self.allocator = AddressAllocator(self.registry)
        self.link = DirectLink()
        self.installer = AddressInstaller(self.config, self.registry, self.link, lambda: None)

    def _next_version(self):
        self.version += 1
        return self.version

    def set_range(self, cidr):
        self.registry.apply(Put(overlay_blocks.KEY, msgspec.json.encode(overlay_blocks.Table(cidr))))

    def restart_daemon(self):
        self.registry.waiting.catalog_listeners.remove(self.installer)
        StateFile(self.directory / overlay_files.SERVICES, Services()).save(self.sent(), durable=False)
        StateFile(self.directory / overlay_files.REPORT, InstalledNetwork()).save(self.report, durable=False)
        self.installer = AddressInstaller(self.config, self.registry, self.link, lambda: None)

    async def settle(self, seconds=0):
        """Let time pass, in steps in which the leader, the daemon and the overlay process each do their work."""
        for step_s in [0, *[seconds / 10] * 10] if seconds else [0]:
            self.now += step_s
            await self.allocator.step()
            for _ in range(2):
                await self.installer.step()
                if self.has_overlay_process:
                    sent = self.sent()
                    self.report = replace(self.report, services_version=sent.version, services_revision=sent.revision)
                    self.link.handlers[InstalledNetwork](self.report)
            await self.installer.step()

    def sent(self):
        return self.link.sent[Services]

    def backends(self, address=FIRST):
        return [backend.address for backend in self.sent().by_address[address].ports.get("80/tcp", ())]

    def record(self, service="web"):
        return service_addresses.find(self.registry.store.key, "default", service)

    def start(self, id, host, address, **fields):
        spec = container(id, host, "172.17.0.2", cluster_address=address, cluster_ports="80/tcp")
        self.registry.register(spec, **{"ttl_ms": 15_000, **fields})

    def register(self, service, address="10.0.0.7", namespace="default", **fields):
        self.registry.register(Instance(namespace, service, "a", (address,), (Port("http", 80),)), **fields)

    def remove(self, id, service="web"):
        self.registry.apply(Deregister("default", service, id))

    def expire(self, id):
        lease = self.registry.store.instance("default", "web", id).lease
        self.registry.apply(Evict(1, ((lease, 1, None),)))
        assert self.registry.store.instance("default", "web", id) is None

    def fail(self, host):
        self.registry.apply(Delete(liveness_key(host)))

    def configure(self, **fields):
        self.registry.apply(SetService(Service("default", "web", **fields)))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return Cluster(tmp_path, monkeypatch)


@pytest.fixture
async def web(cluster):
    """The cluster with one container of `web`, on h2."""
    cluster.start("a", "h2", A)
    await cluster.settle()
    assert cluster.backends() == [A]
    return cluster


# The leader


async def test_first_instance_brings_an_address_that_outlasts_it(web):
    assert web.record().address == FIRST
    assert web.installer.state.installed_revision == web.record().revision

    web.remove("a")
    await web.settle(29 * DAY_S)

    assert web.record().address == FIRST
    assert web.record().obstacle == ""
    assert web.backends() == []


@pytest.mark.parametrize("reason", ["setting is off", "no overlay"])
async def test_nothing_is_written_without_service_addresses(cluster, reason):
    if reason == "setting is off":
        cluster.registry.enable_agents(ClusterSettings())
    else:
        cluster.registry.apply(Delete(overlay_blocks.KEY))
    cluster.start("a", "h2", A)

    await cluster.settle(60)

    assert cluster.registry.actors == []
    assert cluster.sent().by_address == {}


async def test_turning_the_setting_on_covers_the_existing_services(cluster):
    cluster.registry.enable_agents(ClusterSettings())
    cluster.start("a", "h2", A)
    await cluster.settle()

    cluster.registry.enable_agents(ClusterSettings(service_addresses=True))
    await cluster.settle()

    assert cluster.backends() == [A]


async def test_declared_service_has_an_address_for_good(cluster):
    cluster.configure(service_address=True)

    await cluster.settle(100 * DAY_S)

    assert cluster.record().address == FIRST


async def test_address_goes_on_working_after_its_service_has_opted_out(web):
    web.configure(service_address=False)
    web.start("b", "h3", B)

    await web.settle(100 * DAY_S)

    assert web.record().obstacle == "off"
    assert web.backends() == [A, B]


async def test_instance_with_a_host_name_suspends_the_answer_until_others_come(web):
    web.remove("a")
    web.register("web", "db.example.net")
    await web.settle()
    web.remove("a")
    await web.settle()
    assert web.record().obstacle == "host_name"

    web.start("b", "h3", B)
    await web.settle()

    assert web.record() == service_addresses.AddressRecord(FIRST, web.record().revision)


async def test_unused_address_is_released_and_not_given_to_the_next_service(web):
    web.remove("a")
    await web.settle(40 * DAY_S)
    assert web.record() is None
    assert web.sent().by_address == {}

    web.register("billing")
    await web.settle()

    assert web.record("billing").address == "10.210.255.2"


async def test_full_range_is_a_condition_until_an_address_is_free(cluster):
    cluster.set_range("10.210.0.0/22")
    for number in range(254):
        cluster.register(f"s{number}")
    await cluster.allocator.step()
    cluster.register("late")
    await cluster.allocator.step()
    [condition] = cluster.allocator.conditions()
    assert condition.name == "service_addresses_full"
    assert cluster.record("late") is None

    freed = cluster.record("s0").address
    cluster.remove("a", "s0")
    for _ in range(4):
        cluster.now += limits.SERVICE_ADDRESS_UNUSED_DAYS_MAX * DAY_S
        await cluster.allocator.step()

    assert cluster.record("late").address == freed
    assert list(cluster.allocator.conditions()) == []


async def test_new_range_gives_new_addresses(web):
    web.set_range("10.211.0.0/16")

    await web.allocator.step()

    assert web.record().address == "10.211.255.1"


async def test_address_that_another_leader_allocates_meanwhile_is_kept(web):
    rival = AddressAllocator(web.registry)
    await rival.step()
    web.register("billing")

    await asyncio.gather(web.allocator.step(), rival.step())
    await asyncio.gather(web.allocator.step(), rival.step())

    assert web.record("billing").address == "10.210.255.2"


async def test_refused_write_is_a_condition_and_is_repeated(cluster):
    cluster.registry.failure = Unavailable("the disk is full")
    cluster.register("web")
    assert not await cluster.allocator.step()
    [condition] = cluster.allocator.conditions()
    assert condition.what.endswith("the disk is full")

    cluster.registry.failure = None
    await cluster.allocator.step()

    assert cluster.record().address == FIRST
    assert list(cluster.allocator.conditions()) == []


# The instances behind an address


async def test_drain_takes_effect_at_once(web):
    web.registry.apply(SetHold("default", "web", "a", "drain", "start"))

    await web.settle()

    assert web.backends() == []


async def test_policy_applies_at_the_position_of_the_host(web):
    web.start("b", "h1", "10.210.1.2")
    web.configure(policy=Policy(prefer=("host",)))

    await web.settle()

    assert web.backends() == ["10.210.1.2"]


async def test_empty_service_fails_over_to_another_site(web):
    web.configure(policy=Policy(failover=("east",)))
    web.register("web", "10.9.0.7", namespace="default@east")
    await web.settle()
    assert web.backends() == [A]

    web.remove("a")
    await web.settle()

    assert web.backends() == ["10.9.0.7"]


async def test_containers_behind_a_silent_tunnel_are_suspect(web):
    web.start("b", "h3", B)
    web.report = replace(web.report, silent_peers=("h2",))
    await web.settle()
    assert web.installer.silent_peers == ("h2",)
    assert web.backends() == [B]

    web.report = replace(web.report, silent_peers=())
    await web.settle()

    assert web.backends() == [A, B]


async def test_silent_tunnel_promotes_no_standby(web):
    web.start("b", "h3", B, priority=1)
    web.configure(policy=Policy(use_priority=True))
    web.report = replace(web.report, silent_peers=("h2",))

    await web.settle()

    assert web.backends() == [A]


async def test_last_instance_stays_while_its_daemon_is_down_and_until_it_is_restored(web):
    web.expire("a")
    await web.settle(5)
    web.fail("h2")
    await web.settle(120)
    assert web.backends() == [A]

    web.registry.apply(Put(liveness_key("h2"), b""))
    await web.settle(5)
    assert web.backends() == [A]

    await web.settle(GRACE_S)
    assert web.backends() == []


async def test_expired_instance_gets_no_calls_while_another_is_ready(web):
    web.start("b", "h3", B)
    web.fail("h2")
    web.expire("a")

    await web.settle()

    assert web.backends() == [B]


async def test_expired_instance_of_a_live_host_is_dropped(web):
    await web.settle(2 * GRACE_S)
    web.expire("a")

    await web.settle(GRACE_S + 5)

    assert web.backends() == []


async def test_unconfirmed_instance_can_be_drained(web):
    web.fail("h2")
    web.expire("a")
    web.registry.apply(SetHold("default", "web", "a", "drain", "keep", host="h2"))

    await web.settle(3)

    assert web.backends() == []


async def test_unconfirmed_instance_yields_its_port_to_another_service(cluster):
    cluster.register("web", "10.0.0.2", host="h2", ttl_ms=15_000)
    await cluster.settle()
    cluster.fail("h2")
    cluster.expire("a")
    await cluster.settle(3)
    assert cluster.backends() == ["10.0.0.2"]

    cluster.register("billing", "10.0.0.2")
    await cluster.settle(3)

    assert cluster.backends() == []


async def test_unconfirmed_container_yields_its_cluster_address_to_another_service(web):
    web.fail("h2")
    web.expire("a")
    await web.settle(3)

    web.start("b", "h2", A, service="billing")
    await web.settle(3)

    assert web.backends() == []


async def test_container_that_only_a_backup_knows_waits_for_its_tracker(web):
    web.start("b", "h3", B)
    await web.settle()
    backup = b"".join(web.registry.store.snapshot().chunks())
    web.remove("b")
    await web.settle()

    restored = Store.load([backup])
    restored._tables.history, restored._tables.base = "restored", restored.revision
    web.registry.store = restored
    web.registry.waiting.replaced()
    await web.settle(RESTORE_S - 5)
    assert web.backends() == [A]

    await web.settle(20)
    assert web.backends() == [A, B]


@pytest.mark.parametrize("has_expired", [True, False])
@pytest.mark.parametrize("restarts", [True, False])
async def test_container_of_a_failed_host_is_dropped_before_its_address_can_be_reused(web, has_expired, restarts):
    web.fail("h2")
    if has_expired:
        web.expire("a")
    await web.settle(UNCONFIRMED_S_MAX - 10)
    assert web.backends() == [A]
    assert is_recent(web.sent().confirmed_s, web.now + 400)
    if restarts:
        web.restart_daemon()

    await web.settle(20)

    assert web.backends() == []


async def test_restarted_daemon_keeps_the_instances_that_its_host_is_about_to_restore(web):
    web.restart_daemon()
    web.now += 120
    web.expire("a")

    await web.settle(5)

    assert web.backends() == [A]


async def test_daemon_that_was_down_for_long_keeps_no_instance(web):
    web.restart_daemon()
    web.now += limits.OVERLAY_QUARANTINE_S
    web.expire("a")

    await web.settle()

    assert web.backends() == []


async def test_store_that_is_still_loading_does_not_change_the_slots(web):
    web.restart_daemon()
    web.registry.unready = [Problem("lag", "replaying the log", ALL)]
    web.remove("a")

    await web.settle(5)

    assert web.backends() == [A]
    assert web.installer.is_balancing


async def test_address_that_a_restore_has_forgotten_keeps_working(web):
    web.registry.apply(Delete(service_addresses.key("default", "web")))
    web.registry.waiting.replaced()
    web.start("b", "h3", B)

    await web.settle()

    assert web.record().address != FIRST
    assert web.backends(web.record().address) == [A, B]
    assert web.backends(FIRST) == [A, B]


# Whether callers get the addresses


async def test_callers_get_instances_while_the_overlay_process_installs_nothing(web):
    web.has_overlay_process = False
    web.start("b", "h3", B)
    await web.settle(TROUBLE_S_MAX - 1)
    assert web.installer.is_balancing

    await web.settle(2)
    assert not web.installer.is_balancing
    assert list(web.installer.conditions()) == [address_installer.NOT_INSTALLED]

    web.has_overlay_process = True
    await web.settle()
    assert web.installer.is_balancing
    assert list(web.installer.conditions()) == []


async def test_balancing_outlasts_a_short_loss_of_the_quorum_but_not_a_long_one(web):
    await web.settle(1000)
    web.registry.has_leader = lambda: False
    await web.settle(400)
    assert is_recent(web.sent().confirmed_s, web.now)
    assert web.installer.is_balancing

    await web.settle(CONFIRMED_S_MAX - 400 + 2 * TROUBLE_S_MAX)

    assert not is_recent(web.sent().confirmed_s, web.now)
    assert not web.installer.is_balancing
    assert list(web.installer.conditions()) == [address_installer.UNCONFIRMED]


async def test_idle_host_rarely_sends_its_services(web):
    version = web.sent().version

    await web.settle(address_installer.CONFIRM_INTERVAL_S - 1)

    assert web.sent().version == version


async def test_failed_host_does_not_make_every_change_list_the_peers(web):
    web.fail("h3")
    await web.settle()
    peers = web.link.sent[Peers]

    web.start("b", "h2", B)
    await web.settle()
    assert web.link.sent[Peers] is peers

    await web.settle(2 * address_installer.TICK_S)
    assert web.link.sent[Peers] is not peers


async def test_running_installer_follows_a_change_by_itself(web):
    task = asyncio.create_task(web.installer.run())
    await asyncio.sleep(0)

    web.start("b", "h3", B)

    await until(lambda: web.backends() == [A, B])
    task.cancel()


async def test_new_subnet_plans_only_the_services_inside_it(web, monkeypatch):
    web.register("inside", "172.20.0.5")
    web.register("outside", "10.0.0.7")
    await web.settle()
    address = web.record("inside").address
    assert web.backends(address) == ["172.20.0.5"]
    planned = []
    candidates = address_plan.candidates

    def note(store, namespace, name):
        planned.append(name)
        return candidates(store, namespace, name)

    for module in (address_plan, address_allocator):
        monkeypatch.setattr(module, "candidates", note)
    network = {"bridges": ["172.20.0.0/16"], "has_overlay": True}
    node = {"name": "h3", "address": "10.0.0.3", "role": "edge", "network": network}
    web.registry.apply(Put(NODES + "h3", msgspec.json.encode(node)))
    await web.settle()

    assert set(planned) == {"inside"}
    assert web.backends(address) == []
    assert web.record("inside").obstacle == "local_address"


@pytest.mark.parametrize(
    ("statuses", "fields", "expected"),
    [
        (("not_ready", "not_ready"), {}, [A, B]),
        (("not_ready", "draining"), {}, [A]),
        (("maintenance", "not_ready"), {}, [B]),
        (("not_ready", "not_ready"), {"priority": 1}, [A]),
    ],
)
async def test_project_gets_its_unready_replicas_only_while_none_is_ready(cluster, statuses, fields, expected):
    def start(id, host, address, **fields):
        spec = container(id, host, "172.17.0.2", cluster_address=address, cluster_ports="80/tcp", project="web.default")
        cluster.registry.register(replace(spec, **fields))

    start("a", "h2", A, status=statuses[0])
    start("b", "h3", B, status=statuses[1], **fields)
    await cluster.settle()
    assert cluster.backends() == expected
    assert cluster.sent().by_address[FIRST].is_last_resort

    start("c", "h3", "10.210.3.3")
    await cluster.settle()
    assert cluster.backends() == ["10.210.3.3"]
    assert not cluster.sent().by_address[FIRST].is_last_resort
