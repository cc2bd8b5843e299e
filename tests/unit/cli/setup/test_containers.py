"""What ``--containers`` writes into the configuration of a host, and what ``status`` finds on that host."""

import asyncio
import os
import tomllib
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from discovery.base.access.join_token import JoinToken
from discovery.base.config.loader import load
from discovery.base.system import host
from discovery.cli.setup import (
    containers,
    engine_setting,
    join_tokens,
    name_servers,
    overlay,
    preflight,
    runners,
    toml_edit,
)
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.containers.linux import activation
from discovery.containers.model.releases import Release
from harness.containers.samples import inspection
from harness.fakes.container_engine import FakeEngine

DOCKER = "unix:///run/docker.sock"
PODMAN = "unix:///run/podman/podman.sock"
OWN = "10.0.0.4"
DETACHED = runners.Detached(Layout(Path("/etc/discovery"), Path("/var/lib/discovery")), is_edge=True)


@pytest.fixture
def layout(tmp_path, monkeypatch):
    resolver = tmp_path / "resolv.conf"
    resolver.write_text("nameserver 192.0.2.53\n")
    monkeypatch.setattr(host, "RESOLVER_FILE", resolver)
    monkeypatch.setattr(preflight, "check_free", lambda address, port: None)
    layout = Layout(tmp_path, tmp_path / "data")
    layout.data_dir.mkdir()
    layout.config.write_text('# mine\n[edge]\nfollow = ["http://127.0.0.1:1"]\n[dns]\nlisten = ["127.0.0.1:8600"]\n')
    return layout


def test_engine_name_server_and_forwarding_are_added_once(layout):
    containers.configure(layout, [DOCKER], "10.0.0.4", DETACHED)
    layout.restart_marker.unlink()
    containers.configure(layout, [DOCKER], "10.0.0.4", DETACHED)
    assert not layout.restart_marker.exists()

    config = tomllib.loads(layout.config.read_text())
    assert config["containers"]["engines"] == [DOCKER]
    assert config["dns"]["listen"] == ["127.0.0.1:8600", "10.0.0.4:53"]
    assert config["dns"]["forward"] == [str(host.RESOLVER_FILE)]
    assert config["agent"]["address"] == "10.0.0.4"
    assert layout.config.read_text().startswith("# mine\n")


def test_settings_of_the_operator_are_kept(layout):
    own = '[containers]\nengines = ["tcp://127.0.0.1:2375"]\n[dns]\nlisten = ["0.0.0.0:53"]\nforward = ["192.0.2.1"]\n'
    layout.config.write_text(own)

    containers.configure(layout, [PODMAN], "10.0.0.4", DETACHED)

    config = tomllib.loads(layout.config.read_text())
    assert config["containers"]["engines"] == ["tcp://127.0.0.1:2375", PODMAN]
    assert config["dns"] == tomllib.loads(own)["dns"]


def test_containers_are_tracked_with_a_warning_if_port_53_is_taken(layout, monkeypatch, capsys):
    def refuse(address, port):
        raise SetupError("cannot listen on 10.0.0.4:53: Address already in use", "stop the program that uses it")

    monkeypatch.setattr(preflight, "check_free", refuse)

    containers.configure(layout, [DOCKER], "10.0.0.4", DETACHED)

    config = tomllib.loads(layout.config.read_text())
    assert config["containers"]["engines"] == [DOCKER]
    assert config["dns"] == {"listen": ["127.0.0.1:8600"]}
    assert "cannot use this host as their name server" in capsys.readouterr().err


def test_engine_that_does_not_respond_is_an_error(tmp_path):
    with pytest.raises(SetupError, match=f"cannot reach the container engine at unix://{tmp_path}/none"):
        containers.find([f"unix://{tmp_path}/none"], systemd=False)


def test_host_without_an_engine_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_setting, "DOCKER_SOCKET", tmp_path / "docker.sock")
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
        "dns = { ttl = 1 }\n",
        "dns = {}\n",
        'dns.ttl = 1\nid = "a"\n[http]\nlisten = []\n',
        "[dns.names]\na = 1\n[http]\n[dns]\nttl = 1\n",
        "[dns.names]\na = 1\n",
        "[dns]\nttl = 1",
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


@pytest.fixture
def empty_host(tmp_path, monkeypatch):
    """Move the host's files into an empty directory."""
    monkeypatch.setattr(engine_setting, "DOCKER_SOCKET", tmp_path / "docker.sock")
    monkeypatch.setattr(containers, "PODMAN_ALIVE_FILE", tmp_path / "alive")
    monkeypatch.setattr(name_servers, "DOCKER_FILE", tmp_path / "daemon.json")
    monkeypatch.setattr(name_servers, "DOCKER_PID_FILE", tmp_path / "docker.pid")


@pytest.fixture
async def engine(tmp_path, layout, empty_host):
    """A running Docker with the right setting, which the configuration names."""
    async with FakeEngine(engine_setting.DOCKER_SOCKET) as engine:
        containers.configure(layout, [engine.url], OWN, DETACHED)
        name_servers.DOCKER_PID_FILE.touch()
        name_servers.DOCKER_FILE.write_text(f'{{"dns": ["{OWN}"]}}')
        yield engine


def advice(layout):
    addresses = {load(layout.config, {}, {}).id: OWN}
    return [condition.what for _, condition in containers.advice(layout, addresses, lambda id: False)]


def add_container(engine, name, resolv_conf, network="bridge", **host_config):
    file = engine.path.with_name(f"{name}.conf")
    file.write_text(resolv_conf)
    fields = {"ResolvConfPath": str(file), "HostConfig": host_config, "NetworkSettings": {"Networks": {network: {}}}}
    engine.containers[name] = inspection(Id=name, Name=name, **fields)
    return file


async def test_status_reads_the_resolvers_of_containers_from_the_hosts_files(layout, engine):
    add_container(engine, "good", f"nameserver {OWN}\nsearch dns.discovery\n")
    add_container(engine, "early", "nameserver 192.0.2.1\n")
    add_container(engine, "known-to-the-tracker", "nameserver 192.0.2.1\n", Dns=["192.0.2.1"])
    add_container(engine, "huge", "nameserver 192.0.2.1\n" * 10_000)
    pipe = add_container(engine, "pipe", "")
    pipe.unlink()
    os.mkfifo(pipe)

    [what] = await asyncio.to_thread(advice, layout)

    assert what.endswith("do not use its name server, so they may not resolve services: early")


async def test_status_lets_containers_of_old_podman_keep_their_networks_resolver(layout, engine, monkeypatch):
    monkeypatch.setattr(name_servers, "PODMAN_FILE", engine.path.with_name("containers.conf.d") / "discovery.conf")
    engine.pose_as(Release("Podman", "4.3.1", "netavark"))
    add_container(engine, "on-default", "nameserver 192.0.2.1\n", "podman")
    add_container(engine, "on-project", "nameserver 192.0.2.1\n", "project")

    [what] = await asyncio.to_thread(advice, layout)

    assert what.endswith(": on-default")


async def test_status_does_not_start_a_stopped_docker(layout, engine, monkeypatch):
    monkeypatch.setattr(activation, "would_start_docker", AsyncMock(return_value=True))
    name_servers.DOCKER_PID_FILE.unlink()

    assert await asyncio.to_thread(advice, layout) == []
    assert engine.requests == []


def test_status_runs_podman_only_to_list_and_only_after_its_first_use(layout, empty_host, tmp_path, monkeypatch):
    log = tmp_path / "log"
    (tmp_path / "podman").write_text(f'#!/bin/sh\necho "$@" >>{log}\n')
    (tmp_path / "podman").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)

    advice(layout)
    assert not log.exists()

    containers.PODMAN_ALIVE_FILE.touch()
    advice(layout)
    assert log.read_text() == "ps --quiet --filter label=discovery.service\n"


async def test_overlay_that_is_added_later_asks_for_dockers_mark(layout, engine):
    engine.pose_as(Release("Docker", "29.1.0", "nftables"))

    async def printed():
        daemon = SimpleNamespace(layout=layout, config=load(layout.config, {}, {}))
        return "".join(await asyncio.to_thread(engine_setting.instructions, daemon, []))

    assert await printed() == ""

    overlay.configure(layout, overlay.OverlayOptions("10.210.0.0/16"))

    assert "bridge-accept-fwmark" in await printed()
    [what] = await asyncio.to_thread(advice, layout)
    assert what.startswith("runs Docker 29.1.0 with nftables, which drops the overlay's calls")


async def test_status_reports_a_host_with_the_network_that_serves_its_containers_no_dns(layout, engine):
    overlay.configure(layout, overlay.OverlayOptions("10.210.0.0/16"))
    layout.config.write_text(toml_edit.put(layout.config.read_text(), "dns", "listen", ["127.0.0.1:8600"]))

    [what] = await asyncio.to_thread(advice, layout)

    assert "serves no DNS on port 53" in what
