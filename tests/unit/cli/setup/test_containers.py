"""What ``--containers`` writes into the configuration of a host."""

from __future__ import annotations

import tomllib
from types import SimpleNamespace

import pytest

from discovery.access.join_token import JoinToken
from discovery.cli.setup import containers, join_tokens, preflight, runners, toml_edit
from discovery.cli.setup.containers import FoundEngine
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.system import host

DOCKER = FoundEngine("unix:///run/docker.sock", is_podman=False)
PODMAN = FoundEngine("unix:///run/podman/podman.sock", is_podman=True)
DETACHED = SimpleNamespace(share_sockets=lambda sockets: False)


@pytest.fixture
def layout(tmp_path, monkeypatch):
    resolver = tmp_path / "resolv.conf"
    resolver.write_text("nameserver 192.0.2.53\n")
    monkeypatch.setattr(host, "RESOLVER_FILE", resolver)
    monkeypatch.setattr(preflight, "check_dns_port", lambda address, port: None)
    layout = Layout(tmp_path, tmp_path / "data")
    layout.config.write_text('# mine\n[edge]\nfollow = ["http://127.0.0.1:1"]\n[dns]\nlisten = ["127.0.0.1:8600"]\n')
    return layout


def test_engine_name_server_and_forwarding_are_added_once(layout):
    assert containers.configure(layout, [DOCKER], "10.0.0.4", DETACHED)
    assert not containers.configure(layout, [DOCKER], "10.0.0.4", DETACHED)

    config = tomllib.loads(layout.config.read_text())
    assert config["containers"]["engines"] == [DOCKER.url]
    assert config["dns"]["listen"] == ["127.0.0.1:8600", "10.0.0.4:53"]
    assert config["dns"]["forward"] == [str(host.RESOLVER_FILE)]
    assert config["agent"]["address"] == "10.0.0.4"
    assert layout.config.read_text().startswith("# mine\n")


def test_settings_of_the_operator_are_kept(layout):
    own = '[containers]\nengines = ["tcp://127.0.0.1:2375"]\n[dns]\nlisten = ["0.0.0.0:53"]\nforward = ["192.0.2.1"]\n'
    layout.config.write_text(own)

    containers.configure(layout, [PODMAN], "10.0.0.4", DETACHED)

    config = tomllib.loads(layout.config.read_text())
    assert config["containers"]["engines"] == ["tcp://127.0.0.1:2375", PODMAN.url]
    assert config["dns"] == tomllib.loads(own)["dns"]


def test_containers_are_tracked_with_a_warning_if_port_53_is_taken(layout, monkeypatch, capsys):
    def refuse(address, port):
        raise SetupError("cannot listen on 10.0.0.4:53: Address already in use", "stop the program that uses it")

    monkeypatch.setattr(preflight, "check_dns_port", refuse)

    containers.configure(layout, [DOCKER], "10.0.0.4", DETACHED)

    config = tomllib.loads(layout.config.read_text())
    assert config["containers"]["engines"] == [DOCKER.url]
    assert config["dns"] == {"listen": ["127.0.0.1:8600"]}
    assert "cannot use this host as their name server" in capsys.readouterr().err


def test_engine_that_does_not_respond_is_an_error(tmp_path):
    with pytest.raises(SetupError, match=f"cannot reach the container engine at unix://{tmp_path}/none"):
        containers.find([f"unix://{tmp_path}/none"], systemd=False)


def test_host_without_an_engine_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(containers, "DOCKER_SOCKET", tmp_path / "docker.sock")
    monkeypatch.setattr(runners, "PODMAN_SOCKET", tmp_path / "podman.sock")
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)

    with pytest.raises(SetupError, match="found no socket of Docker or Podman"):
        containers.find([""], systemd=False)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[dns]\nttl = 1\n",
        "[dns]\nlisten = []\n",
        '[dns]\nlisten = "a"\n',
        '[http]\nlisten = ["h"]\n[dns]\nlisten = [\n  "a",  # the first\n  "c",\n]\n',
        'dns.listen = ["a"]\n',
        'dns = { listen = ["a"] }\n',
        '[dns]\r\nlisten = ["a"]\r\n',
    ],
)
def test_list_is_set_in_any_form_of_its_table(text):
    expected = tomllib.loads(text)
    expected.setdefault("dns", {})["listen"] = ["a", "b c"]

    assert tomllib.loads(toml_edit.put(text, "dns", "listen", ["a", "b c"])) == expected


def test_pasted_command_with_all_its_options_is_a_join_token():
    token = JoinToken("edge", ("https://10.0.0.1:8500",), "00", "a.b", containers=True)

    command = join_tokens.command(token, systemd=True)

    assert command.endswith(" --edge --systemd --containers")
    assert join_tokens.parse(command) == token
