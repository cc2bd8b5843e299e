"""What ``discovery upgrade`` does to the units that an earlier release has written."""

import re

import pytest

from discovery.cli.setup import overlay_runner, programs, runners, unit_upgrade

SUPERVISOR = 9
OLD = "[Unit]\nDescription=Old\n\n[Service]\nExecStart=/srv/discovery serve\nCPUWeight=200\n\n[Install]\n"


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Install old units, and return the commands that systemd gets apart from queries."""
    sent = []
    monkeypatch.setattr(runners, "UNIT", tmp_path / "discovery.service")
    monkeypatch.setattr(runners, "PACKAGED_UNIT", tmp_path / "packaged.service")
    monkeypatch.setattr(runners, "SLICE_DROP_IN", tmp_path / "system.slice.d/10-discovery.conf")
    monkeypatch.setattr(overlay_runner, "UNIT", tmp_path / "discovery-overlay.service")
    monkeypatch.setattr(programs, "systemctl", lambda *words: "9" if words[0] == "show" else sent.append(words[0]))
    runners.UNIT.write_text(OLD)
    overlay_runner.UNIT.write_text(OLD)
    return sent


def test_units_get_the_new_settings_once_and_keep_the_operators(commands):
    assert unit_upgrade.upgrade(SUPERVISOR)
    assert not unit_upgrade.upgrade(SUPERVISOR)

    assert commands == ["daemon-reload", "try-restart"]
    for unit in (runners.UNIT, overlay_runner.UNIT):
        lines = unit.read_text().splitlines()
        assert {*OLD.splitlines(), "IOWeight=1000", "OOMPolicy=continue", "WatchdogSec=30"} <= set(lines)
        assert "CPUWeight=1000" not in lines


def test_units_of_another_daemon_stay(commands):
    assert not unit_upgrade.upgrade(SUPERVISOR + 1)

    assert runners.UNIT.read_text() == OLD


def test_slice_protects_as_much_memory_as_both_units_ask_for():
    files = (runners.SLICE_TEMPLATE, runners.UNIT_TEMPLATE, overlay_runner.UNIT_TEMPLATE)
    total, *parts = (int(re.findall(r"(?m)^MemoryLow=(\d+)M$", file.read_text())[0]) for file in files)

    assert total == sum(parts)
