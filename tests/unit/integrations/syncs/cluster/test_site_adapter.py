"""The conversion of another site's instances, and the checks of a source."""

from typing import Any

import pytest
from click.testing import CliRunner

from discovery.base.reserved_keys import catalog_names
from discovery.integrations.syncs.cluster import convert
from discovery.integrations.syncs.cluster.adapter import SourceCheck, disagreement
from discovery.integrations.syncs.cluster.remote import Identity, Remote
from discovery.integrations.syncs.commands.cluster import cluster
from discovery.integrations.syncs.engine.adapter import Malformed, Record
from discovery.integrations.syncs.engine.model import SourceUnavailable
from harness.fakes.http_server import server as stub_server

VIEW = {
    "namespace": "shop",
    "service": "web",
    "id": "a",
    "addresses": ["10.0.0.1"],
    "status": "ready",
    "weight": 0,
    "priority": 0,
    "dns_ttl": 0,
    "lease": {"id": "1"},
    "checks": [{"type": "tcp"}],
    "revision": 7,
}


def body(**fields: Any) -> dict[str, Any]:
    entry = convert.entry(VIEW | fields, "east")
    assert isinstance(entry, Record)
    return entry.body


def test_copy_keeps_zero_values_and_has_no_lease_or_checks() -> None:
    expected = {"addresses": ["10.0.0.1"], "status": "ready", "weight": 0, "priority": 0, "dns_ttl": 0, "host": ""}
    assert convert.entry(VIEW, "east") == Record("web/a", ("shop@east", "web"), "a", expected)


@pytest.mark.parametrize(
    ("host", "expected"), [("h1", "h1.east"), ("H1", "h1.east"), ("a b", ""), ("a." * 125 + "a", "")]
)
def test_host_is_qualified_with_the_site(host: str, expected: str) -> None:
    assert body(host=host)["host"] == expected


def test_consul_names_are_kept_where_they_differ_from_the_instance() -> None:
    names = {"node": "h1", "node_address": "10.0.0.9", "id": "web/1", "name": "Web"}
    assert body(node="h1", consul=names)["mirror"] == names
    assert body(node="h1")["mirror"] == {"node": "h1"}
    assert "mirror" not in body(
        consul={"node": catalog_names.CLUSTER_NODE, "node_address": "", "id": "a", "name": "web"}
    )


def test_origin_of_a_mirrored_instance_is_kept_without_its_sync() -> None:
    origin = {"node": "h1", "name": "Web", "checks": [{"id": "c", "name": "c", "status": "passing"}]}
    assert body(mirror={"sync": "consul/old", **origin})["mirror"] == origin


def test_incomplete_instance_is_malformed() -> None:
    assert isinstance(convert.entry({"namespace": "shop", "service": "web", "id": "a"}, "east"), Malformed)


def test_source_check_rejects_the_local_cluster_and_a_second_datacenter() -> None:
    check = SourceCheck("east", lambda: Identity("west", "local"))
    with pytest.raises(SourceUnavailable, match="into itself"):
        check(Identity("west", "local"))
    check(Identity("east", "first"))
    check(Identity("east", "restored"))
    with pytest.raises(SourceUnavailable, match="'north' instead of 'east'"):
        check(Identity("north", "other"))
    with pytest.raises(SourceUnavailable, match="name of the local one"):
        SourceCheck("west", lambda: Identity("west", "local"))(Identity("east", "first"))


def test_source_check_keeps_the_datacenter_that_named_the_site() -> None:
    with pytest.raises(SourceUnavailable, match="'north' instead of 'east'"):
        SourceCheck("east", lambda: Identity("west", "local"), "east")(Identity("north", "other"))


@pytest.mark.parametrize(
    ("other", "differs"),
    [(("dc1", "first"), False), (("dc1", "second"), True), (("north", "first"), True)],
)
def test_servers_disagree_by_history_or_datacenter(other: tuple[str, str], differs: bool) -> None:
    assert bool(disagreement({"http://a": Identity("dc1", "first"), "http://b": Identity(*other)})) == differs


def test_source_check_admits_one_of_two_datacenters_that_are_checked_at_once() -> None:
    others = [Identity("north", "second")]

    def read_local() -> Identity:
        if others:
            check(others.pop())  # as another thread would, while this request is in flight
        return Identity("west", "local")

    check = SourceCheck("east", read_local)
    with pytest.raises(SourceUnavailable, match="'south' instead of 'north'"):
        check(Identity("south", "first"))


def test_source_check_warns_of_another_name_and_of_a_new_history(caplog: pytest.LogCaptureFixture) -> None:
    check = SourceCheck("east", lambda: Identity("west", "local"))
    for history in ("first", "first", "second", "second"):
        check(Identity("north", history))
    renamed, replaced = caplog.messages
    assert "datacenter north as site east" in renamed
    assert "restored or replaced" in replaced
    caplog.clear()
    SourceCheck("east", lambda: Identity("west", "local"))(Identity("east", "first"))
    assert not caplog.messages


@pytest.mark.parametrize("response", [(200, b"<html>"), (200, []), (200, {"datacenter": 1}), (200, {})])
def test_another_kind_of_server_is_unavailable(response: tuple[int, object]) -> None:
    with stub_server() as server:
        server.respond_with(response)
        with pytest.raises(SourceUnavailable, match="is it a discovery server"):
            Remote([server.url]).identity()


def test_node_without_a_state_has_no_identity() -> None:
    with stub_server() as starting, stub_server() as running:
        starting.respond_with((200, {"datacenter": "east"}, {"X-Registry-History": ""}))
        running.respond_with((200, {"datacenter": "east"}, {"X-Registry-History": "first"}))
        assert Remote([starting.url, running.url]).identities() == {running.url: Identity("east", "first")}
        with pytest.raises(SourceUnavailable, match="has not received the state of its cluster"):
            Remote([starting.url]).identity()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "--source is required"),
        (["--source", "ftp://x"], "is not a server URL"),
        (["-n", "shop@east"], "is a mirror namespace"),
        (["-n", "a/b"], "Invalid value for '--namespace'"),
        (["-n", ","], "at least one namespace"),
        (["--site", "a@b"], "Invalid value for '--site'"),
        (["--site", ""], "Invalid value for '--site'"),
    ],
)
def test_invalid_options_are_usage_errors(arguments: list[str], message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.base.system.log.setup", lambda *_, **__: None)
    result = CliRunner().invoke(cluster, arguments)
    assert (result.exit_code, message in " ".join(result.output.split())) == (2, True), result.output
