"""Rotating and extending tokens, through the API and the command line."""

import asyncio
import json
import os
import sys
import time

import pytest
from click.testing import CliRunner

from discovery.api import auth
from discovery.base import feature_levels
from discovery.base.access import host_tokens
from discovery.base.command import PutToken, ReplaceToken
from discovery.base.credentials import tokens
from discovery.base.errors import PreconditionFailed
from discovery.base.model import Token
from discovery.base.system import atomic_file
from discovery.cli.root import group
from discovery.client import profile
from discovery.cluster.feed import edge_frames
from harness.api.server import serving
from harness.waiting import until

OPERATOR, OWN = tokens.generate("operator@n1", ("operate",))
IMPORTED = "6a1253d2-1785-24fd-91c2-f8e78c745511"
DAY_MS = 86_400_000


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


class Node:
    def __init__(self, client):
        self.client, self.url = client, f"http://127.0.0.1:{client.port}"

    async def post(self, path, **body):
        return await self.client.request("POST", f"/api/v1/tokens{path}", body, bearer(OPERATOR))

    async def create(self, name="web", rule="read", **fields):
        return (await self.post("", name=name, allow=[rule], **fields)).json["token"]

    async def accepts(self, *texts):
        responses = [await self.client.request("GET", "/api/v1/namespaces", headers=bearer(text)) for text in texts]
        return [response.status == 200 for response in responses]

    async def cli(self, *arguments, **environment):
        environment = {"DISCOVERY_SERVER": self.url, "DISCOVERY_TOKEN": OPERATOR} | environment
        return await asyncio.to_thread(CliRunner().invoke, group, arguments, env=environment)

    async def findings(self, token=OPERATOR):
        report = json.loads((await self.cli("status", "--json", DISCOVERY_TOKEN=token)).stdout)
        return [(item["kind"], item["what"]) for item in report["findings"] if "token" in item["what"]]


@pytest.fixture
async def closed(registry, monkeypatch):
    monkeypatch.setattr(auth, "CATCH_UP_INTERVAL_S", 0.0)
    registry.level = feature_levels.LEVEL
    async with serving(registry, "none", OWN) as client:
        yield Node(client)


@pytest.mark.parametrize("fields", [{}, {"secret": IMPORTED}])
async def test_all_secrets_work_until_the_overlap_ends(closed, fields):
    old = await closed.create(**fields)
    lost, new = [(await closed.cli("tokens", "rotate", "web")).stdout.strip() for _ in range(2)]
    assert await closed.accepts(old, lost, new, new.replace("~2", ""), new.replace("~2", "~1")) == [1, 1, 1, 0, 0]
    listed = (await closed.cli("tokens", "list")).stdout
    assert ("until 20" in listed, new.partition(".")[2] in listed) == (True, False)
    assert (await closed.cli("tokens", "extend", "web", "--overlap", "0")).stdout == "token web never expires\n"
    assert await closed.accepts(old, lost, new) == [False, False, True]


async def test_revocation_ends_all_secrets(closed):
    old = await closed.create(secret=IMPORTED)
    new = (await closed.post("/web/rotate")).json["token"]
    assert (await closed.post("", name="copy", allow=["read"], secret=IMPORTED)).status == 409
    await closed.cli("tokens", "revoke", "web")
    assert await closed.accepts(old, new) == [False, False]


async def test_edges_get_each_secret_as_a_plain_token(closed, registry):
    texts = [await closed.create(), (await closed.post("/web/rotate")).json["token"]]
    for level in (feature_levels.FLOOR, feature_levels.LEVEL):
        headers = bearer(OPERATOR) | {edge_frames.LEVEL_HEADER: str(level)}
        copy = edge_frames.unpack([(await closed.client.request("GET", "/api/v1/feed", headers=headers)).body])
        assert all(tokens.matches(copy.token(text.partition(".")[0]), text.partition(".")[2]) for text in texts)
        assert [token.basic() for token in copy.tokens()] == copy.tokens()


async def test_watch_outlives_rotation_and_extension_but_not_its_secret(closed, monkeypatch):
    monkeypatch.setattr(auth, "RECHECK_INTERVAL_S", 0.01)
    old = await closed.create(ttl="1h")
    access = await closed.client.server.app.authorizer.authenticate(old)
    async with closed.client.watch(headers=bearer(old)) as watch:
        await watch.until("synced")
        assert [(await closed.post(f"/web/{action}", ttl="2d")).status for action in ("extend", "rotate")] == [200, 200]
        closed.client.server.app.authorizer.recheck(access)
        await closed.post("/web/retire", overlap=0)
        await until(lambda: not closed.client.server.app.reads.watches)


@pytest.mark.parametrize("fields", [{}, {"secret": IMPORTED}])
async def test_rotating_the_token_of_the_profile_updates_its_file(closed, tmp_path, fields):
    (file := tmp_path / "real").write_text(old := await closed.create("admin", "operate", **fields))
    file.chmod(0o640)
    (tmp_path / "link").symlink_to(file)
    profile.write(tmp_path / "client.toml", profile.Profile((closed.url,), token_file=tmp_path / "link"))
    environment = {"DISCOVERY_PROFILE": str(tmp_path / "client.toml"), "DISCOVERY_TOKEN": None}
    result = await closed.cli("tokens", "rotate", "admin", "--overlap", "0", **environment)
    assert (result.exit_code, file.read_text(), file.stat().st_mode & 0o777) == (0, result.stdout, 0o640)
    assert await closed.accepts(old, result.stdout.strip()) == [False, True]
    by_other = await closed.cli("tokens", "rotate", "admin", DISCOVERY_PROFILE=environment["DISCOVERY_PROFILE"])
    assert file.read_text() == by_other.stdout


async def test_old_secret_has_no_end_until_the_new_one_is_stored(closed, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    (file := tmp_path / "token").write_text(old := await closed.create("admin", "operate"))
    line = ("tokens", "rotate", "admin", "--overlap", "0", "--token-file", str(file))
    with monkeypatch.context() as patch:
        patch.setattr(atomic_file, "publish", fail)
        assert (await closed.cli(*line)).exit_code == 1
    assert (file.read_text(), await closed.accepts(old), list(tmp_path.iterdir())) == (old, [True], [file])
    assert ["not finished" in what for _, what in await closed.findings()] == [True]
    assert (await closed.cli(*line)).exit_code == 0
    assert (await closed.accepts(old, file.read_text().strip()), await closed.findings()) == ([False, True], [])


async def test_status_and_metrics_warn_until_the_token_is_extended_or_rotated(closed, registry):
    now_ms = round(time.time() * 1000)
    for name, age_ms, left_ms in (
        ("soon", 25 * DAY_MS, 5 * DAY_MS),
        ("today", 30 * DAY_MS, 10**7),
        ("ci", 10**7, 10**6),
    ):
        await registry.write(PutToken(Token(name, bytes(32), ("read",))))
        aged = Token(name, bytes(32), ("read",), now_ms - age_ms, now_ms + left_ms)
        await registry.write(ReplaceToken(registry.store.token(name), aged))
    reader = await closed.create()
    assert await closed.findings() == [
        ("problem", "has a token, today, that expires in 3 hours"),
        ("advice", "has a token, soon, that expires in 5 days"),
    ]
    assert await closed.findings(reader) == [("advice", "has 2 tokens that expire soon")]
    metrics = (await closed.client.request("GET", "/metrics", headers=bearer(reader))).body
    assert (b"\ndiscovery_tokens_expiring 2" in metrics, b"today" in metrics) == (True, False)
    await closed.cli("tokens", "extend", "soon", "--ttl", "30d")
    await closed.cli("tokens", "rotate", "today")
    await closed.cli("tokens", "rotate", "web")
    assert await closed.findings() == []
    assert registry.store.token("today").expires_ms > now_ms + 30 * DAY_MS
    await closed.accepts(reader)
    assert ["still use an old secret of the token web" in what for _, what in await closed.findings()] == [True]


async def test_invalid_requests_change_nothing(closed, registry):
    secret = await closed.create()
    await closed.create("join", "register:system/join-edge")
    before = registry.store.tokens()
    for path, body, status in (
        ("/web/rotate", {"overlap": -1}, 400),
        ("/web/rotate", {"ttl": 0}, 400),
        ("/web/rotate", {"overlap": "99999999h"}, 400),
        ("/web/extend", {}, 400),
        ("/web/retire", {}, 400),
        (f"/{secret}/rotate", {}, 400),
        ("/nobody/rotate", {}, 404),
        ("/join/rotate", {}, 409),
    ):
        response = await closed.post(path, **body)
        assert (response.status, secret.encode() in response.body) == (status, False), path
    keyed = bearer(OPERATOR) | {"Idempotency-Key": "k"}
    assert (await closed.client.request("POST", "/api/v1/tokens/web/rotate", {}, keyed)).status == 400
    with pytest.raises(PreconditionFailed):
        await registry.write(ReplaceToken(Token("web", bytes(32), ("read",)), Token("web", bytes(32), ("operate",))))
    assert registry.store.tokens() == before


async def test_restore_keeps_a_later_rotation_and_revocation(closed, registry):
    async def snapshot(method, query="", body=None):
        response = await closed.client.request(method, f"/api/v1/snapshot{query}", body, bearer(OPERATOR))
        assert response.status == 200, response.body
        return response.body

    first, second = await closed.create(), (await closed.post("/web/rotate")).json["token"]
    backup = await snapshot("GET")
    third = (await closed.post("/web/rotate", overlap=0)).json["token"]
    await snapshot("PUT", "?force=true", backup)
    assert await closed.accepts(first, second, third) == [False, False, True]
    await closed.cli("tokens", "revoke", "web")
    await snapshot("PUT", "?force=true", backup)
    assert await closed.accepts(first, second, third) == [False, False, False]


@pytest.mark.parametrize("kind", ["edge", "node"])
async def test_only_a_host_rotates_its_own_token(closed, registry, tmp_path, kind):
    name, rules = host_tokens.of_edge("w1"), host_tokens.EDGE_RULES
    if kind == "node":
        name, rules = host_tokens.of_node(registry.status().members[0].id), host_tokens.NODE_RULES
    (file := tmp_path / "token").write_text((await closed.post("", name=name, allow=rules)).json["token"])
    profile.write(tmp_path / "client.toml", profile.Profile((closed.url,), token_file=file))
    before, with_copy = registry.store.tokens(), {"DISCOVERY_PROFILE": str(tmp_path / "client.toml")}
    for environment in ({}, with_copy):
        result = await closed.cli("tokens", "rotate", name.upper(), **environment)
        assert (result.exit_code, "on that host" in result.stderr, registry.store.tokens()) == (1, True, before)
    (tmp_path / "discovery.toml").touch()
    result = await closed.cli("tokens", "rotate", name, **with_copy)
    assert (result.exit_code, file.read_text()) == (0, result.stdout)


async def test_token_of_a_person_is_not_taken_for_a_hosts(closed):
    await closed.create("operator-alice", "operate")
    assert (await closed.cli("tokens", "rotate", "operator-alice")).exit_code == 0


async def test_overlap_ends_with_the_token(closed):
    await closed.create(ttl="30d")
    token = (await closed.post("/web/rotate", overlap="9999d")).json
    assert [old["expires"] for old in token["old_secrets"]] == [token["expires"]]


async def test_rotation_without_stdout_changes_nothing(closed):
    await closed.create()
    line = 'exec "$0" -m discovery tokens rotate web --server "$1" >&-'
    environment = os.environ | {"DISCOVERY_TOKEN": OPERATOR}
    process = await asyncio.create_subprocess_exec(
        "sh", "-c", line, sys.executable, closed.url, env=environment, stderr=asyncio.subprocess.PIPE
    )
    assert (await process.communicate())[1] == b"error: stdout is closed, so the new secret would be lost\n"
    assert await closed.findings() == []
