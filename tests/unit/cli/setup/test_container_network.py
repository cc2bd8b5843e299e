"""The options ``--container-network`` and ``--environment``, and what adopting them lists."""

import io
import os
import sys

import click
import pytest

from discovery.base.access.join_token import JoinToken
from discovery.base.conditions import Condition
from discovery.base.config.loader import load
from discovery.base.errors import ConfigError
from discovery.base.reserved_keys.overlay_blocks import OverlayHost, OverlayHosts
from discovery.base.traffic.projects import Opening
from discovery.cli.setup import adoption, commands, join_tokens, overlay, steps
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.cli.setup.overlay import OverlayOptions
from discovery.containers.model.selection import Sources
from discovery.containers.network.model import engine_place
from discovery.containers.network.model.host import HostState
from harness.cluster.cli import run_cli
from harness.containers.samples import container

RANGE = "10.210.0.0/16"
PUBLIC = "198.51.100.1"
PROXY = "tcp://127.0.0.1:2375"
NAMED_PROXY = "tcp://proxy:2375"
PLAIN = Sources(compose=True)
PRIVATE = Sources(compose=True, private_projects=True)
STAGING = Sources(compose=True, private_projects=True, environment="staging")


def member(service, exposed, published=None):
    labels = {"project": "shop", "service": service, "container-number": "1"}
    config = {
        "Labels": {f"com.docker.compose.{name}": value for name, value in labels.items()},
        "ExposedPorts": {port: {} for port in exposed},
    }
    ports = {port: [{"HostIp": ip, "HostPort": "8000"}] for port, ip in (published or {}).items()}
    return container(Config=config, NetworkSettings={"Networks": {"shop": {"IPAddress": "172.18.0.2"}}, "Ports": ports})


DB = member("db", ["5432/tcp"])
WEB = member("web", ["80/tcp", "9100/tcp"], {"80/tcp": "0.0.0.0"})
LABELED = container()


def rows(containers, before, after, openings=()):
    lines = adoption.effects(containers, before, after, openings)
    return [line.split() for line in lines if line.startswith("  ")][1:]


def test_adoption_lists_each_compose_service_once_with_its_ports():
    listed = rows([WEB, WEB, DB, LABELED], PLAIN, PRIVATE)
    assert listed == [["db.shop", "5432/tcp", "-"], ["web.shop", "9100/tcp", "80/tcp"]]


def test_service_that_is_open_to_all_loses_nothing():
    assert rows([DB], PLAIN, PRIVATE, [Opening("db.shop", "*")]) == [["db.shop", "-", "all"]]


def test_environment_lists_the_new_names_of_labeled_containers_too():
    listed = rows([DB, LABELED], PRIVATE, STAGING)
    assert listed == [["db.shop", "db.staging--shop"], ["web.default", "web.staging--default"]]


def test_nothing_is_listed_without_an_effect():
    assert adoption.effects([LABELED], PLAIN, PRIVATE, ()) == []
    assert adoption.effects([DB], STAGING, STAGING, ()) == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--environment=", "such as staging"),
        ("--environment=a--b", "such as staging"),
        ("--environment=a --no-environment", "not both"),
    ],
)
@pytest.mark.parametrize("command", ["init", "overlay add"])
def test_invalid_environment_changes_nothing(tmp_path, command, options, message):
    result = run_cli(*command.split(), f"--config-dir={tmp_path}/etc", *options.split(), code=2)
    assert message in result.output
    assert list(tmp_path.iterdir()) == []


def test_environment_and_private_projects_stay_until_they_are_changed(tmp_path):
    layout = Layout(tmp_path, tmp_path)
    layout.config.write_text("")

    def after(cidr, environment=None):
        overlay.configure(layout, OverlayOptions(cidr, environment=environment))
        containers = load(layout.config, {}, {}).containers
        return containers.private_projects, containers.environment

    assert after(RANGE) == (True, "")
    assert after(RANGE, "staging") == (True, "staging")
    assert after("") == (True, "staging")
    assert after(RANGE) == (True, "staging")
    assert after(RANGE, "") == (True, "")


def test_overlay_alone_is_refused_with_the_command_that_adopts_the_network(tmp_path):
    file = tmp_path / "discovery.toml"
    file.write_text(f'[containers]\noverlay = "{RANGE}"\n')

    with pytest.raises(ConfigError, match="`discovery overlay add --container-network`"):
        load(file, {}, {})


@pytest.fixture
def engine(tmp_path, monkeypatch):
    """The URL of an engine that runs as root, for a command that runs as root."""
    places = {"unix:///docker.sock": engine_place.LOCAL, PROXY: engine_place.Place(True, "it lists no bridge")}
    places[NAMED_PROXY] = engine_place.judge(NAMED_PROXY, None, (), HostState(), is_podman=False)
    monkeypatch.setattr(overlay.engine_survey, "place", lambda url: places.get(url, engine_place.ELSEWHERE))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(overlay.control, "missing_program", lambda: None)
    monkeypatch.setattr(commands, "_engines", lambda values, *_: [value or "unix:///docker.sock" for value in values])
    return "unix:///docker.sock"


def settings(tmp_path, **flags):
    return commands._settings(tmp_path, data_dir=tmp_path, systemd=False, timeout_s=1, **flags)


@pytest.mark.parametrize(
    "flags", [{"containers": [""]}, {"overlay": ""}, {"container_network": True}, {"environment": "staging"}], ids=str
)
def test_each_container_option_gives_a_new_host_the_network(tmp_path, engine, flags):
    options = steps._for_address(settings(tmp_path, **flags), PUBLIC)
    assert options.engines == [engine]
    assert options.overlay is not None


@pytest.mark.parametrize(
    ("user", "url", "address"),
    [(1000, "", "10.0.0.1"), (0, "tcp://10.0.0.2:2375", "10.0.0.1"), (0, "", "127.0.0.1"), (0, "", "fd00::1")],
)
def test_host_that_cannot_run_the_rules_only_tracks_unless_it_asks_for_them(
    tmp_path, engine, monkeypatch, user, url, address
):
    monkeypatch.setattr(os, "geteuid", lambda: user)

    assert steps._for_address(settings(tmp_path, containers=[url]), address).overlay is None
    assert steps._for_address(settings(tmp_path, containers=[url], container_network=True), address).overlay


def test_host_without_nftables_only_tracks_unless_it_asks_for_the_network(tmp_path, engine, monkeypatch):
    missing = Condition("overlay_program", "lacks the program nft", "install the package nftables")
    monkeypatch.setattr(overlay.control, "missing_program", lambda: missing)

    assert steps._for_address(settings(tmp_path, containers=[""]), "10.0.0.1").overlay is None
    assert steps._for_address(settings(tmp_path, container_network=True), "10.0.0.1").overlay


def at_terminal(monkeypatch, *streams, answer=True):
    for name in ("stdin", "stderr"):
        stream = io.StringIO()
        stream.isatty = lambda name=name: name in streams
        monkeypatch.setattr(sys, name, stream)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answer)


@pytest.mark.parametrize(("terminals", "yes"), [((), False), (("stdin",), False), (("stdin", "stderr"), True)])
def test_doubt_that_nobody_can_settle_stops_with_both_options(tmp_path, engine, monkeypatch, terminals, yes):
    at_terminal(monkeypatch, *terminals)
    with pytest.raises(SetupError, match="it lists no bridge") as raised:
        steps._for_address(settings(tmp_path, containers=[PROXY], yes=yes), "10.0.0.1")
    assert "add --container-network" in raised.value.hint
    assert "add --no-container-network" in raised.value.hint


@pytest.mark.parametrize("answer", [True, False])
def test_user_at_a_terminal_settles_a_doubt(tmp_path, engine, monkeypatch, answer):
    at_terminal(monkeypatch, "stdin", "stderr", answer=answer)
    assert bool(steps._for_address(settings(tmp_path, containers=[PROXY]), "10.0.0.1").overlay) == answer


def test_no_answer_is_offered_that_the_container_process_would_ignore(tmp_path, engine, monkeypatch):
    at_terminal(monkeypatch, "stdin", "stderr")
    with pytest.raises(SetupError, match="use that address") as raised:
        steps._for_address(settings(tmp_path, containers=[NAMED_PROXY]), "10.0.0.1")
    assert "add --container-network" not in raised.value.hint
    assert "add --no-container-network" in raised.value.hint


@pytest.mark.parametrize("choice", [True, False])
def test_option_settles_a_doubt(tmp_path, engine, choice):
    options = steps._for_address(settings(tmp_path, containers=[PROXY], container_network=choice), "10.0.0.1")
    assert options.engines == [PROXY]
    assert bool(options.overlay) == choice


def test_network_cannot_be_declined_and_configured_at_once(tmp_path):
    result = run_cli("init", f"--config-dir={tmp_path}/etc", "--no-container-network", "--environment=a", code=2)
    assert "--no-container-network cannot be combined" in result.output


def test_host_that_tracks_keeps_that_until_it_asks_for_the_network(tmp_path, engine):
    (tmp_path / "ca.pem").touch()
    edge = '[edge]\nfollow = ["http://127.0.0.1:1"]\n'
    (tmp_path / "discovery.toml").write_text(f'data_dir = "{tmp_path}"\n{edge}[containers]\nengines = ["{engine}"]\n')

    assert settings(tmp_path, containers=[""]).overlay is None
    assert settings(tmp_path, container_network=True).overlay


@pytest.mark.parametrize(("cidr", "flags"), [(RANGE, ""), ("10.99.0.0/16", " --overlay=10.99.0.0/16")])
def test_printed_command_has_the_network_and_the_environment_but_opens_no_public_tunnel(monkeypatch, cidr, flags):
    hosts = OverlayHosts(cidr, (OverlayHost("n1", PUBLIC, "10.210.1.0/24"),))
    monkeypatch.setattr(join_tokens.decoding, "read", lambda *_: hosts)
    token = JoinToken("edge", ("https://10.0.0.1:8500",), "ab", "name.secret", containers=True)

    command = join_tokens.command(token, True, join_tokens.overlay_flags(None, "staging"))

    assert command.endswith(f" --edge --systemd --container-network{flags} --environment=staging")
    assert join_tokens.parse(command) == token


@pytest.mark.parametrize("pattern", ["*", "sta*", "staging--*", "staging--shop"])
def test_token_for_the_environment_is_accepted(pattern):
    overlay.check_rules(["read", f"register:containers:{pattern}"], "staging")


@pytest.mark.parametrize(
    ("pattern", "environment", "remedy"),
    [
        ("shop", "staging", "--namespace 'shop' --environment staging`"),
        ("test--shop", "staging", "--namespace 'shop' --environment staging`"),
        ("test--shop", "", "with --no-environment"),
    ],
)
def test_token_for_other_namespaces_is_refused_with_the_command_for_a_new_one(pattern, environment, remedy):
    with pytest.raises(SetupError) as raised:
        overlay.check_rules([f"register:containers:{pattern}"], environment, previous="test")
    assert remedy in raised.value.hint
