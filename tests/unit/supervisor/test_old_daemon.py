"""A daemon below the floor is refused by a new child, by the preflight check and by the Debian package."""

import runpy
import shutil
import subprocess

import msgspec
import pytest

from discovery.base import feature_levels
from discovery.base.errors import ConfigError
from discovery.supervisor import old_daemon, upgrade_status
from discovery.supervisor.upgrade_status import Progress
from harness.dev.tree import ROOT

REFUSAL = feature_levels.refusal("the running daemon (version 0.11.0)")


def write_progress(directory, version):
    (directory / upgrade_status.FILE).write_bytes(msgspec.json.encode(Progress(version)))


def test_only_a_supervisor_below_the_floor_is_refused(tmp_path):
    old_daemon.refuse(tmp_path)
    write_progress(tmp_path, feature_levels.FLOOR_RELEASE)
    old_daemon.refuse(tmp_path)
    write_progress(tmp_path, "0.11.0")
    with pytest.raises(ConfigError) as caught:
        old_daemon.refuse(tmp_path)
    assert caught.value.detail == REFUSAL


@pytest.mark.skipif(not shutil.which("dpkg"), reason="needs dpkg")
@pytest.mark.parametrize(
    ("release", "program", "is_refused"),
    [("0.11.0", "discovery.node", True), ("0.11.0", "run", False), ("0.12.0", "discovery.node", False)],
)
def test_package_stops_only_while_an_older_daemon_runs(tmp_path, release, program, is_refused):
    python = tmp_path / f"versions/{release}-0123abcd/bin/python"
    python.parent.mkdir(parents=True)
    shutil.copy("/bin/sh", python)
    script = runpy.run_path(str(ROOT / "packaging/bundle.py"))["preinst"]().decode()
    command = ["sh", "-c", script.replace("/opt/discovery", str(tmp_path)), "preinst", "upgrade"]
    with subprocess.Popen(
        [python, "-c", "echo; read line", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.stdout.readline()
        while_running = subprocess.run(command, capture_output=True, text=True, check=False)
    after_stop = subprocess.run(command, check=False)
    assert while_running.returncode == is_refused
    assert (REFUSAL in while_running.stderr) == is_refused
    assert after_stop.returncode == 0


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        ('overlay = "10.210.0.0/16"', True),
        ('overlay = "10.210.0.0/16"\nprivate_projects = false', True),
        ('overlay = "10.210.0.0/16"\nprivate_projects = true', False),
        ('overlay = ""\noverlay_public = false', False),
    ],
)
def test_package_stops_on_a_host_with_the_overlay_alone(tmp_path, settings, is_refused):
    config = tmp_path / "my cluster.toml"
    config.write_text(f"[containers]\n{settings}\n")
    drop_in = tmp_path / "discovery-overlay.service.d/host.conf"
    drop_in.parent.mkdir()
    drop_in.write_text(f'[Service]\nExecStart=\nExecStart=/usr/bin/discovery overlay run --config "{config}"\n')
    script = runpy.run_path(str(ROOT / "packaging/bundle.py"))["preinst"]().decode()
    script = script.replace("/opt/discovery", str(tmp_path)).replace("/etc/systemd/system", str(tmp_path))

    result = subprocess.run(["sh", "-c", script, "preinst", "upgrade"], capture_output=True, text=True, check=False)

    assert result.returncode == is_refused
    assert ("0.11.0 installed, run `discovery overlay add --container-network`" in result.stderr) == is_refused
