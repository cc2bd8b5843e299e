"""Sharing a project and promoting a service, through the commands and the API, and what `status` says about it."""

import asyncio
import re
import shlex
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from discovery.api.handlers import promotion
from discovery.api.schema.responses.projects import CopyView, ProjectList, ServiceHosts
from discovery.base import feature_levels, limits
from discovery.base.command import Deregister, Put, Revoke, SetService, Stage, Switch
from discovery.base.model import Instance, Service
from discovery.base.reserved_keys import service_addresses
from discovery.base.reserved_keys.agents import SETTINGS_KEY, ClusterSettings, liveness_key
from discovery.base.traffic import reach
from discovery.base.traffic.projects import CallerGroup, ContainerService, PrivateContainer
from discovery.base.traffic.roles import Project, Roles
from discovery.cli.explain.cluster.projects import check_copies
from discovery.cluster.registry import handovers
from discovery.cluster.registry.agent_contacts import Lag
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.projects import Projects
from discovery.cluster.store import Store
from discovery.daemon.edge.remembered_hosts import RememberedHosts
from discovery.daemon.frontend import container_link
from discovery.daemon.node import project_keeper
from harness.fakes.container_hosts import DOCKER, host

DAY_S = 86_400


def with_services(number, *names, **fields):
    """Describe a host that has containers of the project shop."""
    fields = {"is_in_project": not fields.get("is_apart"), "networks": ("net",)} | fields
    services = tuple(ContainerService("shop", name, **fields) for name in names)
    return host(number, DOCKER, container_services=services, has_overlay=True, has_private_projects=True)


def copy(name, number, networks=("net",), **fields):
    meta = PrivateContainer(name, CallerGroup("shop", networks)).to_meta()
    meta |= {reach.CONTAINER_ID: "c", reach.CLUSTER_ADDRESS: f"10.210.{number}.2", "container.engine": "docker"}
    pairs = tuple(sorted(meta.items()))
    return Instance("shop", name, f"{name}-{number}", ("172.17.0.2",), meta=pairs, host=f"h{number}", **fields)


def state(site):
    return Projects(site.registry.store, AgentDirectory.of(site.registry))


def served(site, name="db"):
    records = site.registry.store.instances("shop", name).values()
    return sorted(each.spec.host for each in records if each.spec.status == "ready")


async def ask(site, agent, *names, **fields):
    body = {"requests": [{"namespace": "shop", "service": name, **fields} for name in names]}
    response = await site.client.request("PUT", f"/api/v1/agents/{agent}/roles", body)
    return msgspec.convert(response.json, Roles)


async def about_shop(site):
    return [each for each in await site.status() if "shop" in each["what"]]


def command_in(finding, word):
    [command] = [each for each in re.findall("`discovery (.*?)`", finding["remedy"]) if word in each]
    return shlex.split(command)


@pytest.fixture
def stuck(site, monkeypatch):
    """The hosts that install nothing. The others report each revision at once."""
    names = set()

    async def lags():
        revisions = dict.fromkeys(("h1", "h2"), site.registry.store.revision) | dict.fromkeys(names, 1)
        return {name: Lag(0, 0, installed_revision=revision) for name, revision in revisions.items()}

    monkeypatch.setattr(handovers, "FENCE_S_MAX", 0.02)
    site.registry.agents = SimpleNamespace(lags=lags, claims=None)
    return names


@pytest.fixture
async def shop(site):
    """A new cluster."""
    site.registry.apply(Put(SETTINGS_KEY, ClusterSettings().encode(enforces_roles=True)))
    return site


@pytest.fixture
async def two_databases(shop):
    """The shared project has `db` and `web` on two hosts. The first host was first."""
    await shop.text("project", "share", "shop")
    await ask(shop, "h1", "db")
    await ask(shop, "h2", "db")
    await ask(shop, "h2", "web", is_replicated=True)
    await shop.add(
        [with_services(1, "db"), with_services(2, "db", "web")], copy("db", 1), copy("db", 2), copy("web", 2)
    )
    return shop


async def test_project_belongs_to_its_first_host_until_it_is_released(shop):
    assert (await ask(shop, "h1", "db")).of_service("h1", "shop", "db") == "active"
    assert (await ask(shop, "h2", "db")).of_service("h2", "shop", "db") == "apart"

    await shop.text("project", "release", "shop")

    assert (await ask(shop, "h2", "db")).of_service("h2", "shop", "db") == "active"


async def test_status_and_explain_print_the_command_that_shares(shop):
    await ask(shop, "h1", "db")
    await shop.add([with_services(1, "db"), with_services(2, "web", is_apart=True)], copy("db", 1))

    [advice] = await about_shop(shop)
    explanation = await shop.explain("db", "--from", "web.shop", code=1)

    assert advice["kind"] == "advice"
    assert explanation["service"]["namespace"] == "shop"
    assert command_in(explanation["findings"][0], "share") == command_in(advice, "share")
    assert "h1, h2" in (await shop.text(*command_in(advice, "share"), code=1)).stderr  # it asks
    await shop.text(*command_in(advice, "share"), "--yes")
    assert state(shop).roles("h1").active_hosts == {"shop/db": "h1", "shop/web": "h2"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", None),
        ("--active db=h1", None),
        ("--active h3", None),
        ("--active db=h1 --active web=h3", None),
        ("--active h1 --replicated wbe", None),
        ("--active h2", {"shop/db": "h2", "shop/web": "h2"}),
        ("--active H1 --replicated web.shop", {"shop/db": "h1", "shop/web": "*"}),
    ],
)
async def test_share_needs_a_decision_for_each_service_on_two_hosts(shop, options, expected):
    await ask(shop, "h1", "db")
    await shop.add([with_services(1, "db", "web"), with_services(2, "db", "web", is_apart=True)])

    await shop.text("project", "share", "shop", "--yes", *options.split(), code=0 if expected else 1)

    assert state(shop).find("shop") == Project("" if expected else "h1")
    assert state(shop).roles("h1").active_hosts == (expected or {})


async def test_second_copy_is_listed_and_reported(two_databases):
    rows = (await two_databases.text("project", "list")).stdout

    [problem] = await about_shop(two_databases)

    assert served(two_databases) == ["h1"]
    assert re.search(r"shop +shared +db +h1 +h1 \(active, ready\), h2 \(inactive, ready\)", rows)
    assert (problem["kind"], problem["node"]) == ("problem", "h2")
    assert state(two_databases).roles("h1").contested == ("shop/db",)


@pytest.mark.parametrize(("word", "hosts"), [("promote", ["h2"]), ("--replicated", ["h1", "h2"])])
async def test_printed_commands_give_the_copy_calls(two_databases, word, hosts):
    [problem] = await about_shop(two_databases)

    await two_databases.text(*command_in(problem, word))

    assert served(two_databases) == hosts


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("service set db.shop --unset all", 0),
        ("service set db.shop --publish-not-ready", 0),
        ("maintenance off db.shop db-2", None),
        ("project share shop", 0),
        ("service set db.shop --unset active-host", 1),
        ("service promote db.shop --host h9", 1),
        ("service promote db.shop --host *", 2),
        ("service promote db --host h2", 1),
        ("service promote bd.shop --host h2 --force", 1),
        ("service delete db.shop", 1),
        ("project share shop --active db=h2", 1),
        ("project release shop", 1),
        ("project release shop --host h2", 1),
    ],
)
async def test_no_other_command_moves_the_service(two_databases, command, code):
    await two_databases.text(*command.split(), code=code)

    assert served(two_databases) == ["h1"]


async def test_standby_is_a_problem_only_while_the_active_host_has_no_instance(two_databases):
    await two_databases.add([with_services(2, "db")], copy("db", 2, priority=1))
    assert await about_shop(two_databases) == []

    two_databases.registry.apply(Deregister("shop", "db", "db-1"))

    [problem] = await about_shop(two_databases)
    assert command_in(problem, "promote") == ["service", "promote", "db.shop", "--host", "h2"]
    assert served(two_databases) == []


async def test_promotion_away_from_an_unreachable_host_needs_force(two_databases):
    registry = two_databases.registry
    registry.apply(Revoke(registry.store.key(liveness_key("h1")).lease))
    promote = ("service", "promote", "db.shop", "--host", "h2")

    assert "can call it until that host hears" in (await two_databases.text(*promote, code=1)).stderr
    await two_databases.text(*promote, "--force")

    assert served(two_databases) == ["h2"]


@pytest.mark.parametrize("standby", [1, 2], ids=["promoted", "waiting"])
async def test_service_with_a_standby_becomes_replicated_only_with_force(two_databases, standby):
    await two_databases.add([with_services(standby, "db")], copy("db", standby, priority=1))
    replicate = ("service", "set", "db.shop", "--replicated")

    assert "has a standby" in (await two_databases.text(*replicate, code=1)).stderr
    assert served(two_databases) == ["h1"]

    await two_databases.text(*replicate, "--force")
    assert served(two_databases) == ["h1", "h2"]


async def test_service_whose_primary_is_down_becomes_replicated_only_with_force(two_databases):
    await two_databases.add([with_services(2, "db")], copy("db", 2, priority=1))
    two_databases.registry.apply(Deregister("shop", "db", "db-1"))

    refusal = await two_databases.text("service", "set", "db.shop", "--replicated", code=1)

    assert "has a standby" in refusal.stderr
    assert served(two_databases) == []


async def test_caller_beside_a_standby_is_told_to_qualify_the_name(two_databases):
    await two_databases.add([with_services(2, "db", "web")], copy("db", 2, priority=1))

    explanation = await two_databases.explain("db", "--from", "web.shop", code=1)

    [finding] = [each for each in explanation["findings"] if each["code"] == "inactive"]
    assert finding["remedy"] == "Call db.shop, which leads to the active host."


async def test_explain_says_which_container_a_bare_name_gets(two_databases):
    refused = await two_databases.explain("db", "--from", "web.shop", code=1)
    await two_databases.text("service", "promote", "db.shop", "--host", "h2")
    await two_databases.text("maintenance", "on", "db.shop", "db-2")

    local = await two_databases.explain("db", "--from", "web.shop", code=None)

    assert "inactive copy, which refuses the caller" in refused["verdict"]
    assert local["call"]["may_call"]
    assert "the caller gets db-2 (maintenance)" in local["verdict"]


async def test_network_that_hides_the_name_of_its_project_is_advice(shop):
    await shop.add([with_services(1, "web", networks=("shop",))])

    [advice] = await about_shop(shop)

    assert "rename the network" in advice["remedy"]


async def test_upgrade_keeps_all_copies_until_each_service_is_confirmed(site):
    hosts = [with_services(1, "db", "cache"), with_services(2, "db")]
    await site.add(hosts, copy("db", 1), copy("db", 2), copy("cache", 1))

    for command in project_keeper.adoption(state(site)):
        site.registry.apply(command)

    assert (await ask(site, "h2", "db")).active_hosts == {"shop/cache": "h1"}
    assert served(site) == ["h1", "h2"]
    assert state(site).roles("h2").contested == ("shop/db",)
    [problem] = await about_shop(site)
    await site.text(*command_in(problem, "--replicated"))
    assert await about_shop(site) == []


async def test_host_keeps_a_project_as_long_as_its_service_addresses_last(shop):
    await ask(shop, "h1", "db")

    for days, owner in (
        (0, "h1"),
        (limits.SERVICE_ADDRESS_UNUSED_DAYS_MAX - 1, "h1"),
        (limits.SERVICE_ADDRESS_UNUSED_DAYS_MAX, None),
    ):
        for command in project_keeper.sweep(state(shop), 1 + days * DAY_S):
            shop.registry.apply(command)
        assert getattr(state(shop).find("shop"), "host", None) == owner


async def test_service_outside_the_projects_opts_in(site):
    await site.add([host(1)], *(replace(copy("db", number), meta=()) for number in (1, 2)))

    await site.text("service", "promote", "db.shop", "--host", "h2")

    assert served(site) == ["h2"]


async def test_label_on_another_host_does_not_undo_a_promotion(two_databases):
    await ask(two_databases, "h2", "db", is_replicated=True)
    assert served(two_databases) == ["h1"]

    await ask(two_databases, "h1", "db", is_replicated=True)
    assert served(two_databases) == ["h1", "h2"]


async def test_one_off_container_gets_a_new_project_but_no_service(shop):
    await shop.client.request("PUT", "/api/v1/agents/h1/roles", {"requests": [{"namespace": "shop"}]})

    assert state(shop).find("shop") == Project("h1")
    assert state(shop).roles("h1").active_hosts == {}


async def test_share_asks_for_a_service_that_is_down_on_the_projects_host(shop):
    await ask(shop, "h1", "db")
    address = msgspec.json.encode(service_addresses.AddressRecord("10.210.255.1"))
    shop.registry.apply(Put(service_addresses.key("shop", "db"), address))
    await shop.add([with_services(1), with_services(2, "db", is_apart=True)])

    assert "db (h1, h2)" in (await shop.text("project", "share", "shop", "--yes", code=1)).stderr
    await shop.text("project", "share", "shop", "--yes", "--active", "h1")

    assert state(shop).roles("h2").of_service("h2", "shop", "db") == "inactive"


async def test_project_of_a_former_member_is_a_problem_until_it_is_released(shop):
    await ask(shop, "gone", "db")
    await shop.add([with_services(2, "db", is_apart=True)])
    [problem] = await about_shop(shop)

    await shop.text(*command_in(problem, "release"))

    assert problem["kind"] == "problem"
    assert state(shop).find("shop") == Project("h2")


def restore(registry, backup):
    registry.apply(Stage(1, 0, b"".join(backup.content()), force=True))
    assert registry.apply(Switch(1, 1, "restored", backup.head.revision, 10, force=True)).changed


@pytest.mark.parametrize("keeper", ["h1", "h2"])
async def test_release_leaves_only_the_copy_of_one_host_also_after_a_restore(two_databases, keeper):
    backup = two_databases.registry.store.snapshot()

    await two_databases.text("project", "release", "shop", "--host", keeper, "--yes")
    assert served(two_databases) == [keeper]

    restore(two_databases.registry, backup)
    assert served(two_databases) == [keeper]


async def test_restore_leaves_a_project_with_the_host_that_has_got_it_since(two_databases):
    backup = two_databases.registry.store.snapshot()
    await two_databases.add([with_services(1), with_services(2)])
    await two_databases.text("project", "release", "shop")
    await ask(two_databases, "h3", "db")

    restore(two_databases.registry, backup)

    assert state(two_databases).roles("h3").of_service("h3", "shop", "db") == "active"


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_rebuild_gets_the_last_promotion_that_any_host_has_seen(two_databases, order):
    registry = two_databases.registry
    backup = registry.store.snapshot()
    seen = []
    for name in ("h2", "h1"):
        await two_databases.text("service", "promote", "db.shop", "--host", name)
        seen.append(state(two_databases).roles(name))
    registry.store = Store()
    restore(registry, backup)

    for index in order:
        body = msgspec.json.encode({"saved": seen[index]})
        assert (await two_databases.client.request("PUT", "/api/v1/agents/h1/roles", body)).status == 200
        assert served(two_databases) == (["h2"] if index == 0 == order[0] else ["h1"])


async def rebuild_after_a_promotion(site):
    """Lose a promotion of h2, and return the request with which a host brings it back."""
    backup = site.registry.store.snapshot()
    await site.text("service", "promote", "db.shop", "--host", "h2")
    body = msgspec.json.encode({"saved": state(site).roles("h2")})
    site.registry.store = Store()
    restore(site.registry, backup)
    return "PUT", "/api/v1/agents/h2/roles", body


@pytest.fixture
def without_reports(monkeypatch):
    """After a rebuild, every promotion takes two steps. This registry gets no reports of hosts, and needs none."""

    async def reports(call):
        while True:
            yield {}, 0.0

    monkeypatch.setattr(promotion, "_reports", reports)


async def test_change_of_another_setting_after_a_rebuild_forgets_no_promotion(two_databases):
    put_back = await rebuild_after_a_promotion(two_databases)
    await two_databases.text("service", "set", "db.shop", "--dns-ttl", "7s")

    await two_databases.client.request(*put_back)

    assert served(two_databases) == ["h2"]


async def test_host_that_asks_first_after_a_rebuild_does_not_keep_a_promoted_service(shop):
    await shop.text("project", "share", "shop")
    await shop.add([with_services(1, "db"), with_services(2, "db")], copy("db", 1), copy("db", 2))
    put_back = await rebuild_after_a_promotion(shop)
    await ask(shop, "h1", "db")

    await shop.client.request(*put_back)

    assert served(shop) == ["h2"]


async def test_promotion_after_a_rebuild_counts_more_than_what_a_host_remembers(two_databases, without_reports):
    put_back = await rebuild_after_a_promotion(two_databases)
    for name in ("h2", "h1"):
        await two_databases.text("service", "promote", "db.shop", "--host", name, "--force")

    await two_databases.client.request(*put_back)

    assert served(two_databases) == ["h1"]


async def test_failed_promotion_after_a_rebuild_forgets_no_promotion(two_databases, stuck):
    put_back = await rebuild_after_a_promotion(two_databases)
    stuck.add("h1")
    await two_databases.text("service", "promote", "db.shop", "--host", "h2", code=1)

    await two_databases.client.request(*put_back)

    assert served(two_databases) == ["h2"]


@pytest.mark.parametrize(
    "command", ["service promote db.shop --host h1", "project release shop --host h1 --yes"], ids=["promote", "release"]
)
async def test_choice_of_the_stored_host_after_a_rebuild_counts_too(two_databases, command):
    put_back = await rebuild_after_a_promotion(two_databases)
    await two_databases.text(*command.split())

    await two_databases.client.request(*put_back)

    assert served(two_databases) == ["h1"]


async def test_rewrite_of_the_settings_after_a_rebuild_is_no_choice(two_databases):
    put_back = await rebuild_after_a_promotion(two_databases)
    body = {"active_host": "h1", "dns_ttl": 7}
    assert (await two_databases.client.request("PUT", "/api/v1/namespaces/shop/services/db", body)).status == 200
    await two_databases.text("service", "set", "db.shop", "--dns-ttl", "7s")

    await two_databases.client.request(*put_back)

    assert served(two_databases) == ["h2"]


async def test_what_a_host_remembers_waits_for_a_promotion_that_the_leader_finishes(two_databases, stuck):
    put_back = await rebuild_after_a_promotion(two_databases)
    two_databases.registry.apply(SetService(Service("shop", "db", active_host="h3>h1:h2")))
    assert (await two_databases.client.request(*put_back)).status == 503

    await handovers.HandoverKeeper(two_databases.registry).work()

    assert (await two_databases.client.request(*put_back)).status == 200
    assert served(two_databases) == ["h1"]


async def test_remembered_first_step_leaves_the_choice_to_a_host_that_has_seen_more(two_databases, stuck):
    backup = two_databases.registry.store.snapshot()
    seen = []
    for active_host in ("h1>h2", "h1"):
        two_databases.registry.apply(SetService(Service("shop", "db", active_host=active_host)))
        seen.append(msgspec.json.encode({"saved": state(two_databases).roles("h1")}))
    two_databases.registry.store = Store()
    restore(two_databases.registry, backup)

    for body, expected in zip(seen, ([], ["h1"]), strict=True):
        await two_databases.client.request("PUT", "/api/v1/agents/h1/roles", body)
        await handovers.HandoverKeeper(two_databases.registry).work()
        assert served(two_databases) == expected


async def test_edge_brings_back_a_promotion_outside_the_projects(site):
    await site.add([host(1)], *(replace(copy("db", number), meta=()) for number in (1, 2)))
    await site.text("service", "promote", "db.shop", "--host", "h1")
    backup = site.registry.store.snapshot()
    requests = asyncio.Queue()
    memory = RememberedHosts(site.registry, lambda path, body: requests.put((path, body)))
    await site.text("service", "promote", "db.shop", "--host", "h2")
    site.registry.store = Store()
    restore(site.registry, backup)
    memory.replaced()

    sending = asyncio.create_task(memory.run())
    await site.client.request("PUT", *await requests.get())
    sending.cancel()

    assert served(site) == ["h2"]


async def report_takeover(site, agent):
    response = await site.client.request("PUT", f"/api/v1/agents/{agent}/roles", {"taken": ["shop/db"]})
    return msgspec.convert(response.json, Roles).of_service(agent, "shop", "db")


async def test_takeover_by_the_active_host_changes_nothing(two_databases):
    assert await report_takeover(two_databases, "h1") == "active"
    assert served(two_databases) == ["h1"]


async def test_takeover_by_another_host_stops_both_copies_until_a_promotion(two_databases):
    assert await report_takeover(two_databases, "h2") == "inactive"
    assert await report_takeover(two_databases, "h1") == "inactive"
    assert (await ask(two_databases, "h1", "db", is_replicated=True)).active_hosts["shop/db"] == "h1|h2"
    assert served(two_databases) == []

    [problem] = await about_shop(two_databases)
    await two_databases.text(*command_in(problem, "promote")[:-1], "h2")

    assert served(two_databases) == ["h2"]


@pytest.mark.parametrize("arguments", ["db.shop", "db.shop:80 --from web.shop", "db --from web.shop"])
async def test_explain_favors_no_copy_in_a_dispute(two_databases, arguments):
    await report_takeover(two_databases, "h2")

    findings = (await two_databases.explain(*arguments.split(), code=1))["findings"]

    assert [each for each in findings if "compare the data" in each["remedy"]]
    assert [each for each in findings if "--host h" in each["remedy"]] == []


async def test_disputed_service_is_down(two_databases):
    await report_takeover(two_databases, "h2")

    [outage] = (await two_databases.client.request("GET", "/api/v1/outages")).json["services"]

    assert outage["state"] == "down"


async def test_promotion_with_swapped_names_suggests_the_right_order(two_databases):
    refusal = await two_databases.text("service", "promote", "shop.db", "--host", "h2", code=1)

    assert "Did you mean db.shop?" in refusal.stderr
    assert "discovery register" not in refusal.stderr


def about_lone_standby(leader, *conditions):
    """Return the finding about a standby on h2, while nothing is registered on the active host h1."""
    db = ServiceHosts("shop", "db", "h1", False, [CopyView("h1", "active", None), CopyView("h2", "standby", "ready")])
    h1 = SimpleNamespace(id="h1", conditions=conditions)
    facts = SimpleNamespace(agents=(), reachable=[h1], projects=ProjectList([], [db]), has_leader=bool(leader))
    [finding] = check_copies(facts)
    return finding


def test_status_suggests_no_promotion_that_needs_a_missing_leader():
    assert "promote db.shop --local` on h2" in about_lone_standby(leader="").remedy


def test_status_does_not_take_a_silent_container_process_for_a_stopped_primary():
    finding = about_lone_standby("h1", container_link.SILENT_OVERLAY)

    assert "none runs" not in finding.what
    assert "service promote" not in finding.remedy


@pytest.mark.parametrize("is_takeover_first", [True, False])
async def test_takeover_and_a_lost_promotion_of_another_host_are_a_dispute(two_databases, is_takeover_first):
    put_back = await rebuild_after_a_promotion(two_databases)

    if is_takeover_first:
        await report_takeover(two_databases, "h1")
    await two_databases.client.request(*put_back)
    if not is_takeover_first:
        await report_takeover(two_databases, "h1")

    assert state(two_databases).roles("h1").active_hosts["shop/db"] == "h1|h2"


async def test_takeover_from_before_a_backup_disputes_no_later_promotion(two_databases, without_reports):
    await rebuild_after_a_promotion(two_databases)
    await report_takeover(two_databases, "h1")
    put_back = await rebuild_after_a_promotion(two_databases)

    await two_databases.client.request(*put_back)

    assert served(two_databases) == ["h2"]


async def test_takeover_counts_only_once_the_host_reports_a_copy(two_databases):
    await two_databases.add([with_services(3, "web")])

    refusal = await two_databases.client.request("PUT", "/api/v1/agents/h3/roles", {"taken": ["shop/db"]})

    assert refusal.status == 409
    assert served(two_databases) == ["h1"]

    await two_databases.add([with_services(3, "db")])
    await report_takeover(two_databases, "h3")
    assert served(two_databases) == []


@pytest.fixture
async def owned_database(shop):
    """The project belongs to h1, and h2 has a `db` that is apart."""
    await ask(shop, "h1", "db")
    await shop.add([with_services(1, "db"), with_services(2, "db", is_apart=True)], copy("db", 1))
    return shop


@pytest.mark.parametrize("choice", ["db=h2", "h2"])
async def test_share_changes_nothing_if_the_owner_does_not_fence_its_copy(owned_database, stuck, choice):
    stuck.add("h1")

    refusal = await owned_database.text("project", "share", "shop", "--yes", "--active", choice, code=1)

    assert "h1 has not confirmed" in refusal.stderr
    assert state(owned_database).find("shop") == Project("h1")
    assert state(owned_database).roles("h1").active_hosts == {}


@pytest.mark.parametrize(
    ("stuck_host", "options", "active"),
    [("h2", "--active h2", "h2"), ("h1", "--active h2 --force", "h2"), ("h1", "--active h1", "h1")],
)
async def test_share_waits_only_for_an_owner_that_loses_a_service(owned_database, stuck, stuck_host, options, active):
    stuck.add(stuck_host)

    await owned_database.text("project", "share", "shop", "--yes", *options.split())

    assert state(owned_database).roles("h2").is_shared("shop")
    assert state(owned_database).roles("h2").active_hosts == {"shop/db": active}


@pytest.mark.parametrize("number", [1, 2], ids=["stopped", "apart"])
async def test_share_knows_a_standby_that_is_not_registered(shop, number):
    await ask(shop, "h1", "web")
    await shop.add([with_services(number, "db", is_apart=number == 2, is_standby=True)])

    refusal = await shop.text("project", "share", "shop", "--yes", code=1)

    assert "has only a standby" in refusal.stderr


async def test_standby_is_not_stored_until_all_nodes_are_upgraded(shop):
    shop.registry.level = feature_levels.FLOOR

    await shop.add([with_services(1, "db", is_standby=True)])

    assert b"is_standby" not in shop.registry.store.key("consul/node/h1").value


async def test_share_gives_a_standby_no_service_unasked(shop):
    await ask(shop, "h2", "db")
    await shop.add([with_services(2, "db")], copy("db", 2, priority=1))

    refusal = await shop.text("project", "share", "shop", "--yes", code=1)

    assert "has only a standby" in refusal.stderr
    await shop.text("project", "share", "shop", "--yes", "--active", "db=h2")


async def test_promotion_of_a_stopped_copy_does_not_take_a_running_service_down(two_databases):
    two_databases.registry.apply(Deregister("shop", "db", "db-2"))

    await two_databases.text("service", "promote", "db.shop", "--host", "h2", code=1)

    assert served(two_databases) == ["h1"]


async def test_nothing_advises_to_remove_the_last_copy_that_runs(two_databases):
    two_databases.registry.apply(Deregister("shop", "db", "db-1"))

    findings = (await two_databases.explain("db.shop", code=1))["findings"] + await about_shop(two_databases)

    assert "active_host" in [each.get("code") for each in findings]
    assert not [each for each in findings if "docker compose rm" in each["remedy"]]


async def test_nothing_advises_to_remove_a_copy_that_may_be_the_real_primary(two_databases):
    """An empty copy that has started first looks just like the one with the data."""
    findings = (await two_databases.explain("db.shop"))["findings"] + await about_shop(two_databases)

    assert [each for each in findings if "service promote" in each["remedy"]]
    assert not [each for each in findings if re.search(r"\b(rm|remove|down)\b", each["remedy"])]


async def test_copy_that_is_not_registered_may_be_a_standby(two_databases):
    two_databases.registry.apply(Deregister("shop", "db", "db-2"))

    [problem] = await about_shop(two_databases)

    assert "inactive copy" not in problem["what"]
    assert problem["remedy"].startswith("if it is a standby")


async def test_explain_says_that_a_network_hides_the_name_of_the_project(shop):
    members = (copy(name, 1, networks=("shop",)) for name in ("web", "proxy"))
    await shop.add([with_services(1, "web", "proxy", networks=("shop",))], *members)

    findings = (await shop.explain("web.shop", "--from", "proxy.shop"))["findings"]

    assert [each["code"] for each in findings if "Rename the network" in each["remedy"]] == ["local_container"]


async def test_roles_of_one_request_are_proposed_together(shop, monkeypatch):
    write = shop.registry.write
    waiting = []
    batches = []

    async def write_in_batches(command, **options):
        waiting.append(command)
        await asyncio.sleep(0)
        if waiting:
            batches.append(len(waiting))
            waiting.clear()
        return await write(command, **options)

    monkeypatch.setattr(shop.registry, "write", write_in_batches)

    roles = await ask(shop, "h1", "a", "b", "c", is_stack=True)

    assert batches == [1, 3]
    assert roles.active_hosts == {"shop/a": "h1", "shop/b": "h1", "shop/c": "h1"}
