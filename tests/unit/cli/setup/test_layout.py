"""Undoing a first setup removes only what it created."""

from pathlib import Path

from discovery.cli.setup.layout import PRIVATE, Layout, NewFiles, default_layout


def test_remove_restores_the_directories(tmp_path: Path) -> None:
    layout = Layout(tmp_path / "config", tmp_path / "data")
    (layout.data_dir / "lost+found").mkdir(parents=True)
    layout.config_dir.mkdir()
    layout.client_ca.write_text("another cluster's CA")
    before = sorted(tmp_path.rglob("*"))
    files = NewFiles(layout)
    files.create_directories()
    for path in (layout.client_ca, layout.key, layout.config):
        files.write(path, "new", PRIVATE)
    (layout.data_dir / "raft").mkdir()
    (layout.data_dir / "raft/log").touch()
    files.remove()
    assert sorted(tmp_path.rglob("*")) == before
    assert layout.client_ca.read_text() == "another cluster's CA"


def test_default_directories_depend_on_the_user() -> None:
    environ = {"XDG_CONFIG_HOME": "/c", "XDG_STATE_HOME": "/s"}
    assert default_layout(False, environ) == Layout(Path("/c/discovery"), Path("/s/discovery"))
    assert default_layout(True, environ) == Layout(Path("/etc/discovery"), Path("/var/lib/discovery"))
