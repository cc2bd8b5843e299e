"""``discovery setup-engine`` on the files of a stand-in host, whose ``systemctl`` only counts restarts."""

from __future__ import annotations

import io
import json
import os
import tomllib
from types import SimpleNamespace

import pytest

from discovery.cli.setup import engine_setting, engine_survey, name_servers, programs
from discovery.cli.setup.engine_setting import NameServers
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import default_layout
from discovery.config.schema import Config, Containers
from discovery.containers.model.releases import Release
from discovery.system.user_files import InvalidFile

OWN = "10.0.0.2"
OTHER = "10.0.0.1"
SEARCH = ["dns.discovery", "svc.cluster.local"]
SETTING = {"dns": [OWN, OTHER], "dns-search": SEARCH}
PODMAN = Release("Podman", "5.4.2")


class Host:
    """A host with one engine. ``fails`` is in the command that fails as long as the file has the setting."""

    def __init__(self, folder):
        self.file = folder / "docker/daemon.json"
        self.file.parent.mkdir()
        self.podman_file = folder / "containers.conf.d/discovery.conf"
        self.release = Release("Docker", "28.5.0")
        self.servers = NameServers([OWN, OTHER], [OTHER])
        self.running = []
        self.restarts = 0
        self.fails = ""
        containers = Containers(engines=(f"unix://{folder}/docker.sock",), overlay="10.210.0.0/16")
        self.daemon = SimpleNamespace(config=Config(containers=containers), layout=default_layout(True, {}))

    def run(self, *arguments, timeout_s=None):
        self.restarts += "restart" in arguments
        if self.fails in arguments and self.file.exists() and OWN in self.file.read_text():
            raise programs.Failed("unknown key")
        return ""

    def configure(self, *, replace=False, yes=False):
        return "\n".join(engine_setting.apply(self.daemon, may_replace=replace, is_confirmed=yes))

    def printed(self):
        return "\n".join(engine_setting.instructions(self.daemon, self.servers))

    def keys(self):
        return json.loads(self.file.read_text())

    def files(self):
        return {path.name: path.read_bytes() for path in self.file.parent.iterdir()}


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    (tmp_path / "docker.pid").touch()
    monkeypatch.setattr(name_servers, "DOCKER_FILE", host.file)
    monkeypatch.setattr(name_servers, "PODMAN_FILE", host.podman_file)
    monkeypatch.setattr(name_servers, "DOCKER_PID_FILE", tmp_path / "docker.pid")
    monkeypatch.setattr(engine_setting, "DOCKER_SOCKET", tmp_path / "docker.sock")
    monkeypatch.setattr(engine_setting, "choose_servers", lambda daemon: host.servers)
    monkeypatch.setattr(programs, "run", host.run)
    monkeypatch.setattr(engine_survey, "identify", lambda url: host.release)
    monkeypatch.setattr(engine_survey, "running", lambda url: [SimpleNamespace(name=name) for name in host.running])
    return host


def test_setting_is_printed_with_its_command_until_it_is_applied_once(host):
    assert "\n    discovery setup-engine\n" in host.printed()

    host.configure()

    assert host.keys() == SETTING
    assert host.printed() == ""
    assert host.configure() == "Docker already has the setting"
    assert host.restarts == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_other_keys_the_mode_and_a_backup_are_kept(host, encoding):
    before = '{\r\n\t"labels": ["city=Zürich"], "dns": [], "x": null\r\n}'.encode(encoding)
    host.file.write_bytes(before)
    host.file.chmod(0o640)

    host.configure()

    assert host.keys() == {"labels": ["city=Zürich"], "x": None, **SETTING}
    assert host.files()["daemon.json.old.1"] == before
    assert {path.stat().st_mode & 0o777 for path in host.file.parent.iterdir()} == {0o640}


def test_link_stays_a_link(host, tmp_path):
    host.file.symlink_to(tmp_path / "managed.json")
    host.configure()
    assert host.file.is_symlink()
    assert host.keys() == SETTING


def test_nftables_backend_gets_the_mark(host):
    host.release = Release("Docker", "29.1.0", "nftables")
    host.file.write_text(json.dumps(SETTING))
    host.configure()
    assert host.keys() == {**SETTING, "bridge-accept-fwmark": "0x1000/0x1000"}


@pytest.mark.parametrize("keys", [{"dns": ["192.0.2.1"]}, {"dns": [OWN, "192.0.2.1"]}, {"dns-search": "corp.test"}])
def test_other_value_is_replaced_only_on_request(host, keys):
    host.file.write_text(json.dumps(keys))
    before = host.files()

    with pytest.raises(SetupError, match="already has other values") as raised:
        host.configure(yes=True)

    assert "--replace" in raised.value.hint
    assert host.files() == before
    host.configure(replace=True)
    assert host.keys() == SETTING


def test_own_search_domains_may_follow(host):
    host.file.write_text(json.dumps({"dns-search": [*SEARCH, "corp.test"]}))
    host.configure()
    assert host.keys()["dns-search"] == [*SEARCH, "corp.test"]


def test_new_node_is_offered_as_second_server_and_costs_no_restart(host):
    host.servers = NameServers([OWN])
    host.configure()
    host.servers = NameServers([OWN, OTHER], [OTHER])

    assert f"To add {OTHER}" in host.configure()
    assert host.restarts == 1
    host.configure(replace=True)
    assert host.keys() == SETTING


@pytest.mark.parametrize(
    "content",
    [b'{"a": 1,}', b"// mine\n{}", b"[]", b'{"a": 1, "a": 2}', b'{"a": 1e999}', b'{"a": "\xfc"}', b"[" * 100_000],
    ids=["comma", "comment", "list", "duplicate", "number", "latin-1", "deep"],
)
def test_malformed_file_is_left_alone(host, content):
    host.file.write_bytes(content)
    with pytest.raises(InvalidFile, match=r"daemon\.json"):
        host.configure(replace=True, yes=True)
    assert host.files() == {"daemon.json": content}
    assert host.restarts == 0


def test_pipe_is_not_read(host):
    os.mkfifo(host.file)
    with pytest.raises(InvalidFile, match="regular file"):
        host.configure()


def test_running_containers_need_a_terminal_or_yes(host, monkeypatch, capsys):
    host.running = ["db"]
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))

    with pytest.raises(SetupError, match="refusing to restart Docker"):
        host.configure()

    assert "stops its running containers: db" in capsys.readouterr().err
    assert host.files() == {}
    host.configure(yes=True)
    assert host.restarts == 1


@pytest.mark.parametrize("before", [{}, {"daemon.json": b'{"debug":true}'}])
@pytest.mark.parametrize(("fails", "restarts"), [("restart", 2), ("--validate", 0)])
def test_file_comes_back_if_docker_rejects_the_new_one(host, before, fails, restarts):
    host.fails = fails
    for content in before.values():
        host.file.write_bytes(content)

    with pytest.raises(SetupError, match="not start with"):
        host.configure()

    assert host.files() == before
    assert host.restarts == restarts


def test_podman_keeps_its_other_lines_and_its_containers(host):
    host.release = PODMAN
    host.running = ["db"]
    host.podman_file.parent.mkdir()
    host.podman_file.write_text("# mine\n[engine]\nremote = false\n")

    host.configure()

    text = host.podman_file.read_text()
    assert text.startswith("# mine\n[engine]\nremote = false\n")
    assert tomllib.loads(text)["containers"] == {"dns_servers": [OWN, OTHER], "dns_searches": ["dns.podman", *SEARCH]}
    assert host.configure() == "Podman already has the setting"


def test_value_in_another_file_of_podman_counts(host):
    host.release = PODMAN
    host.podman_file.parent.mkdir()
    host.podman_file.with_name("z.conf").write_text('[containers]\ndns_servers = ["192.0.2.1"]\n')

    with pytest.raises(SetupError, match=r"dns_servers in \S+z\.conf"):
        host.configure()
    with pytest.raises(InvalidFile, match="would override"):
        host.configure(replace=True)
    assert not host.podman_file.exists()


def test_old_podman_gets_no_command_and_no_file(host):
    host.release = Release("Podman", "4.3.1")
    assert "setup-engine" not in host.printed()
    with pytest.raises(SetupError, match=f"--dns={OWN}"):
        host.configure()
    assert not host.podman_file.exists()
