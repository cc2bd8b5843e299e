"""Which files a daemon uses if its command line names none."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from discovery.base.config import default_files
from discovery.base.config.default_files import Directories
from discovery.base.errors import ConfigError
from discovery.cli.daemon import serve
from discovery.supervisor import upgrade


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host in a folder, on which root works in ``cwd``."""
    (tmp_path / "cwd").mkdir()
    monkeypatch.chdir(tmp_path / "cwd")
    monkeypatch.setattr(default_files, "SYSTEM", Directories(tmp_path / "etc", tmp_path / "lib"))
    monkeypatch.setattr(default_files, "UNITS", tmp_path / "units")
    monkeypatch.setattr(default_files, "_owner", lambda path: 0 if path.exists() else None)
    monkeypatch.setattr(serve, "_log_warnings", lambda *_: None)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with patch.dict(os.environ, {"HOME": str(tmp_path / "home")}, clear=True):
        yield tmp_path


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def init(host: Path) -> Path:
    write(host / "lib/identity.json")
    return write(host / "etc/discovery.toml", f'id = "from-init"\ndata_dir = "{host}/lib"\n')


def start(command="serve", file=None, **flags):
    return serve.load_at_start(command, file, flags)[0]


def test_root_and_other_users_get_the_directories_of_init(host, monkeypatch):
    assert default_files.data_dir({}) == f"{host}/lib"
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert default_files.data_dir({}) == f"{host}/home/.local/state/discovery"


def test_user_of_the_unit_gets_the_system_directories(host, monkeypatch):
    init(host)
    monkeypatch.setattr(os, "geteuid", lambda: 999)
    monkeypatch.setattr(default_files, "_owner", lambda _: 999)
    assert start().id == "from-init"


def test_file_of_init_is_used(host):
    init(host)
    assert start().id == "from-init"


@pytest.mark.parametrize("source", ["data_dir", "DISCOVERY_DATA_DIR", "STATE_DIRECTORY"])
def test_file_of_init_is_not_used_with_any_data_directory(host, source):
    init(host)
    os.environ[source] = "/elsewhere"
    config = start(data_dir=os.environ.get("data_dir"))  # noqa: SIM112
    assert config.id == "n1"
    assert config.data_dir == "/elsewhere"


def test_data_of_an_earlier_release_is_found(host):
    write(host / "cwd/discovery-data/identity.json")
    assert start().data_dir == f"{host}/cwd/discovery-data"


@pytest.mark.parametrize("other", ["etc/discovery.toml", "lib/identity.json"])
def test_two_registries_are_named(host, other):
    write(host / "cwd/discovery-data/identity.json")
    write(host / other)
    with pytest.raises(ConfigError, match=f"two registries: {host}/cwd/discovery-data and {host}/{other[:3]}"):
        start()


@pytest.mark.parametrize("variable", [upgrade.PREFLIGHT_VARIABLE, upgrade.HANDOVER_VARIABLE])
def test_upgrade_of_an_earlier_release_keeps_its_data_beside_a_later_init(host, variable):
    write(host / "cwd/discovery-data/identity.json")
    init(host)
    os.environ[variable] = "1"
    config = start()
    assert config.id == "n1"
    assert config.data_dir == f"{host}/cwd/discovery-data"


def test_upgrade_keeps_the_files_of_the_start(host):
    before = start()
    init(host)
    write(host / "cwd/discovery-data/identity.json")
    os.environ[upgrade.HANDOVER_VARIABLE] = "1"
    assert start() == before


def test_another_file_does_not_get_the_data_of_init(host):
    init(host)
    with pytest.raises(ConfigError, match="does not set data_dir"):
        start(file=write(host / "other.toml"))


@pytest.mark.parametrize("file", ["etc/discovery.toml", "lib/identity.json"])
def test_user_without_sudo_starts_no_empty_registry_beside_that_of_root(host, monkeypatch, file):
    write(host / file)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ConfigError, match="Start it as root"):
        start()


def test_file_without_a_data_directory_starts_no_empty_registry_beside_that_of_root(host, monkeypatch):
    write(host / "lib/identity.json")  # as under the unit, which provides the directory
    file = write(host / "etc/discovery.toml", 'id = "n2"\n')
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ConfigError, match="Start it as root"):
        start(file=file)


def test_empty_former_directory_does_not_hide_the_data_of_a_named_file(host):
    write(host / "lib/identity.json")
    (host / "cwd/discovery-data").mkdir()
    with pytest.raises(ConfigError, match="two registries"):
        start(file=write(host / "own.toml"))


def test_empty_former_directory_does_not_hide_the_registry_of_root(host, monkeypatch):
    init(host)
    (host / "cwd/discovery-data").mkdir()
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ConfigError, match="Start it as root"):
        start()


def test_named_file_keeps_the_data_of_an_earlier_release_beside_another_registry(host):
    init(host)
    write(host / "cwd/discovery-data/identity.json")
    assert start(file=write(host / "own.toml")).data_dir == f"{host}/cwd/discovery-data"


def test_sudo_starts_no_empty_registry_beside_that_of_the_user(host, monkeypatch):
    write(host / "ada/.config/discovery/discovery.toml")
    monkeypatch.setattr(os.path, "expanduser", lambda path: path.replace("~ada", f"{host}/ada"))
    os.environ["SUDO_USER"] = "ada"
    with pytest.raises(ConfigError, match="Start it as ada"):
        start()


@pytest.mark.parametrize(("file", "remedy"), [("discovery.service", "systemctl start"), ("other", "as that user")])
def test_root_leaves_no_files_in_the_directory_of_another_user(host, monkeypatch, file, remedy):
    init(host)
    write(host / "units" / file)
    monkeypatch.setattr(default_files, "_owner", lambda _: 999)
    with pytest.raises(ConfigError, match=remedy):
        start()


def test_edge_does_not_take_the_files_of_a_node(host):
    init(host)
    with pytest.raises(ConfigError, match="sets this host up as a node"):
        start("edge", edge_follow=("http://127.0.0.1:1",))


@pytest.mark.parametrize("source", ["data_dir", "DISCOVERY_DATA_DIR", "STATE_DIRECTORY"])
@pytest.mark.parametrize("path", ["{host}/lib", "../lib/", "link"])
def test_data_directory_of_init_gets_its_file(host, source, path):
    init(host)
    (host / "cwd/link").symlink_to(host / "lib")
    os.environ[source] = path.format(host=host)
    assert start(data_dir=os.environ.get("data_dir")).id == "from-init"  # noqa: SIM112


def test_default_directory_gets_the_file_that_names_no_other(host):
    write(host / "etc/discovery.toml", 'id = "by-hand"')
    assert start(data_dir=f"{host}/lib").id == "by-hand"


@pytest.mark.parametrize("flags", [{}, {"data_dir": "../lib"}])
def test_secured_data_does_not_start_after_its_file_is_gone(host, flags):
    write(host / "lib/tls/node-key.pem")
    with pytest.raises(ConfigError, match="without its certificates and tokens"):
        start(**flags)


def test_secured_data_does_not_start_with_another_file(host):
    init(host)
    write(host / "lib/tls/node-key.pem")
    with pytest.raises(ConfigError, match=f"--config {host}/etc/discovery.toml"):
        start(file=write(host / "other.toml"), data_dir=f"{host}/lib")


def test_own_file_of_secured_data_may_turn_tls_off(host):
    file = init(host)
    write(host / "lib/tls/node-key.pem")
    assert start(file=file, data_dir=f"{host}/lib").id == "from-init"


def test_secured_data_starts_without_tls_if_the_anonymous_access_is_chosen(host):
    write(host / "volume/tls/node-key.pem")
    assert start(data_dir=f"{host}/volume", http_anonymous="none").http.anonymous == "none"


@pytest.mark.parametrize("remedy", ["discovery join", "discovery init --restore"])
def test_lost_data_directory_has_a_remedy_with_and_without_other_nodes(host, remedy):
    paths = "\n".join(f'{part} = "{host}/lib/tls/{part}.pem"' for part in ("ca", "cert", "key"))
    write(host / "etc/discovery.toml", f'data_dir = "{host}/lib"\n[tls]\n{paths}')
    with pytest.raises(ConfigError, match=remedy):
        start()
