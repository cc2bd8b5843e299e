"""The token of an edge, its vouchers, and the settings ``edge_keys`` and ``check_targets``."""

import asyncio
import base64
import gzip
import re

import msgspec
import pytest
from msgspec.structs import replace

from discovery import __version__
from discovery.api import auth
from discovery.api.request.context import AGENT_RENEWAL
from discovery.base import feature_levels, limits
from discovery.base.access import host_tokens
from discovery.base.command import Deregister, DropToken, Put, PutToken, Stage, Switch
from discovery.base.credentials import tokens
from discovery.base.model import lease_text
from discovery.base.reserved_keys import edge_keys
from discovery.base.reserved_keys.agents import FILE_CLIENT, SETTINGS_KEY, liveness_key, renewal_digest
from discovery.cluster.catalog.checks.redaction import public_definition
from discovery.cluster.feed import edge_frames
from discovery.daemon.node.setting_defaults import SettingDefaults
from discovery.host.agent import entries
from discovery.host.agent.entries import Correction, Name
from harness.api.server import serving
from harness.waiting import until

pytestmark = pytest.mark.usefixtures("agent_scope")

REGISTER = "/v1/agent/service/register"
NATIVE = "/api/v1/namespaces/default/services/web/instances/a"
WEB = Name("service", "web")
CONTAINER = {"container.id": "0123456789ab"}
OWN_ADDRESS, OTHER_ADDRESS = "10.0.0.1", "10.0.0.99"


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


class Site:
    """A closed node with the edges w1 and w2. Its tokens are stored as release 0.7.0 stores them."""

    def __init__(self, registry, client):
        self.registry, self.client, self.tokens = registry, client, {}

    async def create(self, name, *rules):
        self.tokens[name], token = tokens.generate(name, rules)
        await self.registry.write(PutToken(token))

    async def send(self, token, method, path, body=None, headers=None):
        return await self.client.request(method, path, body, bearer(self.tokens[token]) | (headers or {}))

    async def via(self, agent, token, method, path, body=None, *, edge="", client="127.0.0.1"):
        headers = {"X-Registry-Agent-Token": self.tokens[edge or f"joined-edge-{agent}"]} | bearer(self.tokens[token])
        return await self.client.via(agent, client).request(method, path, body, headers)

    async def set(self, **settings):
        return (await self.send("admin", "PUT", "/api/v1/settings", settings)).status

    async def voucher(self, agent, token):
        return await self.via(agent, token, "POST", f"/api/v1/agents/{agent}/vouchers", client=FILE_CLIENT)

    async def lose_web(self, **fields):
        assert (await self.via("w1", "web", "PUT", REGISTER, {"Name": "web", **fields})).status == 200
        entry = entries.read(self.registry.store, "w1", WEB)
        await self.registry.write(Deregister("default", "web", "web", reason="check_failed"))
        return Correction("restore", WEB, "h1", 0, entry)

    async def correct(self, correction, voucher="", token="joined-edge-w1"):
        body = msgspec.json.encode(replace(correction, voucher=voucher))
        return (await self.via("w1", token, "POST", "/api/v1/agents/w1/corrections", body, client=FILE_CLIENT)).status


@pytest.fixture
async def site(registry, monkeypatch):
    monkeypatch.setattr(auth, "CATCH_UP_INTERVAL_S", 0.0)
    async with serving(registry, "none") as client:
        site = Site(registry, client)
        await site.create("admin", "operate")
        await site.create("web", "register:default/web")
        await site.create("shared", *host_tokens.EDGE_RULES)
        for number, agent in enumerate(("w1", "w2"), 1):
            await site.create(name := host_tokens.of_edge(agent), *host_tokens.EDGE_RULES)
            body = {"address": f"10.0.0.{number}", "record": "r"}
            assert (await site.send(name, "PUT", f"/api/v1/agents/{agent}", body)).status == 200
        yield site


# The token of an edge


async def test_joined_token_speaks_only_for_its_edge_and_a_shared_one_for_all(site):
    revision, own = site.registry.store.revision, "joined-edge-w1"
    requests = (
        ("PUT", "/api/v1/agents/w2", {"address": "10.0.0.2", "record": "r"}),
        ("PUT", "/api/v1/agents/new", {"address": "10.0.0.3"}),
        ("POST", "/api/v1/agents/w2/checks", {}),
        ("PUT", "/api/v1/namespaces/system/services/agents/instances/x", {"address": "10.0.0.3"}),
    )
    heartbeat = ("PUT", "/api/v1/agents/w2/heartbeat", {"registration": "x"})
    for request in (*requests, heartbeat, ("DELETE", "/api/v1/agents/w2", None)):
        assert (await site.send(own, *request)).status == 403, request
    removal = msgspec.json.encode(Correction("remove", WEB, "h1"))
    for path, body in (("corrections", removal), ("vouchers", None)):
        response = await site.via("w2", "web", "POST", f"/api/v1/agents/w2/{path}", body, edge=own, client=FILE_CLIENT)
        assert response.status == 403
    assert (await site.via("w2", "web", "PUT", REGISTER, {"Name": "web"}, edge=own)).status == 403
    lease = lease_text(site.registry.store.key(liveness_key("w2")).lease)
    for method in ("PUT", "DELETE"):
        assert (await site.send(own, method, f"/api/v1/leases/{lease}")).status == 403
    assert lease.encode() not in (await site.send(own, "POST", "/api/v1/renewals", {"leases": [lease]})).body
    assert site.registry.store.revision == revision
    assert (await site.send(own, "POST", "/api/v1/agents/w1/checks", {})).status == 200
    assert [(await site.send("shared", *request)).status for request in requests] == [200, 200, 200, 201]
    assert (await site.via("w2", "web", "PUT", REGISTER, {"Name": "web"}, edge="shared")).status == 200


async def test_joined_token_is_bound_with_a_long_id_and_after_a_rotation(site):
    await site.create(name := host_tokens.of_edge(agent := "w" * 60), *host_tokens.EDGE_RULES)
    site.tokens[name] = (await site.send("admin", "POST", f"/api/v1/tokens/{name}/rotate", {})).json["token"]
    for other, status in ((agent, 200), (agent + "w", 403)):
        assert (await site.send(name, "PUT", f"/api/v1/agents/{other}", {"address": "10.0.0.8"})).status == status


class TestRenewalKey:
    """The container process of w1 has the key "secret"."""

    @pytest.fixture
    async def renew(self, site, monkeypatch):
        """Return a function that renews an instance on each edge, and returns the status and those that were."""
        own, headers = "joined-edge-w1", {AGENT_RENEWAL: renewal_digest("secret")}
        await site.send(own, "PUT", "/api/v1/agents/w1", {"address": OWN_ADDRESS, "record": "r"}, headers)
        items = []
        for id, host, meta in (("own", "w1", CONTAINER), ("other", "w2", CONTAINER), ("process", "w1", {})):
            body = {"address": OWN_ADDRESS, "host": host, "meta": meta}
            response = await site.send("admin", "PUT", NATIVE.removesuffix("a") + id, body)
            items.append(["default", "web", id, response.json["lease"]["id"]])
        renewed = []

        async def heartbeat(beats):
            renewed.extend(beat[2] for beat in beats)

        async def renew(key="secret", agent="w1"):
            path = f"/api/v1/agents/{agent}/containers/heartbeats"
            return (await site.client.request("POST", path, {"key": key, "instances": items})).status, renewed

        monkeypatch.setattr(site.registry, "heartbeat", heartbeat)
        return renew

    async def test_renews_only_the_containers_of_its_host(self, renew):
        assert await renew() == (204, ["own"])

    @pytest.mark.parametrize(("key", "agent"), [("wrong", "w1"), ("secret", "w2"), ("", "w2"), ("secret", "unknown")])
    async def test_must_be_that_of_the_agent(self, renew, key, agent):
        assert await renew(key, agent) == (403, [])

    async def test_ends_with_the_token_of_the_edge(self, site, renew):
        await site.registry.write(DropToken("joined-edge-w1"))
        assert await renew() == (403, [])

    async def test_ends_some_time_after_the_agent_has_failed(self, renew, monkeypatch):
        monkeypatch.setattr(limits, "DAEMON_AWAY_S_MAX", 0)
        assert await renew() == (403, [])

    async def test_is_not_stored_until_all_nodes_are_upgraded(self, site):
        site.registry.level = feature_levels.FLOOR
        await site.send("shared", "PUT", "/api/v1/agents/w3", {"address": "10.0.0.3"}, {AGENT_RENEWAL: "digest"})
        assert b"renewal" not in site.registry.store.key("consul/node/w3").value


async def test_edge_marks_only_the_ports_of_its_own_instances(site):
    await site.via("w1", "web", "PUT", NATIVE, {"address": OWN_ADDRESS, "port": 80})
    store = site.registry.store
    port = {"namespace": "default", "service": "web", "id": "a", "revision": store.revision, "is_closed": True}

    async def report(token, agent, **changes):
        return (await site.send(token, "POST", f"/api/v1/agents/{agent}/ports", {"ports": [port | changes]})).status

    assert await report("web", "w1") == 403
    assert await report("joined-edge-w2", "w1") == 403
    assert await report("joined-edge-w2", "w2") == 204
    assert await report("shared", "n1") == 404
    assert await report("joined-edge-w1", "w1", revision=2**64) == 400
    assert await report("joined-edge-w1", "w1", revision=1) == 204
    assert not store.suspects
    assert await report("joined-edge-w1", "w1") == 204
    assert store.instance("default", "web", "a").spec.marks == ("port",)


# Vouchers


async def test_voucher_outlives_a_rotation_but_not_a_revocation(site):
    lost, voucher = await site.lose_web(), (await site.voucher("w1", "web")).json["voucher"]
    assert (await site.send("admin", "POST", "/api/v1/tokens/web/rotate", {"overlap": 0})).status == 200
    assert (await site.voucher("w1", "web")).status == 401
    assert await site.correct(lost, voucher) == 200
    assert entries.read(site.registry.store, "w1", WEB) is not None
    await site.registry.write(DropToken("web"))
    await site.create("web", "register:default/web")
    await site.voucher("w1", "web")
    assert await site.correct(lost, voucher) == 403


async def test_voucher_needs_its_own_edge_and_the_permission_of_its_token(site):
    await site.create("db", "register:default/db")
    lost, voucher = await site.lose_web(), (await site.voucher("w1", "web")).json["voucher"]
    of_db, of_w2 = (await site.voucher("w1", "db")).json["voucher"], (await site.voucher("w2", "web")).json["voucher"]
    for wrong in ("", of_db, of_w2, of_db.replace("db", "web", 1), voucher.replace("web", "admin", 1), "é"):
        assert await site.correct(lost, wrong) == 403, wrong
    assert (await site.via("w1", "web", "POST", "/api/v1/agents/w1/vouchers")).status == 403, "a client of the edge"
    assert (await site.client.request("GET", NATIVE, headers=bearer(voucher))).status == 401
    await site.registry.write(DropToken("joined-edge-w1"))
    assert await site.correct(lost, voucher) in (401, 403)
    assert entries.read(site.registry.store, "w1", WEB) is None


async def test_state_has_no_secret_of_a_token(site):
    secret, keyed = site.tokens["web"], {"Idempotency-Key": "k"}
    created = await site.send("admin", "POST", "/api/v1/tokens", {"name": "new", "allow": ["read"]})
    rotated = await site.send("admin", "POST", "/api/v1/tokens/new/rotate", {})
    check = {"Name": "c", "TTL": "1m", "Token": secret}
    for method, path, body in (
        ("PUT", f"{REGISTER}?token={secret}", {"Name": "web", "Token": secret, "Check": check}),
        ("PUT", "/v1/agent/check/register", check | {"Name": "other"}),
        ("PUT", "/v1/catalog/register", {"Node": "h", "Address": OWN_ADDRESS, "WriteRequest": {"Token": secret}}),
        ("POST", "/v1/query", {"Name": "q", "Token": secret, "Service": {"Service": "web"}}),
        ("POST", "/api/v1/tokens/new/extend", {"ttl": None}),
    ):
        assert (await site.send("admin", method, path, body, keyed)).status == 200, path
    state = b"".join(site.registry.store.snapshot().chunks())
    for text in (*site.tokens.values(), created.json["token"], rotated.json["token"]):
        assert text.partition(".")[2].encode() not in state


# Keys


async def test_edge_tokens_and_the_feed_lose_the_keys_but_not_the_catalog(site):
    private = ("/api/v1/kv/hush", "/v1/kv/hush", "/api/v1/kv/sync/hush", "/api/v1/kv/hush-deleted")
    for path in private:
        await site.send("admin", "PUT", path, b"hush")
    await site.send("admin", "DELETE", private[-1])
    session = (await site.send("admin", "PUT", "/v1/session/create", {})).json["ID"]
    assert (await site.send("admin", "PUT", f"/v1/kv/hush-lock?acquire={session}", b"hush")).json is True
    await site.via("w1", "web", "PUT", REGISTER, {"Name": "web", "Check": {"TTL": "1m"}})
    reads = (
        *(("GET", path) for path in private[:3]),
        *(("GET", f"/api/v1/kv/{prefix}?prefix=true") for prefix in ("", "consul/", "consul/k", "consul/lock/")),
        ("GET", "/v1/kv/?keys"),
        ("POST", "/api/v1/txn", {"then": [{"get": {"key": "hush"}}]}),
    )
    assert await site.set(edge_keys=True) == 200
    assert {(await site.send("shared", *read)).status for read in reads} == {200}
    assert await site.set(edge_keys=False) == 200
    await site.create("reader", "read")
    for token, status in (("shared", 403), ("joined-edge-w1", 403), ("reader", 200)):
        assert {(await site.send(token, *read)).status for read in reads[:-1]} == {status}
    assert (await site.send("shared", *reads[-1])).status == 403
    assert (await site.send("shared", "GET", "/v1/health/service/web")).json[0]["Checks"]
    level = {edge_frames.LEVEL_HEADER: str(feature_levels.LEVEL)}
    copy = edge_frames.unpack([(await site.send("shared", "GET", "/api/v1/feed", headers=level)).body])
    state = b"".join(copy.snapshot().chunks())
    assert (b"hush" in state, base64.b64encode(b"hush")[:5] in state) == (False, False)
    assert edge_keys.are_missing(copy.key)
    assert entries.read(copy, "w1", WEB) == entries.read(site.registry.store, "w1", WEB)
    old = await site.send("shared", "GET", "/api/v1/feed", headers={edge_frames.LEVEL_HEADER: "11"})
    assert (old.status, b"hush" in old.body) == (409, False)


async def test_waiting_read_of_an_edge_token_ends_with_its_permission(site):
    await site.set(edge_keys=True)
    path = f"/api/v1/kv/hush?index={site.registry.store.revision}&wait=60s"
    waiting = asyncio.create_task(site.send("shared", "GET", path))
    await until(lambda: site.client.server.app.reads.waiting)
    await site.set(edge_keys=False)
    await site.send("admin", "PUT", "/api/v1/kv/hush", b"hush")
    assert (await waiting).status == 401


async def test_full_quota_does_not_keep_edges_waiting_for_the_default(site, monkeypatch):
    site.registry.apply(Put(SETTINGS_KEY, b"{}"))
    monkeypatch.setattr(limits, "CONSUL_RECORDS_BYTES_MAX", site.registry.store._tables.keys.consul_bytes)
    monkeypatch.setattr(limits, "CONSUL_RESERVE_PERCENT", 100)
    await SettingDefaults(site.registry).work()
    assert edge_keys.are_kept_off(site.registry.store.key)


async def test_feed_waits_for_the_default_after_the_restore_of_a_backup_without_settings(site):
    site.registry.apply(Stage(1, 0, b"", force=True))
    site.registry.apply(Switch(1, 1, "restored", 0, 0, force=True))
    level = {edge_frames.LEVEL_HEADER: str(feature_levels.LEVEL)}
    assert (await site.send("shared", "GET", "/api/v1/feed", headers=level)).status == 503
    await SettingDefaults(site.registry).work()
    assert (await site.send("shared", "GET", "/api/v1/feed", headers=level)).status == 200


@pytest.mark.parametrize("former", [b"{}", b'{"edge_keys":true,"check_targets":"instance"}'])
async def test_former_default_ends_but_a_choice_stays(site, former):
    registry = site.registry
    default = SettingDefaults(registry)

    async def statuses():
        level = {edge_frames.LEVEL_HEADER: str(feature_levels.LEVEL)}
        return [(await site.send("shared", "GET", f"/api/v1/{path}", None, level)).status for path in ("kv/a", "feed")]

    registry.apply(Put(SETTINGS_KEY, former))
    await site.set(consul_zone=True)
    assert await statuses() == [403, 503]
    await default.work()
    assert await statuses() == [403, 200]

    await site.set(edge_keys=True)
    await default.work()
    assert await statuses() == [404, 200]


# Checks


def registrations(target):
    check = {"HTTP": f"http://{target}:80/", "Interval": "10s"}
    native = {"address": OWN_ADDRESS, "port": 80, "checks": [{"type": "http", "path": "/", "target": target}]}
    return (
        ("PUT", NATIVE, native),
        ("PUT", REGISTER, {"Name": "web", "Check": check}),
        (
            "PUT",
            REGISTER,
            {"Name": "web", "Address": OWN_ADDRESS, "Checks": [{"TCP": f"{target}:1", "Interval": "9s"}]},
        ),
        ("PUT", "/v1/agent/check/register", {"Name": "more", "ServiceID": "web", **check}),
    )


@pytest.mark.parametrize("target", [OTHER_ADDRESS, "other.example", "localhost"])
async def test_checks_of_a_service_token_stay_at_its_instance(site, target):
    async def accepted(token, target):
        statuses = {(await site.via("w1", token, *request)).status for request in registrations(target)}
        return statuses <= {200, 201} or (statuses != {403} and statuses)

    assert await accepted("web", target) is True
    assert await site.set(check_targets="instance") == 200
    assert await accepted("web", target) is False
    assert await accepted("web", OWN_ADDRESS) is True
    assert await accepted("admin", target) is True


async def test_check_cannot_stay_behind_when_its_instance_moves(site):
    await site.set(check_targets="instance")
    first = {"Name": "web", "Address": OTHER_ADDRESS, "Check": {"TCP": f"{OTHER_ADDRESS}:1", "Interval": "9s"}}
    assert (await site.via("w1", "web", "PUT", REGISTER, first)).status == 200
    moved = {"Name": "web", "Address": OWN_ADDRESS}
    assert (await site.via("w1", "web", "PUT", REGISTER, moved)).status == 403
    assert (await site.via("w1", "web", "PUT", f"{REGISTER}?replace-existing-checks=true", moved)).status == 200
    assert (await site.via("w1", "web", *registrations(OWN_ADDRESS)[0])).status == 201
    stored = (await site.send("web", "GET", NATIVE)).json
    assert (await site.via("w1", "web", "PUT", NATIVE, stored | {"addresses": [OTHER_ADDRESS]})).status == 403


async def test_corrections_and_node_checks_are_limited_too(site):
    await site.via("w1", "web", *registrations(OTHER_ADDRESS)[0])
    native = entries.read(site.registry.store, "w1", name := Name.of_instance("default", "web", "a"))
    lost = await site.lose_web(Check={"TCP": f"{OTHER_ADDRESS}:1", "Interval": "9s"})
    await site.set(check_targets="instance")
    for correction in (lost, Correction("restore", name, "h1", native.created, native)):
        assert [await site.correct(correction, token=token) for token in ("web", "admin")] == [403, 200]
    await site.create("team", "register:default")
    for target, status in ((OTHER_ADDRESS, 403), (OWN_ADDRESS, 200)):
        body = {"Name": "host", "TCP": f"{target}:22", "Interval": "9s"}
        assert (await site.via("w1", "team", "PUT", "/v1/agent/check/register", body)).status == status


# The secrets of checks


async def register_with_secret(site, agent):
    check = {"HTTP": f"http://10.0.0.7/?secret-of-{agent}", "Interval": "1s"}
    body = {"Name": "web", "Address": "10.0.0.7", "Check": check}
    own = site.send("web", "PUT", REGISTER, body) if agent == "n1" else site.via(agent, "web", "PUT", REGISTER, body)
    assert (await own).status == 200


async def report_version(site, agent, version):
    body = {"address": f"10.0.0.{agent[1]}", "record": "r", "version": version}
    assert (await site.send(f"joined-edge-{agent}", "PUT", f"/api/v1/agents/{agent}", body)).status == 200


@pytest.mark.parametrize(
    ("token", "level", "version_of_w1", "agents"),
    [
        ("joined-edge-w1", feature_levels.LEVEL, feature_levels.FLOOR_RELEASE, set()),
        ("shared", feature_levels.LEVEL, feature_levels.FLOOR_RELEASE, set()),
        ("shared", feature_levels.FLOOR, feature_levels.FLOOR_RELEASE, {"w1"}),
        ("joined-edge-w1", feature_levels.FLOOR, feature_levels.FLOOR_RELEASE, {"w1"}),
        ("joined-edge-w1", feature_levels.FLOOR, __version__, {"w1"}),  # after a downgrade
        ("joined-edge-w2", feature_levels.FLOOR, __version__, {"w2"}),
        ("shared", feature_levels.FLOOR, __version__, set()),
    ],
)
async def test_feed_has_secrets_only_for_edges_that_cannot_ask(site, token, level, version_of_w1, agents):
    await report_version(site, "w1", version_of_w1)
    await report_version(site, "w2", __version__)
    for agent in ("w1", "w2", "n1"):
        await register_with_secret(site, agent)
    response = await site.send(token, "GET", "/api/v1/feed", headers={edge_frames.LEVEL_HEADER: str(level)})
    assert set(re.findall(r"secret-of-(\w\d)", gzip.decompress(response.body).decode("latin-1"))) == agents


async def test_earlier_read_keeps_the_feed_without_secrets_until_it_is_narrowed(site):
    """The previous release gave such a token to an edge that is no agent."""
    await report_version(site, "w1", feature_levels.FLOOR_RELEASE)
    await register_with_secret(site, "w1")
    await site.create("earlier", "read")
    level = {edge_frames.LEVEL_HEADER: str(feature_levels.FLOOR)}
    response = await site.send("earlier", "GET", "/api/v1/feed", headers=level)
    assert response.status == 200
    assert b"secret-of" not in gzip.decompress(response.body)
    wanted = {"history": "h1", "records": []}
    assert (await site.send("earlier", "POST", "/api/v1/agents/w1/checks/secrets", wanted)).status == 403

    await site.send("admin", "POST", "/api/v1/tokens/earlier/rules", {"allow": ["read", "read:key:*"]})
    assert (await site.send("earlier", "GET", "/api/v1/feed", headers=level)).status == 403


async def test_shared_token_does_not_get_the_secrets_of_a_node(site):
    response = await site.send("shared", "POST", "/api/v1/agents/n1/checks/secrets", {"history": "h1", "records": []})
    assert response.status == 403


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"history": "h2", "records": []}, 503),
        ({"history": "h1", "records": [["default", "web", "a", 10**6]]}, 503),
        ({"history": "h1", "records": [["default", "web", "a", -1], ["", "", "any/key", 1]]}, 200),
        ({"history": "h1", "records": [["default", "web"]]}, 400),
    ],
)
async def test_request_for_secrets_needs_revisions_that_the_node_has(site, body, status):
    assert (await site.send("joined-edge-w1", "POST", "/api/v1/agents/w1/checks/secrets", body)).status == status


async def test_check_is_not_restored_with_placeholders(site):
    correction = await site.lose_web(Check={"HTTP": "http://127.0.0.1/?secret", "Interval": "1s"})
    [check] = correction.entry.checks
    hidden = replace(correction.entry, checks=(replace(check, definition=public_definition(check.definition)),))
    voucher = (await site.voucher("w1", "web")).json["voucher"]
    assert await site.correct(replace(correction, entry=hidden), voucher) == 409
    assert await site.correct(correction, voucher) == 200
