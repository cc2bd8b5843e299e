"""``discovery setup-engine`` on the files of a stand-in host, whose ``systemctl`` only counts restarts."""

import io
import json
import os
import tomllib
from types import SimpleNamespace

import pytest

from discovery.base.config.schema import Config, Containers
from discovery.base.system import host as this_host
from discovery.base.system.user_files import InvalidFile
from discovery.cli.setup import engine_setting, engine_survey, name_servers, programs
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import default_layout
from discovery.containers.model.container import EngineNetwork
from discovery.containers.model.releases import Release

OWN = "10.0.0.2"
OTHER = "10.0.0.1"
SEARCH = ["dns.discovery", "svc.cluster.local"]
OPTIONS = ["timeout:15", "attempts:4"]
SETTING = {"dns": [OWN], "dns-search": SEARCH, "dns-opts": OPTIONS}
PODMAN = Release("Podman", "5.4.2")


class Host:
    """A host with one engine. ``fails`` is in the command that fails as long as the file has the setting."""

    def __init__(self, folder):
        self.file = folder / "docker/daemon.json"
        self.file.parent.mkdir()
        self.podman_file = folder / "containers.conf.d/discovery.conf"
        self.release = Release("Docker", "28.5.0")
        self.resolv_conf = folder / "resolv.conf"
        self.servers = [OWN]
        self.networks = {"bridge": EngineNetwork("bridge", subnets=("172.17.0.0/16",)), "host": EngineNetwork("host")}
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
    monkeypatch.setattr(this_host, "RESOLVER_FILE", host.resolv_conf)
    monkeypatch.setattr(name_servers, "RESOLVED_FILE", tmp_path / "resolved.conf")
    monkeypatch.setattr(programs, "run", host.run)
    monkeypatch.setattr(engine_survey, "networks", lambda url: host.networks)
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


def test_second_name_server_stays_until_it_is_replaced(host):
    host.file.write_text(json.dumps({"dns": [OWN, OTHER], "dns-search": SEARCH}))

    assert "`discovery setup-engine --replace`" in host.printed()
    assert "`discovery setup-engine --replace`" in host.configure()
    assert host.restarts == 0

    host.configure(replace=True)
    assert host.keys() == SETTING
    assert host.printed() == ""


@pytest.mark.parametrize(
    ("search", "kept"),
    [
        ("corp.test Lab.Corp.Test.", ["corp.test", "lab.corp.test"]),
        ("default.svc.cluster.local svc.cluster.local corp.test dns.discovery corp.test", ["corp.test"]),
        (".", []),
    ],
    ids=["plain", "after setup-resolver", "none"],
)
def test_search_domains_of_the_host_follow_ours(host, search, kept):
    host.resolv_conf.write_text(f"nameserver 192.0.2.1\nsearch {search}\n")
    assert json.dumps([*SEARCH, *kept]) in host.printed()
    host.configure()
    assert host.keys()["dns-search"] == [*SEARCH, *kept]


def test_podman_keeps_the_search_domains_behind_a_static_stub(host):
    host.release = PODMAN
    host.resolv_conf.write_text("nameserver 127.0.0.53\nsearch .\n")
    name_servers.RESOLVED_FILE.write_text("nameserver 192.0.2.1\nsearch corp.test\n")
    host.configure()
    searches = tomllib.loads(host.podman_file.read_text())["containers"]["dns_searches"]
    assert searches == ["dns.podman", *SEARCH, "corp.test"]


def test_new_search_domain_of_the_host_costs_no_restart_until_it_is_requested(host):
    host.configure()
    host.resolv_conf.write_text("search corp.test\n")

    assert "--replace" in host.configure()
    assert host.restarts == 1
    host.configure(replace=True)
    assert host.keys()["dns-search"] == [*SEARCH, "corp.test"]


def test_replacement_keeps_the_engines_own_domains_and_options(host):
    host.resolv_conf.write_text("search unused.test\n")
    host.file.write_text(json.dumps({"dns-search": ["corp.test"], "dns-opts": ["timeout:1", "use-vc"]}))
    host.configure(replace=True)
    assert host.keys() == {"dns": [OWN], "dns-search": [*SEARCH, "corp.test"], "dns-opts": [*OPTIONS, "use-vc"]}


@pytest.mark.parametrize(
    ("line", "loss"),
    [
        ("search a_b.test corp.test", "search domains a_b.test"),
        (f"search corp.test {'.'.join(['a' * 55] * 4)}", "search domains aaa"),
        ("search corp.test\noptions ndots:3", "ndots:3"),
    ],
    ids=["invalid", "too long for musl", "ndots"],
)
def test_what_containers_cannot_keep_is_listed_before_the_change(host, capsys, line, loss):
    host.resolv_conf.write_text(line)
    with pytest.raises(SystemExit):
        host.configure()
    assert loss in capsys.readouterr().err
    host.configure(yes=True)
    assert host.keys()["dns-search"] == [*SEARCH, "corp.test"]


@pytest.mark.parametrize(
    ("release", "network", "kind"),
    [
        (None, EngineNetwork("macvlan", subnets=("10.0.0.0/24",)), "macvlan"),
        (None, EngineNetwork("ipvlan", subnets=("10.0.0.0/24",)), "ipvlan"),
        (None, EngineNetwork("bridge", subnets=("fd00::/64",)), "IPv6 only"),
        (PODMAN, EngineNetwork("macvlan"), "macvlan"),
    ],
)
def test_network_that_would_lose_dns_is_listed_before_the_change(host, capsys, release, network, kind):
    host.release = release or host.release
    host.networks["lan"] = network

    with pytest.raises(SystemExit):
        host.configure()

    listed = capsys.readouterr().err
    assert f"lan ({kind})" in listed
    assert "`dns:`" in listed
    assert host.files() == {}
    assert not host.podman_file.exists()
    host.configure(yes=True)
    assert f"lan ({kind})" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("release", "network"),
    [
        (None, EngineNetwork("bridge", subnets=("fd00::/64", "172.18.0.0/16"))),
        (None, EngineNetwork("macvlan", is_internal=True)),
        (PODMAN, EngineNetwork("bridge", subnets=("fd00::/64",))),
    ],
    ids=["dual stack", "internal", "Podman forwards from the host"],
)
def test_network_that_loses_nothing_needs_no_confirmation(host, release, network):
    host.release = release or host.release
    host.networks["lan"] = network
    assert host.configure().startswith("changed")


def test_snap_is_told_no_path_and_no_unit(host):
    name_servers.DOCKER_PID_FILE.unlink()
    host.release = Release("Docker", "29.1.0", "nftables")
    with pytest.raises(SetupError) as raised:
        host.configure()

    for text in (host.printed(), str(raised.value)):
        assert f'"dns": ["{OWN}"]' in text
        assert str(host.file.parent.parent) not in text
        assert "systemctl" not in text
    assert list(name_servers.advice(name_servers.engine_of(host.release, host.daemon.config), OWN)) == []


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

    with pytest.raises(SystemExit):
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
    assert tomllib.loads(text)["containers"] == {
        "dns_servers": [OWN],
        "dns_searches": ["dns.podman", *SEARCH],
        "dns_options": OPTIONS,
    }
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
