"""The entry point: errors that occur outside any command."""

import os
import select
import signal
import subprocess
import sys

import pytest

from discovery.cli import main
from harness.dev.tree import ROOT


def test_full_output_device_is_reported_in_one_line() -> None:
    with open("/dev/full", "w") as full:
        result = subprocess.run(
            [sys.executable, "-m", "discovery", "completion", "bash"], stdout=full, stderr=subprocess.PIPE, text=True
        )
    assert (result.returncode, result.stderr) == (1, "error: cannot write the output: No space left on device\n")


def test_old_python_is_rejected_before_any_import(monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "version_info", (3, 10, 13))
    with pytest.raises(SystemExit) as caught:
        main()
    assert caught.value.code == 2
    assert capsys.readouterr().err == "error: discovery needs Python 3.15 or newer; this is 3.10\n"


def test_unbuffered_output_is_whole_after_a_stop_during_a_write():
    command = [sys.executable, "-P", "-m", "discovery", "manual"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"PYTHONUNBUFFERED": "1"}) as process:
        select.select([process.stdout], [], [], 60)  # the page does not fit into the pipe, so the write blocks
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)
        page = process.stdout.read()

    assert page == (ROOT / "docs/discovery.1").read_bytes()


def test_unbuffered_output_to_a_closed_pipe_is_no_error():
    command = ["sh", "-c", '"$0" -P -m discovery manual | head -n1', sys.executable]
    result = subprocess.run(command, env=os.environ | {"PYTHONUNBUFFERED": "1"}, capture_output=True)
    assert result.stderr == b""
