"""Who may read and report the counts of calls."""

from types import SimpleNamespace

import msgspec
import pytest

from discovery.base import limits
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.base.traffic.calls import CallerName, HostCalls, Tally, Update
from discovery.cluster.registry.call_board import KIND, CallBoard
from harness.api.server import serving

BLOG = CallerName("service", "blog", "web", "blog")
TALLIES = [
    Tally("shop", "db", "80/tcp", BLOG, connections=5, reasons={"private": 2}),
    Tally("secret", "vault", "80/tcp", CallerName("host"), connections=1),
    Tally("", "", "80/tcp", BLOG, "10.210.9.9", connections=1),
]


@pytest.fixture
def handlers():
    return {}


@pytest.fixture
def board(registry, handlers):
    raft = SimpleNamespace(status=registry.status, on_request=handlers.__setitem__)
    board = CallBoard(raft, lambda name, within_s: True)
    board.own = lambda: HostCalls("a").plus(TALLIES)
    registry.agents = SimpleNamespace(calls=board, refusals=None)
    return board


async def send(registry, rules, method, path, body=None):
    secret, token = tokens.generate("client", rules)
    registry.apply(PutToken(token))
    async with serving(registry, anonymous="none") as client:
        headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
        return await client.request(method, path, body, headers)


async def test_token_sees_only_its_services_and_no_other_callers_name(registry, board):
    response = await send(registry, ("read:shop",), "GET", "/api/v1/calls")

    [row] = response.json["calls"]
    assert (row["service"], row["connections"], row["refused"]) == ("db", 5, 2)
    assert row["caller"]["kind"] == "hidden"
    assert b"blog" not in response.body


@pytest.mark.parametrize(
    ("query", "services"), [("", ["", "vault", "db"]), ("?namespace=shop", ["db"]), ("?service=db", [])]
)
async def test_filter_selects_the_called_service(registry, board, query, services):
    response = await send(registry, ("read",), "GET", f"/api/v1/calls{query}")

    assert [row["service"] for row in response.json["calls"]] == services


async def test_metrics_have_no_caller_and_no_port(registry, board):
    text = (await send(registry, ("read",), "GET", "/metrics")).body.decode()

    assert 'discovery_calls_total{host="n1",namespace="shop",service="db",result="any"} 5\n' in text
    assert 'discovery_calls_total{host="n1",namespace="shop",service="db",result="private"} 2\n' in text


@pytest.mark.parametrize(
    ("rule", "service", "status"),
    [("register:system/agents", "db", 204), ("register:shop", "db", 403), ("register:system/agents", 'x"} 1', 400)],
)
async def test_only_an_agent_reports_and_only_valid_names(registry, board, rule, service, status):
    update = HostCalls("a").plus([Tally("shop", service, "80/tcp", BLOG, connections=1)]).update_for("")
    revision = registry.store.revision

    response = await send(registry, (rule,), "POST", "/api/v1/agents/e1/calls", msgspec.json.encode(update))

    assert response.status == status
    assert len(board.of_edge("e1").tallies) == (status == 204)
    assert registry.store.revision <= revision + 1  # the token alone


def test_response_to_another_node_fits_into_one_message(board, handlers):
    full = HostCalls("a").plus(Tally("n" * 63, f"s{n:062}", "80/tcp", BLOG) for n in range(limits.HOST_TALLIES_MAX))
    for number in range(30):
        board.update(f"e{number}", full.update_for(""))

    response = handlers[KIND]("n2", msgspec.msgpack.encode(("", "")))

    assert len(response) < limits.PEER_FRAME_BYTES_MAX
    by_host = msgspec.msgpack.decode(response, type=dict[str, Update])
    assert len(by_host) == 31
    assert all(update.is_truncated or update.tallies for update in by_host.values())
