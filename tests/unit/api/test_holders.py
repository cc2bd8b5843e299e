"""An instance belongs to the process that registered it, in every API."""

import copy
import random
import time

import pytest

from discovery.api.request import senders
from discovery.base import feature_levels, limits
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.cluster.store.recovery import with_new_history
from harness.api.processes import ID, KINDS, PATH, TTL_S, ExpiringRegistry, NativeProcess
from harness.api.server import serving

OLD, NEW, THIRD = "10.7.0.11", "10.7.0.12", "10.7.0.13"
NEW_PROCESS = {"X-Registry-New-Process": "true"}

each_api = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture
def registry(monkeypatch):
    registry = ExpiringRegistry(time.time_ns() // 1_000_000)
    monkeypatch.setattr(senders, "now_ms", lambda: registry.now_ms)
    return registry


@pytest.fixture
async def secured(registry):
    async with serving(registry, anonymous="none") as client:
        yield client


async def started(kind, client, address, port=8080):
    process = kind(client.remote(address), address, port)
    await process.start()
    return process


async def run_for(registry, seconds, *processes):
    for _ in range(seconds):
        await registry.tick()
        for process in processes:
            await process.beat()


async def back_up(client):
    return (await client.request("GET", "/api/v1/snapshot")).body


async def restore(client, registry, backup, way):
    if way == "rebuild":
        registry.lose_everything()
    response = await client.request("PUT", "/api/v1/snapshot?force=true", backup)
    assert response.status == 200, response.body


def token_headers(registry, name, rule):
    text, token = tokens.generate(name, (rule,))
    registry.apply(PutToken(token))
    return {"Authorization": f"Bearer {text}"}


async def replaced_service(kind, client, registry):
    """Replace a process that has a token of its own. Both are behind a proxy, which nobody has declared as trusted."""
    token = token_headers(registry, "web", "register:default/web")
    old, new = (kind(copy.copy(client), address) for address in (OLD, NEW))
    for process in (old, new):
        process.client.headers = token | {"X-Forwarded-For": process.address}
        await process.start()
    return old


# A rolling restart


@each_api
@pytest.mark.parametrize("request_name", ["withdraw", "deregister"])
@pytest.mark.parametrize("has_election", [False, True])
async def test_replaced_process_leaves_its_successor_in_dns(client, registry, kind, request_name, has_election):
    old = await started(kind, client, OLD)
    await started(kind, client, NEW)
    if has_election:
        registry.elect()
    revision = registry.store.revision

    response = await getattr(old, request_name)()

    assert registry.answers() == [f"{NEW}:8080"]
    assert registry.store.revision == revision
    assert b"another process" in response.body or "another process" in response.headers["X-Registry-Note"]


@each_api
async def test_replaced_process_does_not_take_the_id_back_while_its_successor_lives(client, registry, kind):
    old = await started(kind, client, OLD)
    new = await started(kind, client, NEW)
    for _ in range(3 * TTL_S):
        await run_for(registry, 1, new, old)
        assert registry.answers() == [f"{NEW}:8080"]


@each_api
async def test_replaced_process_gets_the_id_back_when_its_successor_dies(client, registry, kind):
    old = await started(kind, client, OLD)
    await started(kind, client, NEW)
    await run_for(registry, TTL_S, old)
    assert registry.answers() == [f"{OLD}:8080"]


@each_api
async def test_process_that_expired_in_a_cut_does_not_renew_the_next_one(client, registry, kind):
    old = await started(kind, client, OLD)
    await registry.tick(3_600_000)
    await started(kind, client, NEW)
    await run_for(registry, TTL_S, old)
    assert registry.answers() == [f"{OLD}:8080"]


@each_api
async def test_rollback_to_the_host_of_a_killed_process_takes_over(client, registry, kind):
    await started(kind, client, OLD)
    new = await started(kind, client, NEW)
    await started(kind, client, OLD)
    await new.withdraw()
    await new.deregister()
    assert registry.answers() == [f"{OLD}:8080"]


@each_api
async def test_containers_of_one_host_are_told_apart(client, registry, kind):
    await client.add_edge("e1", "10.0.0.1")
    old = kind(client.via("e1", "172.17.0.2", "container"), "172.17.0.2")
    await old.start()
    await kind(client.via("e1", "172.17.0.3", "container"), "172.17.0.3").start()
    await old.deregister()
    assert registry.answers() == ["172.17.0.3:8080"]


async def test_local_clients_of_two_agents_are_told_apart(client, registry):
    old = NativeProcess(await client.add_edge("e1", OLD), OLD)
    await old.start()
    await NativeProcess(await client.add_edge("e2", NEW), NEW).start()
    assert (await old.deregister()).status == 409

    old.client = client.remote(OLD)  # it fails over to a node
    assert (await old.deregister()).status == 409


async def test_batch_of_heartbeats_reports_the_replaced_instance(client):
    old = await started(NativeProcess, client, OLD)
    await old.client.register("other")
    await started(NativeProcess, client, NEW)
    items = [["default", "web", ID], ["default", "web", "other"]]
    response = await old.client.request("POST", "/api/v1/heartbeats", {"instances": items})
    assert response.json == {"renewed": 1, "missing": [], "conflict": items[:1]}


@pytest.mark.parametrize("status", ["not_ready", "draining", "maintenance"])
async def test_replaced_process_cannot_register_its_shutdown(client, registry, status):
    old = await started(NativeProcess, client, OLD)
    await started(NativeProcess, client, NEW)
    body = {"address": OLD, "port": 8080, "status": status}
    assert (await old.client.request("PUT", PATH, body)).status == 409
    assert (await old.client.request("PUT", PATH, body, NEW_PROCESS)).status == 200


@pytest.mark.parametrize("end", ["stop", "kill"])
async def test_next_process_on_the_host_of_a_replaced_one_may_start_unready(client, registry, end):
    old = await started(NativeProcess, client, OLD)
    new = await started(NativeProcess, client, NEW)
    if end == "stop":
        await old.deregister()
    else:
        await run_for(registry, 3 * TTL_S, new)
    body = {"address": OLD, "port": 8080, "status": "not_ready"}
    assert (await old.client.request("PUT", PATH, body)).status == 200


@pytest.mark.parametrize(("route", "body"), [("holds/drain", None), ("weight", {"weight": 0})])
async def test_service_token_of_a_replaced_process_starts_no_hold(secured, registry, route, body):
    old = await replaced_service(NativeProcess, secured, registry)
    assert (await old.client.request("PUT", f"{PATH}/{route}", body)).status == 409


# Two live processes


async def competing(client):
    """Return the address of each rival that ``status`` reports, and of the instance that it claims."""
    rivals = (await client.request("GET", "/api/v1/outages")).json["rivals"]
    return [(rival["address"], rival["holder"]) for rival in rivals]


@each_api
async def test_two_live_processes_are_reported_until_one_stops(client, registry, kind):
    old = await started(kind, client, OLD)
    new = await started(kind, client, NEW)
    await run_for(registry, TTL_S, old, new)
    assert await competing(client) == []

    await run_for(registry, 60, old, new)
    assert await competing(client) == [(f"{OLD}:8080", f"{NEW}:8080")]
    await old.deregister()
    assert await competing(client) == []


async def test_killed_rival_is_no_longer_reported(client, registry):
    old = await started(NativeProcess, client, OLD)
    new = await started(NativeProcess, client, NEW)
    await run_for(registry, 3 * TTL_S, old, new)
    assert await competing(client) != []
    await run_for(registry, 3 * TTL_S, new)
    assert await competing(client) == []


async def test_loops_that_take_the_id_from_each_other_are_reported(client, registry):
    processes = [NativeProcess(client.remote(address), address) for address in (OLD, NEW)]
    for _ in range(3 * TTL_S):
        await registry.tick()
        for process in processes:
            await process.start()
    assert await competing(client) == [(f"{OLD}:8080", f"{NEW}:8080")]


async def test_loser_that_names_its_lease_is_reported(client, registry):
    """Two hosts with one name run ``discovery run``, which is never told to register again."""
    old = NativeProcess(client.remote(OLD), OLD)
    lease = (await old.register()).json["lease"]["id"]
    new = await started(NativeProcess, client, NEW)
    for _ in range(TTL_S):
        await run_for(registry, 1, new)
        assert (await old.client.request("PUT", f"{PATH}/heartbeat?lease={lease}")).status == 409
    response = await client.request("GET", "/api/v1/namespaces/default/services/web/refusals")
    assert [rival["source"] for rival in response.json["rivals"]] == [OLD]


async def test_outdated_lease_in_the_batch_of_an_edge_makes_no_rival(client, registry):
    process = NativeProcess(client.remote(OLD), OLD)
    lease = (await process.register()).json["lease"]["id"]
    await process.start()
    await client.remote("127.0.0.1").request(
        "POST", "/api/v1/heartbeats", {"instances": [["default", "web", ID, lease]]}
    )
    assert registry.store.rivals.of(("default", "web", ID)) == ()


async def test_refused_heartbeats_cost_one_write_for_each_ttl(client, registry):
    old = await started(NativeProcess, client, OLD)
    new = await started(NativeProcess, client, NEW)
    index, revision = registry.index, registry.store.revision
    await run_for(registry, 4 * TTL_S, old, new)
    assert registry.index - index == 4
    assert registry.store.revision == revision


# Who keeps working


@each_api
async def test_operator_on_another_host_removes_the_instance(client, registry, kind):
    await started(kind, client, OLD)
    await started(kind, client, NEW)
    await kind(client.remote(THIRD), NEW).deregister()
    assert registry.answers() == []


@each_api
async def test_operator_on_the_host_of_a_replaced_service_removes_the_instance(secured, registry, kind):
    old = await replaced_service(kind, secured, registry)
    await old.deregister()
    assert registry.answers() == [f"{NEW}:8080"]

    old.client.headers |= token_headers(registry, "admin", "operate")
    await old.deregister()
    assert registry.answers() == []


@each_api
async def test_host_of_a_stopped_process_may_remove_the_instance_later(client, registry, kind):
    old = await started(kind, client, OLD)
    await started(kind, client, NEW)
    await old.deregister()
    registry.now_ms += limits.RIVAL_SILENCE_MS
    await old.deregister()
    assert registry.answers() == []


async def test_refusal_names_a_remedy_that_works(client, registry):
    old = await started(NativeProcess, client, OLD)
    await started(NativeProcess, client, NEW)
    query = f"?if_revision={registry.store.instance('default', 'web', ID).mod_revision}"
    assert query in (await old.deregister()).json["detail"]
    assert (await old.client.request("DELETE", PATH + query)).status == 204


@each_api
async def test_client_whose_source_varies_keeps_its_instance(client, registry, kind):
    process = await started(kind, client, OLD)
    process.client = client.remote(NEW)
    await process.start()
    for source in (OLD, NEW, THIRD) * TTL_S:
        process.client = client.remote(source)
        await registry.tick()
        assert await process.beat() == 200
    assert registry.answers() == [f"{OLD}:8080"]


@each_api
@pytest.mark.parametrize("event", ["expiry", "deregistration"])
async def test_client_that_returns_from_another_source_is_not_its_own_rival(client, registry, kind, event):
    process = await started(kind, client, OLD)
    await (registry.tick(TTL_S * 1000) if event == "expiry" else process.deregister())
    process.client = client.remote(NEW)
    await process.start()
    process.client = client.remote(OLD)
    for _ in range(2 * TTL_S):
        await registry.tick()
        assert await process.beat() == 200
        assert registry.answers() == [f"{OLD}:8080"]


@each_api
async def test_client_that_changed_its_port_from_another_source_recovers(client, registry, kind):
    process = await started(kind, client, THIRD)
    process.client, process.port = client.remote(NEW), 9090
    await process.start()
    process.client = client.remote(THIRD)
    await run_for(registry, 3 * TTL_S, process)
    assert registry.answers() == [f"{THIRD}:9090"]


@each_api
async def test_repetition_by_an_operator_does_not_hide_the_holder(client, registry, kind):
    old = await started(kind, client, OLD)
    await kind(client.remote(THIRD), OLD).start()
    await started(kind, client, NEW)
    await old.deregister()
    assert registry.answers() == [f"{NEW}:8080"]


async def test_each_announced_process_replaces_the_one_before(client):
    for source in (OLD, NEW, THIRD):
        await client.remote(source).request("PUT", PATH, {"address": "10.9.9.9", "ttl": None}, NEW_PROCESS)
    assert (await client.remote(NEW).request("DELETE", PATH)).status == 409


@each_api
async def test_registrar_on_another_host_moves_and_removes_its_instance(client, registry, kind):
    for address in (OLD, NEW):
        process = kind(client.remote(THIRD), address)
        await process.start()
    await run_for(registry, 2 * TTL_S, process)
    assert registry.answers() == [f"{NEW}:8080"]
    await process.deregister()
    assert registry.answers() == []


@each_api
async def test_entry_without_a_recorded_holder_accepts_everyone(client, registry, kind):
    registry.level = feature_levels.FLOOR
    old = await started(kind, client, OLD)
    await started(kind, client, NEW)
    assert registry.store.instance("default", "web", ID).registrant is None
    registry.level = feature_levels.LEVEL
    await old.deregister()
    assert registry.answers() == []


# Restores


@each_api
@pytest.mark.parametrize("way", ["restore", "rebuild", "recovery"])
async def test_live_process_replaces_its_restored_predecessor(client, registry, kind, way):
    old = await started(kind, client, OLD)
    backup = await back_up(client)
    survivor = with_new_history(registry.store, "h2", registry.now_ms)
    await old.deregister()
    new = await started(kind, client, NEW)
    if way == "recovery":
        registry.store._tables = survivor._tables
    else:
        await restore(client, registry, backup, way)

    assert await new.beat() == 404
    assert registry.answers() == [f"{NEW}:8080"]
    assert await new.beat() == 200


@each_api
async def test_running_cluster_notices_a_new_port_on_the_same_host(client, registry, kind):
    await started(kind, client, OLD)
    backup = await back_up(client)
    new = await started(kind, client, OLD, 9090)
    await restore(client, registry, backup, "restore")
    await new.beat()
    assert registry.answers() == [f"{OLD}:9090"]


@each_api
async def test_running_cluster_corrects_a_backup_without_holders(client, registry, kind):
    registry.level = feature_levels.FLOOR
    await started(kind, client, OLD)
    backup = await back_up(client)
    registry.level = feature_levels.LEVEL
    new = await started(kind, client, NEW)
    await restore(client, registry, backup, "restore")
    await new.beat()
    assert registry.answers() == [f"{NEW}:8080"]


async def test_lower_level_restores_no_holder(client, registry):
    await started(NativeProcess, client, OLD)
    backup = await back_up(client)
    registry.level = feature_levels.FLOOR
    await restore(client, registry, backup, "restore")
    assert registry.store.instance("default", "web", ID).registrant is None


async def test_client_that_changed_its_instance_under_one_lease_registers_again(client, registry):
    lease = (await client.register(ID, port=80)).json["lease"]["id"]
    backup = await back_up(client)
    await client.request("PUT", f"{PATH}?lease={lease}", {"address": "10.0.0.7", "port": 81})
    await restore(client, registry, backup, "restore")
    assert (await client.request("PUT", f"{PATH}/heartbeat?lease={lease}")).status == 404


@each_api
@pytest.mark.parametrize("way", ["restore", "rebuild"])
async def test_unchanged_client_notices_no_restore(client, registry, kind, way):
    process = await started(kind, client, OLD)
    await restore(client, registry, await back_up(client), way)
    assert await process.beat() == 200


@each_api
async def test_heartbeats_from_another_host_outlast_a_restore_into_the_running_cluster(client, registry, kind):
    process = await started(kind, client, OLD)
    process.client = client.remote(THIRD)
    await restore(client, registry, await back_up(client), "restore")
    assert await process.beat() == 200


# Drains


@each_api
async def test_repeated_registration_ends_no_drain(client, registry, kind):
    process = await started(kind, client, OLD)
    await client.request("PUT", f"{PATH}/holds/drain")
    await process.start()
    assert registry.answers() == []


@each_api
async def test_successor_on_another_host_ends_the_drain(client, registry, kind):
    await started(kind, client, OLD)
    await client.request("PUT", f"{PATH}/holds/drain")
    await started(kind, client, NEW)
    assert registry.answers() == [f"{NEW}:8080"]


@pytest.mark.parametrize("status", ["draining", "not_ready"])
async def test_successor_without_a_status_does_not_inherit_that_of_a_stopping_process(client, registry, status):
    old = NativeProcess(client.remote(OLD), OLD)
    lease = (await old.register()).json["lease"]["id"]
    await old.client.request("PUT", f"{PATH}/status?lease={lease}", {"status": status})
    await client.remote(NEW).request("PUT", PATH, {"port": 8080})
    assert registry.answers() == [f"{NEW}:8080"]


async def test_successor_on_the_same_host_does_not_inherit_a_reported_drain(client, registry):
    lease = (await client.register(ID, port=80)).json["lease"]["id"]
    await client.request("PUT", f"{PATH}/status?lease={lease}", {"status": "draining"})
    await client.register(ID, port=81)
    assert registry.answers() == ["10.0.0.7:81"]


async def test_registrar_moves_an_unready_instance_back(client):
    for address in (OLD, NEW, OLD):
        await client.remote(THIRD).register(ID, address=address, status="not_ready")


async def test_response_says_that_the_instance_is_still_drained(client):
    process = await started(NativeProcess, client, OLD)
    await client.request("PUT", f"{PATH}/holds/drain")
    [note] = (await process.register()).json["notes"]
    assert "still drained" in note
    assert "X-Registry-New-Process: true" in note


@pytest.mark.parametrize("ttl", [TTL_S, None])
async def test_script_announces_a_new_process(client, registry, ttl):
    await client.register(ID, ttl=ttl)
    await client.request("PUT", f"{PATH}/holds/drain")
    response = await client.request("PUT", PATH, {"address": "10.0.0.7", "ttl": ttl}, NEW_PROCESS)
    assert response.json["status"] == "ready"


async def test_announcement_must_be_true_or_false(client):
    response = await client.request("PUT", PATH, {}, {"X-Registry-New-Process": "yes"})
    assert response.errors == [("X-Registry-New-Process", "must be true or false")]


# Any order of events


class Deployment:
    """Up to three processes with one ID, each on a host of its own, and the faults of their cluster."""

    def __init__(self, kind, client, registry, seed):
        self.kind, self.client, self.registry = kind, client, registry
        self.random = random.Random(seed)
        self.running = {}  # by host
        self.stopping = {}
        self.latest = None  # the process that must be in DNS at every moment
        self.backups = []

    async def start(self):
        if free := sorted({OLD, NEW, THIRD} - self.running.keys() - self.stopping.keys()):
            host = self.random.choice(free)
            process = self.kind(self.client.remote(host), host, self.random.choice((8080, 8080, 9090)))
            process.skew_ms = self.random.choice((0, 0, -3_600_000, 3_600_000))
            await process.start()
            self.running[host] = self.latest = process

    def take(self, processes):
        process = processes.pop(self.random.choice(sorted(processes)))
        if process is self.latest:
            self.latest = None
        return process

    async def kill(self):
        if processes := self.random.choice((self.running, self.stopping)):
            self.take(processes)

    async def withdraw(self):
        if self.running:
            process = self.take(self.running)
            self.stopping[process.address] = process
            await process.withdraw()

    async def deregister(self):
        if self.stopping:
            await self.take(self.stopping).deregister()

    async def run(self):
        processes = self.random.sample(list(self.running.values()), len(self.running))
        await run_for(self.registry, 1, *processes)

    async def cut_off(self):
        """Let the others run until a process's lease has expired."""
        processes = list(self.running.values())[1:]
        self.latest = None
        await run_for(self.registry, TTL_S, *processes)

    async def elect(self):
        self.registry.elect()

    async def back_up(self):
        answered = {record.spec.addresses[0] for record in self.registry.store.instances("default", "web").values()}
        self.backups.append((await back_up(self.client), {host: self.running.get(host) for host in answered}))

    async def restore(self):
        if not self.backups:
            return
        backup, by_host = self.random.choice(self.backups)
        # A rebuilt cluster takes a later process on the same host for the one in its backup.
        shares_source = any(self.running.get(host, process) is not process for host, process in by_host.items())
        way = "restore" if shares_source else self.random.choice(("restore", "rebuild"))
        self.latest = None
        await restore(self.client, self.registry, backup, way)
        if way == "rebuild":  # it cannot know the processes that started after the backup, until they send a request
            await self.settle()

    async def settle(self):
        self.stopping.clear()
        for _ in range(TTL_S + 1):
            await self.run()

    async def step(self):
        common = [self.start, self.run, self.withdraw, self.deregister]
        rare = [self.start, self.kill, self.cut_off, self.elect, self.back_up, self.restore]
        event = self.random.choice(common * 2 + rare)
        await event()
        print(event.__name__, list(self.running), list(self.stopping), self.registry.answers())  # shown on a failure


@each_api
@pytest.mark.parametrize("seed", [*range(8), 37, 59, 77, 138, 183])
async def test_dns_has_a_live_address_once_requests_settle(client, registry, kind, seed):
    deployment = Deployment(kind, client, registry, seed)
    for _ in range(4):
        for _ in range(12):
            await deployment.step()
            if latest := deployment.latest:
                assert registry.answers() == [f"{latest.address}:{latest.port}"]
        await deployment.settle()
        live = [[f"{process.address}:{process.port}"] for process in deployment.running.values()]
        assert registry.answers() in (live or [[]])
