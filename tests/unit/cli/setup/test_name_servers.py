"""The settings that give containers their name servers, and the advice about them."""

import subprocess
import textwrap

import pytest

from discovery.cli.setup import name_servers
from discovery.cli.setup.name_servers import Docker, Podman
from discovery.containers.model.releases import Release
from harness.containers.samples import container

OWN = "10.0.0.2"
DOCKER = Docker(Release("Docker", "26.1.5"))
PODMAN = Podman(Release("Podman", "5.4.2", "netavark"))
OLD_PODMAN = Podman(Release("Podman", "4.3.1", "netavark"))
CNI_PODMAN = Podman(Release("Podman", "4.9.3", "cni"))
NFTABLES = Release("Docker", "29.1.0", "nftables")


@pytest.fixture
def files(tmp_path, monkeypatch):
    files = {"Docker": tmp_path / "daemon.json", "Podman": tmp_path / "containers.conf.d/discovery.conf"}
    files["Podman"].parent.mkdir()
    monkeypatch.setattr(name_servers, "DOCKER_FILE", files["Docker"])
    monkeypatch.setattr(name_servers, "PODMAN_FILE", files["Podman"])
    monkeypatch.setattr(name_servers, "DOCKER_PID_FILE", tmp_path / "docker.pid")
    name_servers.DOCKER_PID_FILE.touch()
    return files


def printed(engine, *servers):
    return textwrap.dedent(engine.setting(servers, "cluster.local").partition(":\n")[2])


def advice(engine):
    return "".join(condition.what for condition in name_servers.advice(engine, OWN))


@pytest.mark.parametrize("engine", [DOCKER, PODMAN])
def test_advice_ends_with_the_printed_setting(files, engine):
    assert f"does not have {OWN}" in advice(engine)
    files[engine.name].write_text(printed(engine, "10.0.0.9"))
    assert f"does not have {OWN}" in advice(engine)
    files[engine.name].write_text(printed(engine, OWN))
    assert advice(engine) == ""


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("engine", [DOCKER, PODMAN])
def test_wrong_setting_is_found_behind_a_byte_order_mark(files, engine, encoding):
    files[engine.name].write_text(printed(engine, "10.0.0.9"), encoding)
    assert f"does not have {OWN}" in advice(engine)


def test_docker_with_the_setting_on_its_command_line_gets_no_advice(files):
    command = ["sh", "-c", "echo started; read line", f"--dns={OWN}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dockerd:
        dockerd.stdout.readline()
        name_servers.DOCKER_PID_FILE.write_text(str(dockerd.pid))
        assert "--dns" in DOCKER.obstacle()
        assert advice(DOCKER) == ""


def test_search_list_that_hides_the_names_of_a_podman_network_gets_advice(files):
    files["Podman"].write_text(f'[containers]\ndns_servers = ["{OWN}"]\ndns_searches = ["svc.cluster.local"]')
    assert "does not start with dns.podman" in advice(PODMAN)


@pytest.mark.parametrize("engine", [DOCKER, PODMAN])
def test_invalid_file_is_left_to_its_engine(files, engine):
    files[engine.name].write_text("{ = ")
    assert advice(engine) == ""


@pytest.mark.parametrize("engine", [DOCKER, PODMAN])
def test_second_name_server_gets_the_advice_to_replace_it(files, engine):
    files[engine.name].write_text(printed(engine, OWN, "10.0.0.1"))
    [condition] = name_servers.advice(engine, OWN)
    assert condition.kind == "advice"
    assert "10.0.0.1" in condition.what
    assert "`discovery setup-engine --replace`" in condition.remedy


@pytest.mark.parametrize("engine", [DOCKER, PODMAN])
def test_search_domain_that_disguises_short_names_gets_advice(files, engine):
    files[engine.name].write_text(printed(engine, OWN).replace("dns.discovery", "default.svc.cluster.local"))
    assert "in place of dns.discovery" in advice(engine)


@pytest.mark.parametrize("engine", [OLD_PODMAN, CNI_PODMAN])
def test_podman_that_would_lose_a_networks_names_gets_the_options_of_one_container(files, engine):
    text = engine.setting([OWN], "cluster.local", ["corp.test"])

    assert "dns_servers" not in text
    assert text.startswith(f"{engine.release} has no setting")
    assert "needs Podman 4.4 or newer with netavark" in text
    assert f"  --dns={OWN} --dns-search=dns.discovery --dns-search=svc.cluster.local --dns-search=corp.test" in text
    assert text.endswith(" --dns-opt=timeout:15 --dns-opt=attempts:4")
    assert advice(engine) == ""


@pytest.mark.parametrize(("network", "kind"), [("podman", "advice"), ("project", "problem")])
def test_setting_that_harms_this_podman_is_reported_with_its_file(files, network, kind):
    file = files["Podman"].parent.with_suffix("")
    file.write_text(printed(PODMAN, OWN))
    running = container(NetworkSettings={"Networks": {network: {}}})

    [condition] = name_servers.advice(OLD_PODMAN, OWN, [running])

    assert condition.kind == kind
    assert f"has dns_servers in {file}, so with Podman 4.3.1" in condition.what
    assert condition.remedy.startswith("remove dns_servers")


def test_nftables_backend_gets_the_mark_with_its_setting(files):
    engine = Docker(NFTABLES, has_overlay=True)
    files["Docker"].write_text(printed(DOCKER, OWN))
    [condition] = name_servers.advice(engine, OWN)
    assert condition.kind == "problem"
    assert '"bridge-accept-fwmark": "0x1000/0x1000"' in condition.remedy
    assert engine.setting([], "").endswith('  {"bridge-accept-fwmark": "0x1000/0x1000"}')

    files["Docker"].write_text(printed(engine, OWN))
    assert advice(engine) == ""


@pytest.mark.parametrize("engine", [Docker(NFTABLES), Docker(Release("Docker", "29.1.0", "iptables"), True)])
def test_mark_needs_both_the_overlay_and_the_nftables_backend(files, engine):
    assert printed(engine, OWN) == printed(DOCKER, OWN)
    assert "fwmark" not in advice(engine)
    assert engine.setting([], "") == ""
