"""What a starting supervisor does to an overlay process that is already running."""

import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from discovery.base.config.schema import Config, Containers
from discovery.containers import lock
from discovery.containers.model import overlay_files
from discovery.supervisor import start

OF_PREVIOUS_RELEASE = "file = open('lock', 'w'); fcntl.lockf(file, fcntl.LOCK_EX)"
OF_THIS_RELEASE = "lock.acquire(pathlib.Path())"


@pytest.mark.parametrize(("take_lock", "exit_code"), [(OF_PREVIOUS_RELEASE, -signal.SIGHUP), (OF_THIS_RELEASE, 0)])
def test_only_an_overlay_process_without_the_link_is_reloaded(tmp_path, monkeypatch, take_lock, exit_code):
    for name in ("log", "_prepare", "_execute_again", "main"):
        monkeypatch.setattr(start, name, Mock())
    directory = tmp_path / overlay_files.DIRECTORY
    directory.mkdir()
    imports = "import fcntl, pathlib, signal, sys; from discovery.containers import lock"
    program = f"{imports}; signal.signal(signal.SIGHUP, signal.SIG_DFL); {take_lock}; print(); sys.stdin.read()"

    with subprocess.Popen(
        [sys.executable, "-uc", program], cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.stdout.readline()
        assert lock.holder(directory) == process.pid
        with pytest.raises(BlockingIOError):
            lock.acquire(directory)

        start.serve(Config(data_dir=str(tmp_path), containers=Containers(overlay="10.210.0.0/16")))

    assert process.returncode == exit_code
