"""``discovery status`` asks every node, and tells people and programs what it found."""

from __future__ import annotations

import json
from collections.abc import Callable
from email.utils import formatdate
from typing import Any

import pytest
from click.testing import CliRunner, Result

from discovery.cli.root import group
from harness.fakes import http_server

METRICS = b"""# TYPE discovery_dns_stale gauge
discovery_dns_stale{worker="0"} 0.0
discovery_dns_upstream_up{worker="0",upstream="10.0.0.53:53"} 0.0
discovery_tls_certificate_unfit 0.0
"""
Cli = Callable[..., Result]


@pytest.fixture
def cluster(server: http_server.Server, second_server: http_server.Server) -> dict[str, Any]:
    """As both nodes tell it; the third is away."""
    urls = {"n1": "http://192.0.2.1:8500", "n2": second_server.url, "n3": "http://127.0.0.1:1"}
    members = [
        {
            "id": id,
            "http": url,
            "raft": "127.0.0.1:8300",
            "role": "follower",
            "alive": id != "n3",
            "applied": 9,
            "version": "1",
            "level": 3,
        }
        for id, url in urls.items()
    ]
    return {
        "node": "n1", "leader": "n2", "term": 7, "revision": 44, "history": "abc", "level": 3, "members": members,
    }  # fmt: skip


def answer(server: http_server.Server, cluster: dict[str, Any], *ready: Any, first: bool = False) -> None:
    """``ready`` is the status and body of ``/readyz``; ``first``: it is asked for the cluster before."""
    date = {"Date": formatdate()}
    server.respond_with(*[(200, cluster)] * first, (*(ready or (200, {})), date), (200, cluster), (200, METRICS))


def test_every_node_is_asked_and_what_is_wrong_is_told_with_the_way_out(
    cli: Cli, server: http_server.Server, second_server: http_server.Server, cluster: dict[str, Any]
) -> None:
    answer(server, cluster, first=True)
    faults = [{"field": "dns_workers", "rule": "worker 1 is behind"}]
    answer(second_server, cluster | {"node": "n2"}, 503, {"detail": "not ready", "errors": faults})
    result = cli("status")
    assert result.exit_code == 1, result.output
    assert "n1    follower  yes    44" in result.stdout
    assert "problem  n2 is not ready (dns_workers): worker 1 is behind\n" in result.stdout
    assert "problem  n3 is away: http://127.0.0.1:1: Connection refused\n         -> start it" in result.stdout
    assert "advice   n1 gets no answer from 10.0.0.53:53" in result.stdout
    assert result.stdout.endswith("\nworks, but needs a hand: 3 problems\n")
    assert [asked.path for asked in second_server.requests] == ["/readyz", "/api/v1/cluster", "/metrics"]


def test_a_node_whose_api_only_its_own_host_reaches_is_no_problem(
    cli: Cli, server: http_server.Server, second_server: http_server.Server, cluster: dict[str, Any]
) -> None:
    """Another node answers in its name: ours, at the same address of this host."""
    del cluster["members"][2]
    answer(server, cluster, first=True)
    answer(second_server, cluster)
    result = cli("status")
    assert result.exit_code == 0, result.output
    assert (
        f"advice   n2 is in touch with the others, but not with us: only its own host reaches {second_server.url}"
        in (result.stdout)
    )


def test_programs_get_the_same_and_the_cluster(cli: Cli, server: http_server.Server, cluster: dict[str, Any]) -> None:
    alone = cluster | {"leader": "n1", "members": cluster["members"][:1]}
    answer(server, alone, first=True)
    result = cli("status", "--json")
    told = json.loads(result.stdout)
    assert result.exit_code == 0
    assert told["healthy"]
    assert told["verdict"] == "healthy, with 2 pieces of advice"
    assert {finding["kind"] for finding in told["findings"]} == {"advice"}
    assert (told["ready"], told["missing"], told["leader"]) == (True, [], "n1")


@pytest.mark.parametrize("ready", [True, False])
def test_an_edge_that_is_asked_tells_of_itself_too(
    cli: Cli, server: http_server.Server, second_server: http_server.Server, cluster: dict[str, Any], ready: bool
) -> None:
    of_edge = cluster | {"node": "e1", "members": cluster["members"][1:2]}
    faults = {"detail": "not ready", "errors": [{"field": "nodes", "rule": "it follows none"}]}
    answer(second_server, cluster | {"node": "n2"})
    answer(server, of_edge, *((200, {}) if ready else (503, faults)), first=True)
    result = cli("status", "--json")
    assert result.exit_code == (not ready), result.output
    assert json.loads(result.stdout)["ready"] is ready
    answer(server, of_edge, first=True)
    assert "\ne1    -         yes" in cli("status").stdout


def test_a_name_from_the_cluster_cannot_steer_the_terminal(
    cli: Cli, server: http_server.Server, cluster: dict[str, Any]
) -> None:
    cluster["members"] = [cluster["members"][0] | {"problem": "\x1b[2Jgone"}]
    answer(server, cluster, first=True)
    assert "cannot write: \\x1b[2Jgone" in cli("status").stdout


@pytest.mark.parametrize("command", [("status",), ("leader",), ("members",)])
def test_a_node_that_is_cut_off_does_not_speak_for_the_others(
    server: http_server.Server, second_server: http_server.Server, cluster: dict[str, Any], command: tuple[str, ...]
) -> None:
    """Who believed it would found a new cluster beside one that takes writes."""
    del cluster["members"][2]
    members = [one | {"alive": one["id"] == "n1", "http": ""} for one in cluster["members"]]
    server.respond_with((200, cluster | {"leader": None, "members": members}))
    answer(second_server, cluster | {"node": "n2"}, first=True)
    both = {"DISCOVERY_SERVER": f"{server.url},{second_server.url}"}
    result = CliRunner().invoke(group, list(command), env=both)
    assert "n2" in result.stdout
    assert "BROKEN" not in result.stdout
    assert second_server.requests[0].path == "/api/v1/cluster"


def test_when_no_server_answers_it_says_so(cli: Cli) -> None:
    result = cli("status", "--server", "http://127.0.0.1:1")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "Connection refused" in result.stderr
