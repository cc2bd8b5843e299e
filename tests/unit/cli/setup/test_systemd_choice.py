"""When ``init`` and ``join`` use systemd without being told."""

import os

import pytest

from discovery.cli.setup import runners
from discovery.cli.setup.layout import Layout


@pytest.fixture
def layout(tmp_path, monkeypatch):
    """The default layout of root, on a host with systemd and without the unit."""
    layout = Layout(tmp_path, tmp_path)
    (tmp_path / "comm").write_text("systemd\n")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(runners, "default_layout", lambda **_: layout)
    monkeypatch.setattr(runners, "SYSTEMD_MARKER", tmp_path)
    monkeypatch.setattr(runners, "FIRST_PROCESS_NAME", tmp_path / "comm")
    monkeypatch.setattr(runners, "installed", runners.Detached)
    return layout


def test_root_with_the_default_directories_gets_the_unit(layout):
    assert runners.prefers_systemd(layout)


def test_other_user_does_not(layout, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert not runners.prefers_systemd(layout)


def test_other_directory_does_not(layout):
    assert not runners.prefers_systemd(Layout(layout.config_dir, layout.data_dir / "other"))


def test_container_that_shares_the_run_directory_does_not(layout):
    runners.FIRST_PROCESS_NAME.write_text("bash\n")
    assert not runners.prefers_systemd(layout)


def test_interrupted_setup_gets_the_unit(layout):
    layout.config.touch()
    assert runners.prefers_systemd(layout)


def test_detached_daemon_stays_detached(layout):
    layout.config.touch()
    layout.log.touch()
    assert not runners.prefers_systemd(layout)


def test_unit_stays_also_with_other_directories(layout, monkeypatch):
    layout.config.touch()
    monkeypatch.setattr(runners, "installed", runners.Systemd)
    assert runners.prefers_systemd(Layout(layout.config_dir, layout.data_dir / "other"))
