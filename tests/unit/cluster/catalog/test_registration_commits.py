"""The commits of a registration: one command without a barrier, right on stale state, and fair under contention."""

import asyncio
import copy
import itertools
import random
import re
from unittest import mock

import msgspec
import pytest

from discovery.base import errors, limits
from discovery.base.command import Batch, Guards, Put, PutToken
from discovery.base.credentials import tokens
from discovery.base.reserved_keys.agents import NEW_CLUSTER, ClusterSettings
from discovery.cluster.catalog import group_commit, parsing
from discovery.cluster.store import Store
from harness.api.registry import MemoryRegistry
from harness.api.server import serving
from harness.scale import scaled
from harness.waiting import until

pytestmark = pytest.mark.usefixtures("agent_scope")

AGENT = "/v1/agent/service/register"
CATALOG = "/v1/catalog/register"
CHECK = {"TTL": "30s", "Status": "passing"}


def external(id, node="host"):
    return {"Node": node, "Address": "10.0.0.9", "Service": {"Service": "web", "ID": id}}


async def put_all(client, path, bodies):
    responses = await asyncio.gather(*(client.request("PUT", path, body) for body in bodies))
    assert [response.body for response in responses if response.status != 200] == []


def slow_writes(registry):
    """Make writes take a moment, so that concurrent requests overlap. Return the list of their commands."""
    commands, write, log = [], registry.write, asyncio.Lock()

    async def delayed(command, **options):
        commands.append(command)
        async with log:
            await asyncio.sleep(0.002)
            return await write(command, **options)

    registry.write = delayed
    return commands


@pytest.mark.parametrize(
    ("path", "bodies"),
    [
        (CATALOG, [external(f"web-{number}") for number in range(5)]),
        (AGENT, [{"Name": "web", "ID": f"web-{number}", "Check": CHECK} for number in range(5)]),
    ],
)
async def test_concurrent_registrations_take_at_most_one_command_each_and_no_barrier(client, registry, path, bodies):
    await put_all(client, AGENT, [{"Name": "first"}])
    commands, barriers = slow_writes(registry), registry.barriers
    await put_all(client, path, bodies)
    assert len(commands) <= 5
    assert registry.barriers == barriers
    assert registry.store.counts("default", "web") == (5, 5)


@pytest.mark.parametrize("first_fails", [False, True])
async def test_registrations_that_waited_for_their_node_do_not_conflict(client, registry, first_fails):
    commands, write = [], registry.write

    async def recorded(command, **options):
        commands.append(command)
        if len(commands) == 1:
            await until(lambda: parsed.call_count == 4)
            if first_fails:
                raise errors.NotApplied("no leader")
        await asyncio.sleep(0)
        return await write(command, **options)

    registry.write = recorded
    with mock.patch.object(parsing, "node", wraps=parsing.node) as parsed:
        responses = await asyncio.gather(*(client.request("PUT", CATALOG, external(id)) for id in "abcd"))
    assert sum(len(command.instances) for command in commands) == 4  # none was sent twice
    registered = registry.store.counts("default", "web")[0]
    assert [response.status for response in responses].count(200) == registered == 4 - first_fails


def on_host(port=80, **check):
    service = {"Service": "web", "ID": "a", "Port": port}
    return external("a") | {"Service": service} | ({"Check": {"Name": "c", "ServiceID": "a", **check}} if check else {})


PROBE = {"TCP": "127.0.0.1:1", "Interval": "9s"}


@pytest.mark.parametrize(
    ("path", "before", "after"),
    [
        (CATALOG, on_host(), on_host(81)),
        (CATALOG, on_host(Status="passing"), on_host(Status="critical")),
        (CATALOG, on_host(Status="critical"), on_host(81, Status="critical")),
        (CATALOG, on_host(Status="passing"), on_host(Status="critical") | {"Service": None}),
        (AGENT, {"Name": "web", "Check": CHECK}, {"Name": "web", "Port": 81, "Check": CHECK}),
        (AGENT, {"Name": "other"}, {"Name": "web", "Check": PROBE}),
        (AGENT, {"Name": "web", "Check": PROBE}, {"Name": "web", "Port": 81, "Check": PROBE}),
    ],
)
async def test_update_takes_one_command_and_no_barrier(client, registry, path, before, after):
    registry.enable_agents()
    await put_all(client, path, [before])
    commands, barriers = slow_writes(registry), registry.barriers
    await put_all(client, path, [after])
    assert (len(commands), registry.barriers) == (1, barriers)


async def test_registration_without_a_leader_is_not_proposed(client, registry):
    commands = slow_writes(registry)
    registry.has_leader, registry.failure = lambda: False, errors.Unavailable("no quorum")
    assert ((await client.request("PUT", CATALOG, external("a"))).status, commands) == (500, [])


async def test_writers_of_one_id_do_not_conflict(client, registry):
    registry.enable_agents()
    commands = slow_writes(registry)
    await put_all(client, AGENT, [{"Name": "web", "Port": port, "Check": CHECK} for port in range(1, 33)])
    assert len(commands) == 32


async def test_writers_on_the_leader_do_not_starve_another_node(client, registry):

    registry.enable_agents()
    follower, ports = copy.copy(registry), itertools.count(1)
    slow_writes(registry)

    async def forward(command, **options):
        for _ in range(10):  # long enough for the leader to plan its next write
            await asyncio.sleep(0)
        return await registry.write(command, **options)

    follower.write = forward

    async def register(client):
        await put_all(client, AGENT, [{"Name": "web", "Port": next(ports)}])

    async def keep_registering():
        while not done.is_set():
            await register(client)

    done = asyncio.Event()
    async with serving(follower) as other, asyncio.TaskGroup() as writers:
        for _ in range(8):
            writers.create_task(keep_registering())
        try:
            for _ in range(3):
                await register(other)
        finally:
            done.set()


def random_request(rng):
    """Return a write to one of a few services, nodes and checks."""
    id, host, name = rng.choice("ab"), rng.choice(("h1", "h2")), rng.choice(("web", "web", "db"))
    status, address = rng.choice(("passing", "critical")), rng.choice(("10.0.0.1", "10.0.0.2", "not an address"))
    fields = {"ID": id, "Port": rng.choice((80, 81)), **rng.choice(({}, {"Address": "10.0.0.3"}))}
    check = {"TTL": rng.choice(("30s", "40s")), "Status": status}
    registrations = [
        (CATALOG, {"Node": host, "Address": address, "Service": {"Service": name, **fields}}),
        (CATALOG, {"Node": host, "Address": address, "Check": {"Name": "disk", "Status": status}}),
        (CATALOG, {"Node": host, "Address": address, "Check": {"Name": "c", "ServiceID": id, "Status": status}}),
        (AGENT, {"Name": name, **fields}),
        (AGENT, {"Name": name, **fields, "Check": check}),
    ]
    others = [
        ("/v1/catalog/deregister", {"Node": host, **rng.choice(({}, {"ServiceID": id}))}),
        (f"/v1/agent/service/deregister/{id}", None),
        (f"/v1/agent/check/{rng.choice(('pass', 'fail'))}/service:{id}?note={rng.choice('xy')}", None),
        ("/api/v1/settings", msgspec.to_builtins(rng.choice((NEW_CLUSTER, ClusterSettings("agent"))))),
    ]
    return rng.choice(registrations * 2 + others)


def lag(registry, stale):
    """Show ``stale`` until the next barrier or write."""
    current, registry.store = registry.store, stale

    def catching_up(method):
        async def call(*args, **options):
            registry.store = current
            return await method(registry, *args, **options)

        return call

    registry.barrier, registry.write = catching_up(MemoryRegistry.barrier), catching_up(MemoryRegistry.write)


async def test_lagging_node_does_not_overlook_a_service_that_inherits_the_address(client, registry):
    await put_all(client, CATALOG, [{"Node": "host", "Address": "10.0.0.9"}])
    stale = Store.load(registry.store.snapshot().chunks())
    await put_all(client, CATALOG, [external("a")])
    lag(registry, stale)
    assert (await client.request("PUT", CATALOG, {"Node": "host", "Address": "not an address"})).status == 400


@pytest.mark.parametrize("change", [{"Address": "10.0.0.4"}, {"Check": PROBE}])
async def test_lagging_node_does_not_overlook_a_limit_on_check_targets(registry, change):
    service = {"Name": "web", "Address": "10.0.0.3"}
    async with serving(registry, "register") as client:
        await put_all(client, AGENT, [service | {"Check": PROBE | {"TCP": "10.0.0.3:1"}}])
        stale = Store.load(registry.store.snapshot().chunks())
        registry.enable_agents(ClusterSettings("agent", check_targets="instance"))
        lag(registry, stale)
        assert (await client.request("PUT", AGENT, service | change)).status == 403


def contents(store):
    """Return the instances and keys, without the random lease IDs."""
    instances = {(record.spec.service, record.spec.id): record.spec for record in store.all_instances()}
    return instances, {key: re.sub(rb'"lease":[0-9]+', b"lease", record.value) for key, record in store.keys("")}


@pytest.mark.parametrize("seed", range(scaled(1, 2)))
async def test_lagging_node_has_the_same_effects_as_a_current_one(client, registry, seed):
    rng, reference, snapshots = random.Random(seed), MemoryRegistry(), []
    reference.enable_agents()
    reference.has_leader = lambda: False  # forces a barrier before every write
    async with serving(reference) as expected:
        for step in range(150):
            path, body = random_request(rng)
            snapshots.append(list(registry.store.snapshot().chunks()))
            if path != "/api/v1/settings":
                lag(registry, Store.load(iter(rng.choice(snapshots[-6:]))))
            outcomes = []
            for target, state in ((client, registry), (expected, reference)):
                response = await target.request("PUT", path, body)
                outcomes.append((response.status, response.body, contents(state.store)))
            assert outcomes[0] == outcomes[1], (step, path, body)


# Merged registrations


async def register_behind(client, registry, monkeypatch, requests, path=CATALOG):
    """Send (body, secret) pairs while each of their tokens has a write under way. Return the responses and commands."""
    commands, write, is_released = [], registry.write, asyncio.Event()
    monkeypatch.setattr(group_commit, "WAIT_S_MAX", 60)

    async def held(command, **options):
        commands.append(command)
        await is_released.wait()
        return await write(command, **options)

    def send(path, body, secret):
        headers = {"Authorization": f"Bearer {secret}"} if secret else {}
        return asyncio.create_task(client.request("PUT", path, body, headers))

    registry.write = held
    secrets = dict.fromkeys(secret for _, secret in requests)
    earlier = [send(CATALOG, external(f"early-{number}"), secret) for number, secret in enumerate(secrets)]
    await until(lambda: len(commands) == len(earlier))
    with mock.patch.object(parsing, "service", wraps=parsing.service) as parsed:
        pending = [send(path, *request) for request in requests]
        await until(lambda: parsed.call_count == len(requests))
    is_released.set()
    assert {response.status for response in await asyncio.gather(*earlier)} == {200}
    return await asyncio.gather(*pending), commands[len(earlier) :]


HOST = {"Node": "host", "Address": "10.0.0.9"}


async def test_concurrent_registrations_share_a_command_that_also_creates_their_node(client, registry, monkeypatch):
    requests = [(external(id, "new"), "") for id in "abc"]
    responses, commands = await register_behind(client, registry, monkeypatch, requests)
    assert [response.status for response in responses] == [200] * 3
    assert [len(command.instances) for command in commands] == [3]


async def test_registration_beyond_a_full_command_waits_for_its_node(client, registry, monkeypatch):
    monkeypatch.setattr(group_commit, "BATCHES_MAX", 2)
    requests = [(external(id, "new"), "") for id in "abc"]
    _, commands = await register_behind(client, registry, monkeypatch, requests)
    assert [len(command.instances) for command in commands] == [2, 1]


async def test_merged_registrations_keep_their_tokens_and_permissions(registry, monkeypatch):
    secrets = {}
    for name, rule in (("admin", "operate"), ("one", "register:default/web"), ("two", "register:default/web")):
        secrets[name], token = tokens.generate(name, (rule,))
        await registry.write(PutToken(token))
    forbidden = HOST | {"Service": {"Service": "db"}}
    requests = [(external(f"{name}-{number}"), secrets[name]) for number in range(2) for name in ("one", "two")]
    async with serving(registry, "none", token) as client:
        await client.request("PUT", CATALOG, HOST, {"Authorization": f"Bearer {secrets['admin']}"})
        requests.append((forbidden, secrets["one"]))
        responses, commands = await register_behind(client, registry, monkeypatch, requests)
    assert [response.status for response in responses] == [200, 200, 200, 200, 403]
    assert [len(command.instances) for command in commands] == [2, 2]
    events = [event for event in registry.store.events() if "early" not in event.id]
    assert sorted(event.actor.split()[1] for event in events) == ["one", "one", "two", "two"]
    assert all(event.actor.split()[1] in event.id for event in events)


async def test_quota_refuses_only_the_merged_registrations_that_exceed_it(client, registry, monkeypatch):
    monkeypatch.setattr(limits, "INSTANCES_MAX", 3)
    responses, _ = await register_behind(client, registry, monkeypatch, [(external(id, "new"), "") for id in "abc"])
    assert sorted(response.status for response in responses) == [200, 200, 500]
    assert registry.store.counts("default", "web")[0] == 3


async def test_refused_registration_does_not_fail_those_merged_with_it(client, registry, monkeypatch):
    alias = {"type": "external", "external_name": "example.org"}
    await client.request("PUT", "/api/v1/namespaces/default/services/alias", alias)
    await put_all(client, CATALOG, [HOST])
    bodies = [external("a"), HOST | {"Service": {"Service": "alias"}}, external("b")]
    responses, _ = await register_behind(client, registry, monkeypatch, [(body, "") for body in bodies])
    assert [response.status for response in responses] == [200, 409, 200]


async def test_concurrent_registrations_respect_the_limit_of_an_agent(client, registry, monkeypatch):
    monkeypatch.setattr(limits, "AGENT_INSTANCES_MAX", 3)
    await put_all(client, AGENT, [{"Name": "first"}])
    requests = [({"Name": "db", "ID": id}, "") for id in "abcd"]
    responses, _ = await register_behind(client, registry, monkeypatch, requests, AGENT)
    assert sorted(response.status for response in responses) == [200, 200, 409, 409]


@pytest.mark.parametrize("first", [Batch(Guards(), puts=(Put("a/b", b""),)), Batch(Guards(), deletes=("a/b",))])
@pytest.mark.parametrize(
    ("guards", "is_merged"),
    [
        (Guards(keys=(("a/b", 1),)), False),
        (Guards(prefixes=(("a/", 1, 1),)), False),
        (Guards(keys=(("a/c", 1),), prefixes=(("a/a", 0, 0), ("b/", 0, 0))), True),
    ],
)
def test_batch_is_merged_unless_it_has_read_what_an_earlier_one_changes(first, guards, is_merged):
    merged = group_commit.MergedBatch()
    assert merged.add(first)
    assert merged.add(Batch(guards, puts=(Put("other", b""),))) == is_merged


async def planned_batches(client, registry, requests):
    """Plan all requests on the same state. Return those that may be merged, each with its batch."""
    planned, refuse = [], mock.AsyncMock(side_effect=errors.NotApplied("only planned"))
    with mock.patch.object(registry, "write", refuse):
        for path, body in requests:
            with mock.patch.object(group_commit.GroupCommit, "write", mock.AsyncMock(wraps=refuse)) as write:
                await client.request("PUT", path, body)
            planned += [(path, body, call.args[0]) for call in write.call_args_list]
    return planned


def random_registration(rng, node):
    """Return a catalog registration that often shares its node, its service ID or its check ID with another."""
    id, status = rng.choice("abc"), rng.choice(("passing", "critical"))
    service = {"Service": rng.choice(("web", "web", "web", "db")), "ID": id, "Port": rng.randrange(1, 4)}
    check = {"Name": rng.choice(("x", "y", id)), "Status": status, "ServiceID": id, **rng.choice(({}, {"TTL": "30s"}))}
    host = {"Node": rng.choice((node, node, node, "h1")), "Address": f"10.0.0.{rng.choice('11112')}"}
    parts = [{"Check": check}, {"Service": service}, {"Service": service}, {"Service": service, "Check": check}]
    return CATALOG, host | rng.choice(parts) | {"SkipNodeUpdate": rng.random() < 0.7}


def effects(store):
    """Return all that registrations change, apart from revisions and lease IDs."""
    events = [(event.kind, event.service, event.id, event.detail) for event in store.events()]
    audit = [(record.kind, record.action, record.name) for record in store.audit.records()]
    return contents(store), events, audit, store.totals().leases


@pytest.mark.parametrize("seed", range(scaled(1, 10)))
async def test_merged_batch_equals_planning_one_by_one(client, registry, seed):
    rng, reference, merges = random.Random(seed), MemoryRegistry(), 0
    reference.enable_agents()
    async with serving(reference) as expected:
        for step in range(60):
            requests = [random_request(rng), *(random_registration(rng, f"node{step // 4}") for _ in range(7))]
            rng.shuffle(requests)
            merged = group_commit.MergedBatch()
            for path, body, batch in await planned_batches(client, registry, requests):
                if merged.add(batch):
                    assert (await expected.request("PUT", path, body)).status == 200, (step, body)
            await registry.write(merged.batch())
            assert effects(registry.store) == effects(reference.store), (step, requests)
            merges += len(merged.parts) > 1
            path, body = random_request(rng)
            for target in (client, expected):
                await target.request("PUT", path, body)
    assert merges > 10
