"""Membership changes and leadership transfer over HTTP: input validation and the calls to Raft."""

from types import SimpleNamespace
from typing import Any

import pytest

from discovery.base.errors import Conflict, NotFound, OutcomeUnknown, Unavailable

MEMBERS = "/api/v1/cluster/members"
N4 = {"id": "n4", "raft": "10.0.0.4:8300", "http": "http://10.0.0.4:8500"}


class Admin:
    """A fake Raft admin that records its calls."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, ...]] = []
        self.failure: Exception | None = None

    async def _record(self, *arguments: str) -> None:
        self.calls.append(arguments)
        if self.failure is not None:
            raise self.failure

    async def add(self, node: str, raft: str, http: str, actor: str) -> None:
        await self._record("add", node, raft, http, actor)

    async def remove(self, node: str, actor: str) -> None:
        await self._record("remove", node, actor)

    async def transfer_leadership(self, node: str) -> None:
        await self._record("lead", node)


@pytest.fixture
def admin(registry: Any) -> Admin:
    fake = Admin()
    registry.consensus = lambda: SimpleNamespace(admin=fake)
    return fake


async def test_add_member_returns_the_cluster(client: Any, admin: Admin) -> None:
    response = await client.request("POST", MEMBERS, N4)
    assert (response.status, response.json["leader"], response.headers["X-Registry-Visible"]) == (200, "n1", "true")
    assert (await client.request("POST", MEMBERS, {"id": "N5", "raft": "[fd00::5]:1"})).status == 200
    assert admin.calls == [
        ("add", "n4", N4["raft"], N4["http"], "127.0.0.1"),
        ("add", "n5", "[fd00::5]:1", "", "127.0.0.1"),
    ]


async def test_remove_member(client: Any, admin: Admin) -> None:
    response = await client.request("DELETE", f"{MEMBERS}/n4")
    assert (response.status, response.body, response.headers["X-Registry-Visible"]) == (204, b"", "true")
    assert admin.calls == [("remove", "n4", "127.0.0.1")]


async def test_leadership_transfer(client: Any, admin: Admin) -> None:
    assert (await client.request("POST", "/api/v1/cluster/leader", {"to": "n2"})).status == 200
    assert admin.calls == [("lead", "n2")]


@pytest.mark.parametrize(
    ("method", "path", "body", "field"),
    [
        ("POST", MEMBERS, {**N4, "id": "-"}, "id"),
        ("POST", MEMBERS, {**N4, "id": 7}, "id"),
        ("POST", MEMBERS, {"raft": N4["raft"]}, "id"),
        ("POST", MEMBERS, {"id": "n4"}, "raft"),
        ("POST", MEMBERS, {**N4, "raft": "10.0.0.4"}, "raft"),
        ("POST", MEMBERS, {**N4, "raft": "0.0.0.0:8300"}, "raft"),
        ("POST", MEMBERS, {**N4, "raft": "10.0.0.4:0"}, "raft"),
        ("POST", MEMBERS, {**N4, "raft": "a b:1"}, "raft"),
        ("POST", MEMBERS, {**N4, "http": "10.0.0.4:8500"}, "http"),
        ("POST", MEMBERS, {**N4, "http": "http://x/path"}, "http"),
        ("POST", MEMBERS, {**N4, "http": "http://[::1"}, "http"),
        ("POST", MEMBERS, {**N4, "http": "http://u:p@h:1"}, "http"),
        ("POST", MEMBERS, {**N4, "more": 1}, "more"),
        ("PUT", f"{MEMBERS}/n4", {}, "raft"),
        ("PUT", f"{MEMBERS}/n4", {"raft": "0.0.0.0:8300"}, "raft"),
        ("PUT", f"{MEMBERS}/a.b", {"raft": N4["raft"]}, "id"),
        ("DELETE", f"{MEMBERS}/a.b", None, "id"),
        ("POST", "/api/v1/cluster/leader", {}, "to"),
    ],
)
async def test_invalid_input_names_the_field_and_does_not_reach_raft(
    client: Any, admin: Admin, method: str, path: str, body: Any, field: str
) -> None:
    response = await client.request(method, path, body)
    assert response.status == 400
    assert [name for name, _ in response.errors] == [field]
    assert admin.calls == []


@pytest.mark.parametrize(
    ("failure", "status"),
    [(Conflict("taken"), 409), (NotFound("none"), 404), (Unavailable("no leader"), 503), (OutcomeUnknown("?"), 504)],
)
async def test_raft_errors_map_to_http_statuses(client: Any, admin: Admin, failure: Exception, status: int) -> None:
    admin.failure = failure
    assert (await client.request("POST", MEMBERS, N4)).status == status
    assert (await client.request("DELETE", f"{MEMBERS}/n4")).status == status
