"""The container process with the network, between a fake daemon, a fake engine and a fake kernel."""

import asyncio
import errno
import os
import signal
import socket
import threading
import time
from functools import partial
from ipaddress import IPv4Network
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.config.schema import Containers
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.system.state_file import StateFile
from discovery.base.traffic.calls import HostCalls
from discovery.containers.model import compose, overlay_files
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.model.messages import Answering, Bye, Peers, Status
from discovery.containers.model.overlay_files import (
    Backend,
    BalancedService,
    InstalledNetwork,
    Membership,
    Milestone,
    Services,
)
from discovery.containers.model.settings import TrackerSettings
from discovery.containers.network.kernel import changes, control, probes
from discovery.containers.network.model import ledger
from discovery.containers.network.model.calls import Call
from discovery.containers.network.model.fence import Fence
from discovery.containers.network.model.host import HostState, Link
from discovery.containers.network.process import calls, engines, fences, main, stand_in
from discovery.containers.tracker import main as tracker
from harness.containers.samples import ID, inspection
from harness.fakes.container_daemon import FakeDaemon
from harness.fakes.container_engine import FakeEngine
from harness.waiting import until

RANGE = "10.210.0.0/16"
OWN = OverlayHost("n1", "10.0.0.1", "10.210.1.0/24")
ADDRESS = "10.210.1.2"
OTHER_ID = "b" * 64


class FakeKernel:
    """A stand-in for the module ``control`` and for its class."""

    def __init__(self):
        self.links = [
            Link("eth0", subnets={OWN.address: IPv4Network("10.0.0.0/24")}),
            Link("docker0", "bridge", subnets={"172.17.0.1": IPv4Network("172.17.0.0/16")}),
        ]
        self.has_tunnel = False
        self.has_guard = True
        self.is_failing = False
        self.plans = []
        self.released_bridge_ports = set()
        self.observations = 0
        self.dropped_calls = 0
        self.service_error = ""
        self.slot_changes = []
        self.balancing = None  # the latest, whether a plan or a change of slots has brought it
        self.new_drops = []
        self.polls = 0
        self.needs_repair = False
        self.send_event = None
        self.new_calls = []

    @property
    def has_new_calls(self):
        return bool(self.new_calls)

    def read_calls(self):
        return self.new_calls.pop() if self.new_calls else ({}, {})

    def followers(self, cidr, on_change):
        self.send_event = on_change
        return []

    def Kernel(self):
        return self

    def missing_program(self):
        return None

    def observe(self):
        self.observations += 1
        tunnel = [Link("discovery0")] if self.has_tunnel else []
        return HostState((*self.links, *tunnel))

    def apply(self, plan, state):
        if self.is_failing:
            raise OSError("no VXLAN")
        self.plans.append(plan)
        self.released_bridge_ports |= {link.name for link in state.links if link.master}
        self.balancing = plan.balancing
        self.has_tunnel = True
        self.needs_repair = False

    def apply_balancing(self, plan):
        self.slot_changes.append(plan.balancing)
        self.balancing = plan.balancing

    def poll(self):
        self.polls += 1
        if self.new_drops:
            self.dropped_calls += self.new_drops.pop()
        return self.needs_repair

    def set_fence(self, fence, moved=None):
        self.fence = fence

    def table_conditions(self):
        return ()

    def close_unguarded_tunnel(self):
        self.has_tunnel &= self.has_guard
        return not self.has_tunnel

    def remove(self):
        self.has_tunnel = False


async def wait_until_done(*tasks):
    """Fail if a task does not end, and show where each one waits."""
    _, pending = await asyncio.wait(tasks, timeout=30) if tasks else ((), ())
    assert not pending, "\n".join(map(repr, asyncio.all_tasks()))


class Host:
    """A host with a block and one container. Its clock moves only when a test changes ``now``."""

    def __init__(self, directory):
        self.directory = directory
        self.now = 1000
        self.kernel = FakeKernel()
        self.daemon = FakeDaemon(directory)
        self.stop = asyncio.Event()
        self.process = None
        self.engine = FakeEngine(directory / "engine.sock")
        self.engine.containers[ID] = inspection()
        self.engine.overrides["/networks"] = [{"Name": "bridge", "Driver": "bridge"}]
        membership = Membership(OWN, OverlayHosts(RANGE, (OWN,)))
        StateFile(directory / overlay_files.MEMBERSHIP, Membership()).save(membership, durable=False)
        self.daemon.link.send(Services())

    def greet(self, *urls, **options):
        engines = urls or (self.engine.tcp_url,)
        self.daemon.greet(TrackerSettings(engines, OWN.name, overlay=RANGE, agent=OWN.name, **options))

    def start(self, *urls, **options):
        self.greet(*urls, **options)
        self.stop.clear()
        self.process = asyncio.create_task(tracker.serve(self.directory, self.stop, self._make_network))

    def _make_network(self, *arguments):
        self.overlay = main.Overlay(self.directory, *arguments)
        return self.overlay

    async def end(self):
        self.stop.set()
        if self.process is not None:
            await wait_until_done(self.process)
            self.process.result()

    def set_hosts(self, *hosts):
        self.daemon.link.send(Peers.of(OverlayHosts(RANGE, hosts)))

    def report(self):
        return StateFile(self.directory / overlay_files.REPORT, InstalledNetwork()).value

    def ledger(self):
        return StateFile(self.directory / main.LEDGER_FILE, ledger.Ledger())

    def address(self):
        entry = self.report().containers.get(ID)
        return None if entry is None else entry.address

    async def condition(self, text):
        [found] = await until(lambda: [each for each in self.report().conditions if text in f"{each.name} {each.what}"])
        return found

    async def full_round(self):
        for _ in range(2):
            before = self.kernel.observations
            self.kernel.send_event()
            await until(lambda before=before: self.kernel.observations > before)

    def kernel_work(self):
        return self.kernel.observations, len(self.kernel.plans)

    async def settle(self):
        """Wait for ten idle rounds. A start lists the networks several times, and each listing causes a full round."""
        async with asyncio.timeout(30):
            before = None
            while self.kernel_work() != before:
                before = self.kernel_work()
                polls = self.kernel.polls
                await until(lambda polls=polls: self.kernel.polls >= polls + 10)


@pytest.fixture
async def host(tmp_path, monkeypatch):
    async def responds(peer, copies=1):
        return False

    host = Host(tmp_path)
    monkeypatch.setattr(main, "control", host.kernel)
    monkeypatch.setattr(fences, "control", host.kernel)
    monkeypatch.setattr(main, "time", SimpleNamespace(monotonic=lambda: host.now, time=lambda: host.now))
    monkeypatch.setattr(probes, "responds", responds)
    monkeypatch.setattr(changes, "followers", host.kernel.followers)
    for name in ("CHECK_INTERVAL_S", "RETRY_S"):
        monkeypatch.setattr(main, name, 0.005)
    monkeypatch.setattr("discovery.containers.tracker.inventory.INSPECT_RETRY_S", 0.005)
    monkeypatch.setattr(probes, "INTERVAL_S", 0.005)
    monkeypatch.setattr(tracker, "ADOPTION_S_MAX", 0)
    async with host.engine, host.daemon.serving():
        other_tasks = asyncio.all_tasks()
        yield host
        await host.end()
        canceled = [task for task in asyncio.all_tasks() - other_tasks if task.cancelling()]
        await wait_until_done(*canceled)


@pytest.fixture
async def running(host):
    host.start()
    await until(host.address)
    return host


@pytest.mark.parametrize("obstacle", ["", "fence", "service addresses", "taken service"])
async def test_milestone_is_reported_only_with_all_its_rules(running, monkeypatch, obstacle):
    def refuse(fence, moved):
        raise OSError("cannot run nft")

    roles, milestone = running.overlay._roles.saved, Milestone("", 7)
    if obstacle == "fence":
        monkeypatch.setattr(running.kernel, "set_fence", refuse)
        monkeypatch.setattr(fences, "plan_fence", lambda *_: fences.Fence(admitted=("02:42:00:00:01:02",)))
        roles.set(replace(roles.value, boot="another"))  # so that the fence is planned again
    elif obstacle == "service addresses":
        running.kernel.service_error = "cannot run nft"
    elif obstacle:
        roles.set(roles.value.taking("shop/db"))

    running.set_hosts(OWN)
    running.daemon.link.send(milestone)
    await until(lambda: running.overlay._milestone == milestone)
    await until(lambda: roles.is_saved and running.overlay._fences.saved.is_saved)
    await running.full_round()  # this one may have begun before the milestone arrived
    await running.full_round()

    assert (running.overlay._installed == milestone) == (not obstacle)


async def test_milestone_waits_until_the_roles_are_on_disk(running, monkeypatch):
    roles, milestone = running.overlay._roles.saved, Milestone("", 7)
    monkeypatch.setattr("discovery.base.system.saved_copy.RETRY_S", 0.005)
    with patch.object(roles._file, "save", side_effect=OSError(28, "No space left on device")):
        roles.set(replace(roles.value, cluster=replace(roles.value.cluster, active_hosts={"shop/db": "n1>n2"})))
        running.set_hosts(OWN)
        running.daemon.link.send(milestone)
        await until(lambda: running.overlay._milestone == milestone)
        monkeypatch.setattr(main, "CHECK_INTERVAL_S", 3600)  # the write itself must start a round
        await running.full_round()

        assert running.overlay._installed != milestone

    await until(lambda: running.overlay._installed == milestone)


@pytest.mark.parametrize(
    ("with_precautions", "subnets"), [(True, ("10.1.0.0/24", "10.2.0.0/24")), (False, ("10.1.0.0/24",))]
)
async def test_boot_fence_can_drop_its_precautions(host, with_precautions, subnets):
    saved = fences.BootFence({"docker": ("10.1.0.0/24",)}, "first", {"docker": ("10.2.0.0/24",)})
    host.directory.mkdir(exist_ok=True)
    StateFile(host.directory / fences.FILE, fences.BootFence()).save(saved)

    fences.close_after_boot(host.directory, "second", with_precautions=with_precautions)

    assert host.kernel.fence.subnets == subnets


@pytest.mark.parametrize("damage", ["deleted", "truncated"])
async def test_lost_files_are_written_again(host, monkeypatch, damage):
    monkeypatch.setattr("discovery.base.system.saved_copy.CHECK_S", 0.005, raising=False)
    host.start()
    await until(host.address)
    await host.settle()
    saved = {path: path.read_bytes() for path in host.directory.glob("*.json")}
    assert {"ledger.json", "roles.json", "membership.json"} <= {path.name for path in saved}

    for path in saved:
        path.unlink() if damage == "deleted" else path.write_bytes(b"")

    await until(lambda: all(path.exists() and path.read_bytes() == content for path, content in saved.items()))


async def test_address_is_saved_installed_and_reported(running):
    report = running.report()
    assert report.block == OWN.block
    assert report.containers[ID].address == ADDRESS
    assert report.containers[ID].started_at == inspection()["State"]["StartedAt"]
    assert report.containers[ID].ports == ("8080/tcp",)
    assert report.containers[ID].instances == (("default", "web", ID[:12]),)
    assert not report.conditions
    assert running.ledger().value.address(OWN.block, ID) == ADDRESS
    assert running.kernel.plans[-1].translations() == {(ADDRESS, "172.17.0.2")}


async def test_daemon_gets_the_report_and_the_registration_with_the_cluster_address(running):
    [record] = await until(lambda: list(running.daemon.registry.store.all_instances()))

    assert dict(record.spec.meta)["container.cluster_address"] == ADDRESS
    report = running.daemon.received[InstalledNetwork]
    assert report == InstalledNetwork(OWN.block, group_addresses=report.group_addresses, milestone=report.milestone)
    assert [each.address for each in report.group_addresses] == ["10.210.1.1", "10.210.1.255"]


async def test_counts_have_names_and_outlast_the_process_but_not_a_boot(running, monkeypatch):
    def counts():
        received = running.daemon.received.get(HostCalls, HostCalls())
        return [(each.service, each.caller.service, each.connections) for each in received.tallies.values()]

    await until(lambda: list(running.daemon.registry.store.all_instances()))
    for total in (3, 6):
        running.kernel.new_calls.append(({Call("172.17.0.2", ADDRESS, "80/tcp"): 3}, {}))
        await until(lambda total=total: counts() == [("web", "web", total)])
        await running.end()
        running.start()

    await running.end()
    monkeypatch.setattr(main, "boot_id", lambda: "another")
    running.start()
    await until(lambda: counts() == [])


async def test_process_ends_only_after_a_slow_save_of_its_counts(running, monkeypatch):
    save = StateFile.save

    def slow_save(file, value, **options):
        time.sleep(0.1 if file.path.name == calls.FILE else 0)
        save(file, value, **options)

    await until(lambda: list(running.daemon.registry.store.all_instances()))
    monkeypatch.setattr(StateFile, "save", slow_save)
    running.kernel.new_calls.append(({Call("172.17.0.2", ADDRESS, "80/tcp"): 3}, {}))
    await until(lambda: running.daemon.received.get(HostCalls, HostCalls()).tallies)
    await running.end()

    assert StateFile(running.directory / calls.FILE, calls.Saved()).value.totals.tallies


async def test_other_host_answers_the_queries_only_while_the_daemon_does_not(host, monkeypatch):
    peers = [OverlayHost(f"n{number}", f"10.0.0.{number}", f"10.210.{number}.0/24") for number in (2, 3)]
    answering = {"10.210.2.1", "10.0.0.3"}
    monkeypatch.setattr(stand_in, "answers", answering.__contains__)
    monkeypatch.setattr(stand_in, "CHECK_INTERVAL_S", 0.01)
    host.set_hosts(OWN, *peers)
    host.start(dns_listen=(f"{OWN.address}:53",))

    async def wait_for(address):
        await until(lambda: host.kernel.plans and host.kernel.plans[-1].stand_in == address)

    await wait_for("10.210.2.1")
    host.daemon.link.send(Answering())
    await wait_for("")
    host.daemon.link.send(Bye())
    await wait_for("10.210.2.1")
    answering.remove("10.210.2.1")
    await wait_for("10.0.0.3")
    answering.clear()
    await wait_for("")


async def test_workers_that_answer_keep_their_queries_unless_the_daemon_says_that_it_stops(host, monkeypatch):
    """In an upgrade, the old workers serve while the process starts. A stand-in would know less than they do."""
    asked = []

    def answers(address):
        asked.append(address)
        return True

    monkeypatch.setattr(stand_in, "answers", answers)
    monkeypatch.setattr(stand_in, "CHECK_INTERVAL_S", 0.01)
    host.set_hosts(OWN, OverlayHost("n2", "10.0.0.2", "10.210.2.0/24"))
    host.start(dns_listen=(f"{OWN.address}:53",))

    await until(lambda: len(asked) > 3)
    assert {plan.stand_in for plan in host.kernel.plans} == {""}

    host.daemon.link.send(Bye())
    await until(lambda: host.kernel.plans[-1].stand_in == "10.210.2.1")


async def test_unchanged_status_shows_that_the_process_lives(host, monkeypatch):
    monkeypatch.setattr(tracker, "REPORT_INTERVAL_S", 0.005)
    host.start()
    for _ in range(2):
        assert await until(lambda: host.daemon.received.pop(Status, None)) == Status()


async def test_idle_host_neither_reads_nor_changes_the_kernel(running):
    await running.settle()  # times out unless the host becomes idle

    assert running.address() == ADDRESS


async def test_repair_without_an_event_is_made(running):
    await running.settle()
    running.kernel.needs_repair = True
    await until(lambda: not running.kernel.needs_repair)


async def test_measured_mtu_of_a_path_is_installed(running, monkeypatch):
    monkeypatch.setattr(probes, "responds", AsyncMock(return_value=True))
    monkeypatch.setattr(probes, "measure", AsyncMock(return_value=1330))
    peer = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")

    running.set_hosts(OWN, peer)

    await until(lambda: running.kernel.plans[-1].tunnel.path_mtus == {peer.block: 1330})


async def test_successor_with_the_same_name_inherits_the_address(running):
    successor = "b" * 64
    running.engine.containers[successor] = running.engine.containers.pop(ID) | {"Id": successor}
    await running.engine.emit("die", ID)
    await until(lambda: running.address() is None)

    await running.engine.emit("start", successor)

    entry = await until(lambda: running.report().containers.get(successor))
    assert entry.address == ADDRESS


async def test_changes_do_not_wait_for_the_periodic_check(host, monkeypatch):
    monkeypatch.setattr(main, "CHECK_INTERVAL_S", 3600)
    container = host.engine.containers.pop(ID)
    host.start()
    await until(lambda: "/networks" in host.engine.requests and host.report().block)

    host.engine.containers[ID] = container
    await host.engine.emit("start", ID)
    await until(host.address)

    host.engine.error_statuses["/networks"] = 500
    del host.engine.containers[ID]
    await host.engine.emit("die", ID)
    await until(lambda: not host.kernel.plans[-1].targets and host.address() is None)

    host.overlay._membership._set(Membership(OWN, is_refused=True))
    await until(lambda: not host.report().block)
    assert not host.kernel.has_tunnel


async def test_new_process_keeps_the_mappings_until_it_knows_the_containers(host):
    host.kernel.has_tunnel = True
    host.engine.error_statuses["/networks"] = 500
    host.start()
    await until(lambda: host.engine.requests.count("/networks") > 2)
    host.engine.error_statuses.clear()
    await until(host.address)
    assert ADDRESS in host.kernel.plans[0].targets


async def test_restarted_container_is_not_mapped_until_its_networks_are_listed(running):
    running.engine.error_statuses["/networks"] = 403
    running.engine.containers[ID]["State"]["StartedAt"] = "2026-11-25T12:00:00Z"
    await running.engine.emit("start", ID)
    await running.condition("networks")
    await until(lambda: running.address() is None)

    running.engine.error_statuses.clear()
    await until(running.address)
    assert not running.report().conditions


@pytest.mark.parametrize("address", ["172.17.0.2", "172.17.0.3"], ids=["same address", "new address"])
async def test_new_port_stays_closed_while_it_may_have_the_address_of_a_disconnected_container(running, address):
    await running.settle()
    running.engine.inspections_released.clear()
    running.engine.containers[ID]["NetworkSettings"]["Networks"]["bridge"]["IPAddress"] = address
    running.engine.requests.clear()
    await running.engine.emit("disconnect", "network-id", "network", container=ID)
    await until(lambda: running.engine.requests)

    running.kernel.links.append(Link("veth1", "veth", "docker0"))
    await running.full_round()
    assert not running.kernel.released_bridge_ports

    running.engine.inspections_released.set()
    await until(lambda: running.kernel.released_bridge_ports)
    assert running.kernel.plans[-1].translations() == {(ADDRESS, address)}


async def test_engine_without_networks_does_not_end_the_wait_of_another_engines_container(host):
    host.kernel.is_failing = True
    async with FakeEngine(host.directory / "other.sock") as other:
        other.error_statuses["/networks"] = 403
        other.containers[OTHER_ID] = inspection(Id=OTHER_ID)
        host.start(host.engine.tcp_url, other.tcp_url)
        await until(lambda: other.requests.count("/networks") > 1 and "/networks" in host.engine.requests)
        working, broken = (engine.inventory.containers for engine in host.overlay._engines)

        assert host.overlay.has_rules(broken[OTHER_ID])
        assert not host.overlay.has_rules(working[ID])

        host.kernel.is_failing = False
        await until(lambda: host.overlay.has_rules(working[ID]))
        await host.end()


async def test_stalled_copies_on_disk_hold_up_no_change(running, monkeypatch):
    disk_responds = threading.Event()
    monkeypatch.setattr(StateFile, "save", lambda *_, **__: disk_responds.wait())
    try:
        for number in (2, 3):
            peer = OverlayHost(f"n{number}", f"10.0.0.{number}", f"10.210.{number}.0/24")
            running.set_hosts(OWN, peer)
            want_service(running, number, f"10.0.0.1{number}")
            await until(lambda peer=peer: running.kernel.plans[-1].tunnel.peers == (peer,), 20)
            await until(lambda number=number: running.daemon.received[InstalledNetwork].services_version == number, 20)
    finally:
        disk_responds.set()


async def test_change_that_hangs_is_reported_when_it_first_fails(running, monkeypatch):
    def hang(plan, state):
        running.now += main.FAILING_S_MAX
        raise OSError("timed out")

    monkeypatch.setattr(main, "RETRY_S", 3600)
    monkeypatch.setattr(running.kernel, "apply", hang)
    running.kernel.send_event()

    await running.condition("timed out")


async def test_new_internal_network_is_closed(running):
    running.engine.overrides["/networks"] = [
        {"Name": "bridge", "Driver": "bridge", "IPAM": {"Config": [{"Subnet": "172.17.0.0/16"}]}},
        {"Name": "db", "Driver": "bridge", "IPAM": {"Config": [{"Subnet": "172.18.0.0/16"}]}, "Internal": True},
    ]
    running.kernel.links.append(Link("br1", "bridge", subnets={"172.18.0.1": IPv4Network("172.18.0.0/16")}))
    running.kernel.send_event()
    assert await until(lambda: running.kernel.plans[-1].closed_bridges) == ("br1",)


async def test_full_block_is_reported_until_a_quarantine_ends(host):
    host.ledger().save(ledger.Ledger({f"stopped-{position}": position for position in range(ledger.SIZE)}))
    host.start()
    await host.condition("overlay_full")
    assert host.address() == ""

    host.now += limits.OVERLAY_QUARANTINE_S
    await until(host.address)
    assert not host.report().conditions


async def test_address_that_cannot_be_saved_is_not_used(host):
    host.ledger().path.mkdir()
    host.start()
    await host.condition("cluster addresses")
    await until(lambda: host.address() == "")
    assert not host.kernel.plans[-1].targets


@pytest.mark.parametrize("has_guard", [True, False])
async def test_lasting_failure_is_reported_and_closes_only_an_unguarded_tunnel(running, has_guard):
    running.kernel.has_guard = has_guard
    for _ in range(2):
        running.kernel.is_failing = True
        await running.full_round()
        assert not running.report().conditions
        assert running.kernel.has_tunnel == has_guard

        running.now += main.FAILING_S_MAX
        await running.condition("no VXLAN")
        assert running.address() == (ADDRESS if has_guard else "")

        running.kernel.is_failing = False
        await until(lambda: running.address() and not running.report().conditions)


async def test_full_process_table_is_named_as_the_cause(host, monkeypatch):
    def apply(plan, state):
        with patch("subprocess.run", side_effect=BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))):
            control.set_fence(Fence(("172.17.0.0/16",)))

    monkeypatch.setattr(main, "FAILING_S_MAX", 0)
    host.kernel.apply = apply
    host.start()

    assert "limit of processes" in (await host.condition("cannot run nft")).remedy


async def test_address_is_silent_only_until_its_container_may_have_listened(host, monkeypatch):
    """The fake engine's containers have no processes, so the tracker's observation is replaced too."""
    observed = tracker.Observed({}, has_never_listened=True)
    monkeypatch.setattr(tracker.Tracker, "_describe", lambda *_: observed)
    monkeypatch.setattr(compose, "service_of", lambda labels: ("batch", "job"))
    monkeypatch.setattr(HostRoles, "of", lambda self, labels: "active")
    host.start()
    await until(host.address)
    assert list(host.overlay._silent.values()) == ["batch"]

    observed = tracker.Observed({})
    host.overlay.describe_again(ID)

    assert host.overlay._silent == {}


async def test_failure_from_the_start_is_logged_once(host, monkeypatch, caplog):
    monkeypatch.setattr(main, "FAILING_S_MAX", 0)
    host.kernel.is_failing = True
    host.start()
    await host.condition("no VXLAN")
    await host.full_round()
    await host.full_round()
    assert caplog.text.count("no VXLAN") == 1


async def test_dropped_calls_are_reported_for_a_while(running):
    running.kernel.new_drops.append(2)
    await running.condition("overlay_firewall")
    running.now += main.DROPS_REPORTED_S
    await until(lambda: not running.report().conditions)


async def test_problems_of_the_tunnel_are_reported(running):
    silent = OverlayHost("silent-peer", "10.0.0.2", "10.210.2.0/24")
    public = OverlayHost("public-peer", "198.51.100.3", "10.210.3.0/24")
    running.set_hosts(OWN, silent, public)
    await running.condition("silent-peer")
    await running.condition("public-peer")

    running.set_hosts(OverlayHost(OWN.name, "127.0.0.1", OWN.block))
    await until(lambda: not running.report().block)
    await running.condition("127.0.0.1")


@pytest.mark.parametrize(("uid", "address", "conditions"), [(0, ADDRESS, []), (1000, "", ["advice"])])
async def test_containers_of_a_rootless_engine_get_no_address(host, monkeypatch, uid, address, conditions):
    monkeypatch.setattr(engines, "os", SimpleNamespace(stat=lambda path: SimpleNamespace(st_uid=uid)))
    monkeypatch.setattr("discovery.containers.linux.pidfd.is_local_engine", lambda path: False)
    host.start(host.engine.url)
    await until(lambda: host.report().containers)
    assert host.address() == address
    assert [each.kind for each in host.report().conditions] == conditions


@pytest.mark.parametrize(("name", "is_unisolated"), [("Engine", False), ("Podman Engine", True)])
async def test_podman_is_recognized(host, name, is_unisolated):
    host.engine.overrides["/version"] = {"Version": "5", "ApiVersion": "1.41", "Components": [{"Name": name}]}
    host.start()
    await until(host.address)
    assert host.kernel.plans[-1].targets[ADDRESS].is_unisolated == is_unisolated


@pytest.mark.parametrize("option", ["registrator", "registrator_internal", "registrator_strict"])
async def test_containers_are_selected_with_the_options_of_the_tracker(host, option):
    host.engine.containers[ID]["Config"] = {"Labels": {"SERVICE_NAME": "web"}, "ExposedPorts": {"80/tcp": {}}}
    host.engine.containers[ID]["NetworkSettings"]["Ports"] = {"80/tcp": [{"HostIp": "", "HostPort": "8080"}]}
    host.start(**{option: True})
    await until(lambda: ID in host.report().containers)
    assert bool(host.address()) == (option == "registrator_internal")  # the others register the published port


async def test_unreachable_engine_is_reported_and_the_tunnel_stays(host, monkeypatch):
    monkeypatch.setattr(main, "ENGINE_WAIT_S", 0)
    host.kernel.has_tunnel = True
    host.start(f"unix://{host.directory}/missing.sock")
    await until(lambda: "missing.sock" in str(host.daemon.received.get(Status)))
    assert await until(lambda: host.report().block) == OWN.block


async def test_exit_that_the_engine_has_not_reported_ends_the_mapping(running, monkeypatch):
    monkeypatch.setattr(engines.EngineWatcher, "has_exited", lambda watcher, container: True)
    await until(lambda: not running.kernel.plans[-1].targets)


@pytest.mark.parametrize("event", ["signal", "edit"])
async def test_process_leaves_the_tunnel_when_it_stops_or_restarts(host, event):
    signals, sender = socket.socketpair()
    host.greet()
    triggers = {"edit": partial(host.greet, compose=True), "signal": partial(sender.send, bytes([signal.SIGTERM]))}
    with signals, sender:
        options = Containers(engines=(host.engine.tcp_url,), overlay=RANGE)
        process = asyncio.create_task(main.serve(host.directory, signals, lambda: options))
        await until(lambda: host.report().block)

        triggers[event]()
        await wait_until_done(process)
        process.result()

    assert host.kernel.has_tunnel


@pytest.mark.parametrize(
    ("first", "while_ending", "starts_again"),
    [
        (signal.SIGTERM, None, False),
        (signal.SIGINT, None, False),
        (signal.SIGHUP, None, True),
        ("edit", None, True),
        ("edit", signal.SIGTERM, False),
        (signal.SIGHUP, signal.SIGTERM, False),
        (signal.SIGTERM, signal.SIGHUP, False),
    ],
)
def test_request_to_stop_wins_over_a_restart(tmp_path, monkeypatch, first, while_ending, starts_again):
    async def serve(directory, stop, make_network, read_options):
        if first != "edit":
            signal.raise_signal(first)
            await stop.wait()
        if while_ending:
            signal.raise_signal(while_ending)

    monkeypatch.setattr(tracker, "serve", serve)

    assert main.run(tmp_path, Containers) == starts_again


def want_service(host, version, address, **fields):
    service = BalancedService("default", "vm", {"80/tcp": (Backend(address, 1, "a"),)})
    services = Services(version, 7, host.now, by_address={"10.210.255.1": service}, **fields)
    host.daemon.link.send(services)


async def test_change_of_a_service_touches_only_its_slots(host):
    want_service(host, 1, "10.0.0.8")
    host.start()
    await until(lambda: host.address() and host.report().services_version == 1)
    await host.settle()
    before = host.kernel_work()

    want_service(host, 2, "10.0.0.9")

    await until(lambda: host.report().services_version == 2)
    assert host.report().services_revision == 7
    assert host.kernel.slot_changes[-1].slots == {"10.210.255.1": {(80, "tcp"): ("10.0.0.9",)}}
    assert host.kernel_work() == before


async def test_refused_service_table_is_reported_and_not_acknowledged(host):
    host.kernel.service_error = "no numgen"
    want_service(host, 1, "10.0.0.8")
    host.start()

    await host.condition("cannot install the service addresses: no numgen")

    assert host.report().services_version == 0
    assert host.report().block == OWN.block


async def test_silent_peer_is_reported_but_dead_only_if_the_cluster_misses_it_too(host):
    peer = OverlayHost("n2", "10.0.0.2", "10.210.2.0/24")
    host.set_hosts(OWN, peer)
    want_service(host, 1, "10.210.2.2")
    host.start()
    await until(lambda: host.report().silent_peers == ("n2",))
    assert host.kernel.plans[-1].balancing.slots["10.210.255.1"] == {(80, "tcp"): ("10.210.2.2",)}

    want_service(host, 2, "10.210.2.2", suspect_hosts=("n2",))

    await until(lambda: host.kernel.balancing.dead_peers == {peer})
    assert host.kernel.balancing.slots["10.210.255.1"] == {}
