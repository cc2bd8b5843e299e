"""An agent applies its service files to a real registry, through reloads and restarts."""

import asyncio
import json

import pytest

from discovery.base.config.schema import Config
from discovery.base.errors import ConfigError, NotApplied
from discovery.base.reserved_keys import catalog_records
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import agent_membership
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.fields import ConsulError
from discovery.daemon.node.local_services import NodeTransport
from discovery.host.agent import transport
from discovery.host.agent.files import plan, source
from discovery.host.agent.host import RecordKeeper
from discovery.host.agent.reconciler import Reconciler
from discovery.host.agent.record_file import RecordFile
from discovery.host.checks.scripts import Scripts
from harness.api.server import serving

DB = {"name": "db", "port": 1}
CHECK = {"name": "c", "service_id": "db", "ttl": "5m"}
STRAY = {**CHECK, "service_id": "frontend"}
REFUSED = {"name": "r", "service_id": "db", "tcp": "192.0.2.1:1", "interval": "1s"}


class Agent:
    """The agent of the node that serves ``registry``.

    Attributes:
        served: the services that have been ready at any revision.
        hidden: the services that the host's DNS leaves out.
    """

    def __init__(self, registry, folder):
        self.registry, self.data, self.files, self.now = registry, folder, folder / "files", 0.0
        self.files.mkdir()
        self.served, self.hidden = set(), set()

    def _override(self, overrides):
        self.hidden = {service for (_, service, _), record in overrides.items() if record is None}

    async def start(self):
        host = RecordKeeper(RecordFile(self.data, "n1", "boot"), self.registry, self._override, clock=lambda: self.now)
        info = host.identify(AgentInfo("n1", "10.0.0.1"))
        await agent_membership.register(self.registry, info, "n1")
        files = source.Source(Config(data_dir=str(self.data), services_dir=str(self.files)), lambda: self.now)
        self.transport, self.scripts = NodeTransport(self.registry, info, Allowlist(), None), Scripts()
        register = self.transport.register

        async def watched(definition):
            await register(definition)
            self.served |= {r.spec.service for r in self.registry.store.all_instances() if r.spec.status == "ready"}

        self.transport.register = watched
        self.reconciler = Reconciler(files.load, host, self.transport, self.scripts, Allowlist())
        return await self.reload()

    def write(self, **files):
        """Write JSON files. ``None`` removes one."""
        for name, content in files.items():
            path = self.files / f"{name}.json"
            if content is None:
                path.unlink()
            elif isinstance(content, bytes):
                path.write_bytes(content)
            else:
                path.write_text(content if isinstance(content, str) else json.dumps(content))

    async def reload(self, is_automatic=False, **files):
        """Apply the files, and return the IDs that the registry then has from them."""
        self.write(**files)
        self.now += 1
        self.reconciler.files.reload(is_automatic=is_automatic)
        await self.reconciler.files.read_if_due()
        await self.reconciler.reconcile(self.now)
        return {name.id for page in plan.registered_names(self.registry.store, "n1") for name in page}


@pytest.fixture
async def agent(registry, agent_scope, tmp_path):
    agent = Agent(registry, tmp_path)
    await agent.start()
    return agent


@pytest.mark.parametrize(
    ("files", "ids"),
    [
        ({"a": {"service": DB, "check": CHECK}}, {"db", "c"}),
        ({"a": {"check": CHECK}, "b": {"service": {**DB, "check": {"ttl": "1m"}}}}, {"db", "c", "service:db"}),
        ({"a": {"service": DB}, "b": {"check": {"name": "disk", "ttl": "5m"}}}, {"db", "disk"}),
        ({"a": {"service": DB, "check": REFUSED}}, set()),
        ({"a": {"service": DB, "check": {**CHECK, "service_id": "bd"}}}, set()),
        ({"a": {"service": {**DB, "id": "db1"}}, "b": {"check": CHECK}}, set()),
        ({"a": {"service": DB}, "b": {"check": {**CHECK, "ttl": 30}}}, set()),
        ({"a": {"service": DB}, "b": json.dumps({"check": CHECK})[:-5]}, set()),
        ({"a": {"service": {"name": "x", "check": {"id": "c", "ttl": "1m"}}}, "b": {"service": DB, "check": CHECK}},
         {"x", "c"}),
        ({"a": {"service": DB}, "b": {"check": {**CHECK, "service_id": "DBs"}}}, set()),
        ({"a": {"service": {**DB, "id": "main"}}, "b": {"check": {**CHECK, "ttl": 30}}}, set()),
        ({"a": {"service": DB}, "b": {"check": {"name": "c", "service_name": "db", "ttl": "5m"}}}, set()),
        ({"a": {"service": DB}, "b": {"check": {"name": "c", "service": "db", "ttl": "5m"}}}, set()),
        ({"a": {"service": DB}, "b": '{"check": {"service-id": db}}'}, set()),
        ({"a": {"service": DB}, "b": b'{"check": {"notes": "\xe9", "service_id": "db"}}'}, set()),
        ({"a": {"service": DB}, "10-db_healthcheck": '{"check": {'}, set()),
    ],
    ids=["file", "other file", "node", "refused", "typo", "name for ID", "invalid", "cut off", "duplicate",
         "typo in other file", "invalid with name", "service_name", "service", "unquoted", "latin-1", "file name"],
)  # fmt: skip
async def test_service_never_appears_without_its_checks(agent, files, ids):
    assert await agent.reload(**files) == ids
    assert agent.served == set()


@pytest.mark.parametrize(
    "bad",
    [
        {"check": STRAY},
        {"check": {**STRAY, "ttl": 30}},
        {"check": {"name": "c", "sevrice_id": "db", "ttl": "5m"}},
        {"service": {"name": "x"}, "check": {"name": "c", "sevrice_id": "db", "ttl": "5m"}},
        {"check": {"name": "disk", "ttl": 30}},
        '{"check": {"name": "c", "serv',
        None,
    ],
    ids=["unknown ID", "invalid", "misspelled key", "after a service", "node check", "cut off", "unreadable"],
)
async def test_check_of_an_unknown_service_holds_back_only_new_services(agent, bad):
    await agent.reload(old={"services": [{"name": "old"}, {"name": "gone"}]})
    (agent.files / "b.json").symlink_to("missing") if bad is None else agent.write(b=bad)
    new = {"services": [DB, {"name": "web", "check": {"ttl": "1m"}}]}
    assert await agent.reload(a=new, old={"service": {"name": "old", "tags": ["v2"]}}) == {"old"}
    assert [record.spec.tags for record in agent.registry.store.all_instances()] == [("v2",)]
    await agent.transport.deregister(plan.Name("service", "old"), "")
    assert await agent.start() == {"old"}
    agent.write(b=None)
    assert await agent.reload(b={"check": CHECK}) == {"old", "db", "c", "web", "service:web"}
    assert "db" not in agent.served


@pytest.mark.parametrize(
    "files",
    [
        {"b": {"service": {**DB, "prot": 1, "check": {"ttl": "1m"}}}},
        {"b": {"service": {**DB, "prot": 1}}, "c": {"check": CHECK}},
        {"b": {"check": CHECK, "service": {**DB, "prot": 1}}},
        {"b": {"service": DB}, "c": {"check": {**CHECK, "ttl": 30}}},
        {"consul": '{"enable_script_checks": true, "watches": [{"type": "checks", "service": "other"}],}'},
    ],
    ids=["inline check", "check in another file", "check in the same file", "invalid check", "settings"],
)
async def test_fault_that_belongs_to_another_service_holds_back_nothing(agent, files):
    assert await agent.reload(a={"service": {"name": "web"}}, **files) == {"web"}


async def test_file_that_becomes_unreadable_holds_back_nothing(agent):
    await agent.reload(a={"service": DB})
    agent.write(a=None)
    (agent.files / "a.json").symlink_to("missing")
    assert await agent.reload(b={"service": {"name": "b"}}) == {"db", "b"}


async def test_check_for_the_service_of_a_client_holds_back_nothing_once_that_is_registered(agent):
    assert await agent.reload(a={"service": DB}, b={"check": STRAY}) == set()
    async with serving(agent.registry, agent=agent.transport.agent()) as client:
        assert (await client.request("PUT", "/v1/agent/service/register", {"Name": "frontend"})).status == 200
    agent.now += transport.REFUSAL_RETRY_S
    assert await agent.reload(True) == {"db", "c"}


@pytest.mark.parametrize("bad", [{"check": {**CHECK, "ttl": 30}}, {"check": {**CHECK, "name": "taken"}}])
async def test_service_stays_held_back_until_the_file_of_its_check_is_usable(agent, bad):
    await agent.reload(z={"check": {"name": "taken", "ttl": "5m"}})
    assert await agent.reload(a={"service": DB}, b=bad) == {"taken"}
    away = agent.files.rename(agent.data / "away")
    assert await agent.start() == {"taken"}
    away.rename(agent.files)
    for content in ("", "{", None):
        agent.now += transport.REFUSAL_RETRY_S
        assert await agent.reload(True, b=content) == {"taken"}
    agent.now += transport.REFUSAL_RETRY_S
    assert await agent.reload(True) == {"taken", "db"}


async def test_last_good_check_does_not_stand_in_for_that_of_another_file(agent):
    await agent.reload(a={"service": DB}, b={"check": CHECK}, c={"check": {**CHECK, "name": "d", "ttl": 30}})
    assert await agent.reload(b="{") == set()


@pytest.mark.parametrize("moved", [{**CHECK, "ttl": 30}, STRAY])
async def test_service_keeps_its_old_check_while_the_new_one_is_faulty(agent, moved):
    await agent.reload(a={"service": {**DB, "check": {"ttl": "1m"}}})
    assert await agent.reload(a={"service": DB}, b={"check": moved}) == {"db", "service:db"}
    assert await agent.reload(b={"check": CHECK}) == {"db", "c"}
    assert agent.served == set()


async def test_service_keeps_its_old_check_while_the_new_one_is_refused(agent):
    await agent.reload(a={"service": DB, "check": CHECK})
    assert await agent.reload(a={"service": DB, "check": REFUSED}) == {"db", "c"}
    assert await agent.reload(a={"service": DB, "check": {**CHECK, "name": "d"}}) == {"db", "d"}
    assert agent.served == set()


@pytest.mark.parametrize("bad", ["{", "", json.dumps({"service": {**DB, "prot": 1}})])
async def test_bad_file_keeps_its_services_and_blocks_no_other_file_also_after_a_restart(agent, bad):
    script = {"id": "s", "args": ["true"], "interval": "1s"}
    await agent.reload(a={"service": {**DB, "check": script, "token": "ci.secret"}}, b={"service": {"name": "b"}})
    assert await agent.reload(a=bad, b=None, c={"service": {"name": "c"}}, new="[") == {"db", "s", "c"}
    assert b"ci.secret" not in (agent.data / source.FILE).read_bytes()
    agent.write(c={"service": {"name": "d"}})
    assert await agent.start() == {"db", "s", "d"}
    assert agent.scripts._scripts["s"].args == ("true",)
    await agent.transport.deregister(plan.Name("service", "db"), "")
    assert await agent.reload() == {"db", "s", "d"}
    assert await agent.reload(a=None) == {"d"}


async def test_services_stay_while_the_directory_is_missing_or_they_have_moved_to_an_invalid_file(agent):
    await agent.reload(a={"service": DB}, b={"service": {"name": "b"}})
    away = agent.files.rename(agent.data / "away")
    assert await agent.start() == {"db", "b"}
    away.rename(agent.files)
    (agent.files / "b.hcl").write_text("service {")
    assert await agent.reload(a={}, b=None, c={"service": {**DB, "prot": 1}}) == {"db", "b"}


@pytest.mark.parametrize("saved", [None, "{"], ids=["upgrade", "corrupt"])
async def test_without_saved_definitions_an_invalid_file_keeps_what_no_known_file_defined(agent, saved):
    await agent.reload(a={"service": DB}, b={"service": {"name": "b"}})
    path = agent.data / source.FILE
    path.write_text(saved) if saved else path.unlink()
    agent.write(a="{")
    assert await agent.start() == {"db", "b"}
    agent.write(b=None)
    assert await agent.start() == {"db"}
    assert await agent.reload(a={}) == set()


async def test_duplicate_id_costs_only_the_newer_definition(agent):
    def service(name, check):
        return {"name": name, "check": {"id": check, "ttl": "1m"}}

    await agent.reload(z={"service": service("z", "1")})
    assert await agent.reload(a={"services": [service("a", "1"), service("b", "2")]}) == {"z", "1", "b", "2"}
    agent.reconciler.files._reloaded.set()
    with pytest.raises(ConfigError, match=r"a\.json: service 'a': check '1' is already defined in .*z\.json"):
        await agent.reconciler.files.wait_reloaded()
    assert await agent.reload(a={"service": service("b", "1")}) == {"z", "1", "b", "2"}


async def test_automatic_reload_loses_nothing_at_any_point_of_a_rewrite(agent):
    text = '[[services]]\nname = "db"\nport = 5432\n[[services.checks]]\nttl = "5m"\n[[services]]\nname = "b"\n'
    text += "port = 8080\n"
    path = agent.files / "a.toml"
    path.write_text(text)
    await agent.reload()
    revision = agent.registry.store.revision
    path.unlink()
    await agent.reload(True)
    for size in range(len(text) + 1):
        path.write_text(text[:size])
        await agent.reload(True)
    assert agent.registry.store.revision == revision


async def test_automatic_reload_adds_at_once_and_removes_once_the_file_has_settled(agent):
    await agent.reload(a={"service": DB}, b={"service": {"name": "b"}})
    assert await agent.reload(True, a=None, c={"service": {"name": "c"}}) == {"db", "b", "c"}
    assert await agent.reload(True, b=None, renamed={"service": {"name": "b", "check": {"ttl": "1m"}}}) == {
        "db", "b", "c", "service:b"
    }  # fmt: skip
    agent.now += source.SETTLE_S
    assert await agent.reload(True) == {"b", "c", "service:b"}


async def test_agent_removes_its_own_entries_without_their_token(agent):
    async def refuse(name, token):
        raise ConsulError(403, "Permission denied")

    await agent.reload(a={"services": [DB, {"name": "b"}], "checks": [CHECK, {"name": "disk", "ttl": "1m"}]})
    agent.transport.deregister = refuse
    assert await agent.reload(a={"service": DB}) == {"db"}
    assert catalog_records.check_by_id(agent.registry.store.key, "n1", "serfHealth") is not None


WEB = {"name": "web", "id": "w", "address": "FD00::0:1", "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]}


@pytest.mark.parametrize(
    ("web", "hidden"),
    [
        (None, {"web"}),
        ({"service": {**WEB, "address": "10.0.0.9"}}, {"web"}),
        ({"service": {**WEB, "address": ""}}, {"web"}),
        ({"service": {**WEB, "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 3}]}}, {"web"}),
        ({"service": {**WEB, "name": "www"}}, {"web"}),
        ({"service": {**WEB, "tags": ["v2"]}}, set()),
        ("{", set()),
    ],
    ids=["removed", "address", "inherited address", "port", "name", "tags", "invalid"],
)
async def test_host_stops_serving_an_outdated_address_during_an_outage(agent, web, hidden):
    async def reload_in_vain(**files):
        with pytest.raises(NotApplied):
            await agent.reload(**files)
        await asyncio.sleep(0)
        return agent.hidden

    await agent.reload(a={"services": [DB, {"name": "portless"}]}, b={"service": WEB})
    agent.registry.failure = NotApplied("no leader")
    assert await reload_in_vain(b=web) == hidden
    assert await reload_in_vain(b={"service": WEB}) == set()
    assert await reload_in_vain(b=web) == hidden
    agent.registry.failure = None
    await agent.reload()
    await asyncio.sleep(0)
    assert agent.hidden == set()
