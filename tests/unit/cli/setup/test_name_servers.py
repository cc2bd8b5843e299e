"""The settings that give containers their name servers, and the advice about them."""

from __future__ import annotations

import json
import subprocess
import textwrap

import pytest

from discovery import __version__
from discovery.cli.setup import firewall, name_servers
from discovery.cli.setup.name_servers import Docker, Podman

OWN = "10.0.0.2"


@pytest.fixture
def files(tmp_path, monkeypatch):
    files = {"Docker": tmp_path / "daemon.json", "Podman": tmp_path / "containers.conf.d/discovery.conf"}
    files["Podman"].parent.mkdir()
    monkeypatch.setattr(name_servers, "DOCKER_FILE", files["Docker"])
    monkeypatch.setattr(name_servers, "PODMAN_FILE", files["Podman"])
    monkeypatch.setattr(name_servers, "DOCKER_PID_FILE", tmp_path / "docker.pid")
    monkeypatch.setattr(firewall, "UFW_DIR", tmp_path)
    return files


def printed(engine, *servers):
    return textwrap.dedent(engine.setting(servers, "cluster.local").partition(":\n")[2])


def advice(engine):
    return "".join(condition.what for condition in name_servers.advice([engine], OWN))


@pytest.mark.parametrize("engine", [Docker(), Podman()])
def test_advice_ends_with_the_printed_setting(files, engine):
    assert f"does not have {OWN}" in advice(engine)
    files[engine.name].write_text(printed(engine, "10.0.0.9"))
    assert f"does not have {OWN}" in advice(engine)
    files[engine.name].write_text(printed(engine, OWN, "10.0.0.1"))
    assert advice(engine) == ""


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("engine", [Docker(), Podman()])
def test_wrong_setting_is_found_behind_a_byte_order_mark(files, engine, encoding):
    files[engine.name].write_text(printed(engine, "10.0.0.9"), encoding)
    assert f"does not have {OWN}" in advice(engine)


def test_docker_with_the_setting_on_its_command_line_gets_no_advice(files):
    command = ["sh", "-c", "echo started; read line", f"--dns={OWN}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dockerd:
        dockerd.stdout.readline()
        name_servers.DOCKER_PID_FILE.write_text(str(dockerd.pid))
        assert advice(Docker()) == ""


def test_search_list_that_hides_the_names_of_a_podman_network_gets_advice(files):
    files["Podman"].write_text(f'[containers]\ndns_servers = ["{OWN}"]\ndns_searches = ["svc.cluster.local"]')
    assert "does not start with dns.podman" in advice(Podman())


@pytest.mark.parametrize("engine", [Docker(), Podman()])
def test_invalid_file_is_left_to_its_engine(files, engine):
    files[engine.name].write_text("{ = ")
    assert advice(engine) == ""


def test_only_a_lone_name_server_gets_a_longer_timeout():
    assert "timeout:15" in json.loads(printed(Docker(), OWN))["dns-opts"]
    assert "dns-opts" not in json.loads(printed(Docker(), OWN, "10.0.0.1"))


@pytest.mark.parametrize(
    ("difference", "second"),
    [
        ({}, "127.0.0.1"),
        ({"id.server": ["other"]}, ""),
        ({"version.server": ["discovery 0.9.0"]}, ""),
        ({"localhost": []}, ""),
    ],
)
def test_second_name_server_must_answer_alike(monkeypatch, difference, second):
    answers = {"id.server": ["n1"], "version.server": [f"discovery {__version__}"], "localhost": ["127.0.0.1"]}
    answers |= difference
    monkeypatch.setattr(name_servers, "_ask", lambda server, name, *_: answers[name])
    if difference:
        monkeypatch.setattr(name_servers, "SEARCH_S", 0.1)
    assert name_servers.find_second("n2", {"n1": "127.0.0.1"}) == second


@pytest.mark.parametrize("engine", [Docker(), Podman()])
def test_search_domain_that_disguises_short_names_gets_advice(files, engine):
    files[engine.name].write_text(printed(engine, OWN).replace("dns.discovery", "default.svc.cluster.local"))
    assert "in place of dns.discovery" in advice(engine)
