"""An agent that watches a real socket, with a registry in memory."""

import asyncio
import errno
import socket

import pytest
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import MarkPorts, Register
from discovery.base.errors import NotApplied
from discovery.base.reserved_keys.agents import liveness_key
from discovery.base.system import listeners
from discovery.host.agent import port_watch
from discovery.host.agent.entries import Entry
from harness.api.agent import Agent
from harness.api.server import serving
from harness.bench.call_counts import counting
from harness.waiting import until

WEB = ("default", "web", "a")
PATH = "/api/v1/namespaces/default/services/web/instances/a"


class Site(Agent):
    """A host with one provider. Its clock advances with each list of the sockets."""

    def __init__(self, registry, folder):
        super().__init__(registry, folder)
        self.watch = port_watch.PortWatch(self.host, registry, self.send)
        self.reservation = socket.socket()  # keeps other tests from getting the port while it is closed
        self.reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self.reservation.bind(("127.0.0.1", 0))
        self.sent = []
        self.lists = 0
        self.kernel_error = None
        self.open()

    def open(self):
        self.server = socket.create_server(self.reservation.getsockname(), reuse_port=True)

    async def send(self, ports):
        self.sent.append(ports)
        await self.registry.write(MarkPorts("n1", ports))

    def listening(self, endpoints, real=listeners.listening):
        self.lists += 1
        self.now += 0.2
        if self.kernel_error:
            raise self.kernel_error
        return real(endpoints)

    async def rounds(self, count):
        goal = self.lists + count
        await until(lambda: self.lists >= goal)

    async def wait_idle(self):
        await until(lambda: not self.watch._ports.endpoints)

    async def kill(self):
        self.server.close()
        await until(self.is_marked)

    def is_marked(self):
        return self.registry.store.instance(*WEB).spec.is_suspect

    def suspicion(self):
        return self.registry.store.instance(*WEB).spec.suspect

    def conditions(self):
        return list(self.watch.conditions())


@pytest.fixture
async def site(registry, agent_scope, tmp_path, monkeypatch):
    for name in ("POLL_S", "SLOW_POLL_S", "RETRY_S"):
        monkeypatch.setattr(port_watch, name, 0.001)
    site = Site(registry, tmp_path)
    monkeypatch.setattr(listeners, "listening", site.listening)
    tasks = [asyncio.create_task(site.watch.watch()), asyncio.create_task(site.watch.deliver())]
    async with serving(registry, agent=site.info, host=site.host) as site.client:
        await site.register()
        await site.run_for(3)
        assert site.lists == 0, "a host without instances does no work"
        await site.put(PATH, {"address": "127.0.0.1", "port": site.server.getsockname()[1], "ttl": 600})
        await site.rounds(1)
        yield site
    site.server.close()
    site.reservation.close()
    for task in tasks:
        assert task.cancel()


async def test_closing_and_reopening_cost_one_write_each(site):
    await site.kill()
    await site.rounds(30)
    site.open()
    await until(lambda: not site.is_marked())
    await site.rounds(30)
    assert len(site.sent) == 2


async def test_port_that_accepts_nothing_is_suspect_until_it_accepts(site):
    with socket.create_connection(site.server.getsockname()):
        await until(lambda: site.suspicion() == "queue")

        site.server.accept()[0].close()

        await until(lambda: not site.is_marked())
    assert len(site.sent) == 2


async def test_hung_process_that_is_killed_gets_the_stronger_mark(site):
    with socket.create_connection(site.server.getsockname()):
        await until(lambda: site.suspicion() == "queue")

    site.server.close()

    await until(lambda: site.suspicion() == "port")


async def test_doubt_of_the_tracker_ends_unless_it_is_repeated(site):
    await site.rounds(40)  # a new process would keep it

    site.watch.set_container_doubts({WEB: "probe"})

    await until(lambda: site.sent)
    await until(lambda: len(site.sent) == 2)
    assert [report.finding for (report,) in site.sent] == ["probe", None]


async def test_refused_report_is_a_condition_until_it_is_delivered(site):
    site.registry.failure = NotApplied("the disk is full")
    site.server.close()
    (condition,) = await until(site.conditions)
    assert "the disk is full" in condition.what
    assert site.host.view.store.instance(*WEB).spec.is_suspect

    site.heal()
    await until(site.is_marked)
    await until(lambda: not site.conditions())


async def test_report_that_arrives_after_the_port_has_reopened_is_undone(site):
    site.registry.failure = NotApplied("no leader")
    site.server.close()
    await until(lambda: site.sent)
    site.open()
    await site.rounds(2)
    site.heal()

    await site.send(site.sent[0])

    await until(lambda: not site.sent[-1][0].is_closed)
    await until(lambda: not site.is_marked())


async def test_callers_on_a_cut_off_host_follow_the_port(site):
    await site.kill()
    site.cut()
    site.open()
    await until(lambda: not site.host.view.store.instance(*WEB).spec.is_suspect)
    site.server.close()
    await until(lambda: site.host.view.store.instance(*WEB).spec.is_suspect)


async def test_mark_is_unconfirmed_while_the_agent_is_away(site):
    await site.kill()
    await site.expire(site.registry.store.key(liveness_key("n1")).lease)
    assert site.suspicion() == "port_unconfirmed"

    await site.register()
    await until(lambda: site.suspicion() == "port")


async def test_host_that_cannot_list_its_ports_says_so_and_clears_its_marks(site):
    await site.kill()
    site.kernel_error = OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
    await until(lambda: not site.is_marked())
    assert "AF_NETLINK" in site.conditions()[0].remedy

    site.kernel_error = None
    await until(site.is_marked)
    assert not site.conditions()


async def test_setting_ends_the_polling_and_the_hosts_own_mark(site):
    await site.kill()
    assert await site.put("/api/v1/settings", {"suspects": False}) == 200
    await site.wait_idle()
    await until(lambda: not site.host.view.store.instance(*WEB).spec.is_suspect)


async def test_edge_that_started_during_a_cut_watches_ports_but_reports_later(site):
    site.registry.level = 0
    site.server.close()
    await until(lambda: site.watch._findings)
    await site.rounds(5)
    assert not site.sent

    site.registry.level = feature_levels.FLOOR
    await until(site.is_marked)


async def test_registration_and_rounds_do_not_visit_the_other_instances(site):
    async def register(id):
        spec = replace(site.registry.store.instance(*WEB).spec, id=id)
        command = Register(spec, False, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=0, if_revision=None)
        await site.registry.write(command)

    for number in range(20):
        await register(f"other{number}")
    await site.rounds(2)

    with counting() as calls:
        await register("new")
        await site.rounds(2)

    assert calls["host/agent/closed_ports.py endpoints_of"] == 1
    assert calls["host/agent/closed_ports.py _Watched.is_closed"] == 0
    assert calls["cluster/store/store.py Store.host_instances"] == 0


async def test_new_edition_of_the_view_does_not_visit_the_other_instances(site):
    stored = site.registry.store.instance(*WEB)
    declared = Entry(replace(stored, spec=replace(stored.spec, id="declared")))
    await site.rounds(2)

    with counting() as calls:
        site.host.view.show({declared.location: declared})
        await site.rounds(2)

    assert calls["host/agent/closed_ports.py endpoints_of"] == 1
    assert calls["cluster/store/store.py Store.layered"] == 0


async def test_replaced_store_is_read_later_and_in_slices(site, monkeypatch):
    monkeypatch.setattr(port_watch, "INSTANCES_PER_TURN", 2)
    for number in range(9):
        await site.put(f"{PATH}{number}", {"address": "127.0.0.1", "port": site.server.getsockname()[1], "ttl": 600})
    await site.rounds(2)

    with counting() as at_once:
        site.watch.replaced()
    with counting() as later:
        await site.rounds(2)

    assert at_once.total() == 1
    assert later["host/agent/closed_ports.py endpoints_of"] == 10
    assert later["host/agent/port_watch.py PortWatch._follow"] >= 5
