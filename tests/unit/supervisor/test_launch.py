"""Command lines of the children: what they inherit and are told, and the ready line."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.config import loader
from discovery.errors import ConfigError
from discovery.security import tokens
from discovery.supervisor import launch
from discovery.supervisor import sockets as listen


@pytest.fixture
def launched(tmp_path: Path) -> Iterator[Any]:
    opened: list[listen.Sockets] = []

    def make(**flags: Any) -> launch.Launcher:
        free = {"http": ("127.0.0.1:0",), "dns": ("127.0.0.1:0",), "raft": "127.0.0.1:0", "dns_workers": 2}
        configured = loader.load(None, {}, free | flags)
        opened.append(listen.open_sockets(configured))
        return launch.Launcher(configured, opened[-1], tmp_path)

    yield make
    for sockets in opened:
        sockets.close()


def test_the_node_is_told_its_configuration_and_inherits_the_listeners(launched: Any, tmp_path: Path) -> None:
    start = launched()
    arguments, fds = start.node(99)
    assert arguments[:2] == ("discovery.node", "--settings")
    settings = msgspec.json.decode(arguments[2], type=launch.NodeSettings)
    assert settings.config == start.config
    assert set(fds) == {sock.fileno() for sock in (*start.sockets.http, *start.sockets.raft)} | {
        99,
        int(settings.pulse.split(":")[0]),
    }
    assert settings.feed == str(tmp_path / "feed")


def test_whatever_is_accepted_fits_on_the_command_lines_of_the_children(launched: Any) -> None:
    """Linux takes no argument of 128 KiB or more (MAX_ARG_STRLEN)."""

    def networks(count: int) -> tuple[str, ...]:
        return tuple(f"2001:db8:{number:x}::/48" for number in range(count))

    with pytest.raises(ConfigError, match="--dns-rate-exempt: is the longest of all options, which together must"):
        launched(dns_rate_exempt=networks(9000))
    fits = next(count for count in range(3000, 0, -50) if _is_accepted(dns_rate_exempt=networks(count)))
    start = launched(dns_rate_exempt=networks(fits))
    assert 90 * 1024 < max(map(len, start.node(99)[0])) < 128 * 1024
    assert max(map(len, start.worker(0, "first")[0])) < 128 * 1024


def _is_accepted(**flags: Any) -> bool:
    return not loader.load_with_errors(None, {}, flags)[1].errors


def test_an_edge_has_another_process_and_no_raft(launched: Any) -> None:
    start = launched(follow=("http://10.0.0.1:8500",))
    arguments, fds = start.node(99)
    assert arguments[0] == "discovery.edge"
    assert start.sockets.raft == []
    assert min(fds) >= 0
    assert start.ready_line() == f"ready id=edge http={start.http_url} dns={start.dns_address}"


def test_a_worker_gets_every_dns_address_with_its_tcp_listener(launched: Any) -> None:
    start = launched(dns=("127.0.0.1:0", "127.0.0.2:0"))
    arguments, fds = start.worker(1, "synced")
    given = list(zip(arguments[1::2], arguments[2::2], strict=True))
    listened = [value for name, value in given if name == "--listen"]
    told = json.loads(dict(given)["--settings"])
    assert [
        *(int(value) for name, value in given if name == "--tcp-fd"),
        told["cookie_fd"],
        int(dict(given)["--pulse"].split(":")[0]),
    ] == list(fds)
    assert listened == [listen.bound_address(sock) for sock in start.sockets.dns]
    assert dict(given)["--join"] == "synced"
    assert told["ns_addresses"] == ["127.0.0.1", "127.0.0.2"]


def test_the_apex_name_server_has_the_advertised_address(launched: Any) -> None:
    arguments, _ = launched(dns_advertise="10.0.0.9").worker(0, "first")
    assert json.loads(arguments[arguments.index("--settings") + 1])["ns_addresses"] == ["10.0.0.9"]


def test_the_secret_itself_is_on_no_command_line(launched: Any, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("a very secret secret\n")
    start = launched(raft_secret_file=str(secret))
    lines = [*start.node(99)[0], *start.worker(0, "first")[0]]
    assert not any("very secret" in argument for argument in lines)


def test_the_ready_line_shows_what_others_dial(launched: Any) -> None:
    start = launched(
        http=("0.0.0.0:0",),
        http_insecure=True,
        http_advertise="http://n1.example:8500",
        raft_advertise="n1.example:8300",
    )
    assert start.ready_line() == (
        f"ready id=n1 http=http://n1.example:8500 dns={listen.bound_address(start.sockets.dns[0])} raft=n1.example:8300"
    )


def test_without_engines_no_agent_runs(launched: Any) -> None:
    assert launched().helpers() == {}


def test_the_agent_speaks_to_its_own_node_under_the_nodes_name(launched: Any) -> None:
    start = launched(containers_engine=("unix:///run/d.sock",), id="n7", http_advertise="http://10.0.0.7:8500")
    (arguments, fds) = start.helpers()["agent"]
    assert (arguments[0], fds) == ("discovery.containers", ())
    told = json.loads(arguments[2])
    assert told["engines"] == ["unix:///run/d.sock"]
    assert told["servers"] == [f"http://{listen.bound_address(start.sockets.http[0])}"]
    assert (told["host"], told["host_address"]) == ("n7", "10.0.0.7")


def test_the_agent_of_a_node_that_wants_tokens_shows_that_of_the_host(launched: Any) -> None:
    start = launched(containers_engine=("unix:///run/d.sock",), http_anonymous="none")
    assert start.agent().token_file == f"{start.config.data_dir}/{tokens.FILE}"
    assert launched(containers_engine=("unix:///run/d.sock",)).agent().token_file == ""


def test_containers_on_the_hosts_network_get_an_address_only_when_one_is_known(launched: Any) -> None:
    engine = {"containers_engine": ("unix:///run/d.sock",)}
    assert launched(**engine).agent().host_address == ""
    assert launched(**engine, dns_advertise="10.0.0.9").agent().host_address == "10.0.0.9"
    assert launched(**engine, containers_host_address="10.0.0.8").agent().host_address == "10.0.0.8"
