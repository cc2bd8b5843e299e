"""The OCI hook: the records that it writes, and that it always exits with 0 in time."""

import io
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.base.system import atomic_file
from discovery.containers.linux import liveness
from discovery.integrations.hooks import log, notify, oci_hook
from discovery.integrations.hooks.oci_hook import Options, handle
from discovery.integrations.hooks.records import RecordDirectory
from harness.fakes.full_disk import open_full

STATE: dict[str, Any] = {
    "ociVersion": "1.0.2",
    "id": "c1",
    "status": "running",
    "pid": os.getpid(),
    "annotations": {"discovery.service": "web", "discovery.port.http": "80", "other": "x"},
}


@pytest.fixture
def records() -> Iterator[RecordDirectory]:
    """A record directory with a bound socket, so that the hook starts no attendant."""
    with tempfile.TemporaryDirectory() as path:
        records = RecordDirectory(path)
        with records.listen():
            yield records


def run_handle(records: RecordDirectory, **state: Any) -> str:
    return handle(STATE | state, Options(["--server", "http://n1,http://n2", "--dir", records.path]))


@pytest.mark.parametrize("status", ["created", "running"])  # at poststart, runc reports one status and crun the other
def test_running_container_is_recorded_with_its_annotations(records: RecordDirectory, status: str) -> None:
    assert run_handle(records, status=status) == "c1 reported as started"
    record = records.read("oci-c1")
    assert record is not None
    assert (record.id, record.pid, record.began) == ("c1", os.getpid(), liveness.start_time(os.getpid()))
    assert record.labels == {"discovery.service": "web", "discovery.port.http": "80"}
    assert record.servers == ["http://n1", "http://n2"]


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({"annotations": {}}, "no annotation discovery.service"),
        ({"annotations": None}, "no annotation discovery.service"),
        ({"status": "creating"}, "nothing to do until it is running"),
        ({"pid": 0}, "nothing to do until it is running"),
        ({"status": "stopped", "pid": 0}, "is not tracked"),
    ],
)
def test_other_states_write_no_record(records: RecordDirectory, state: dict[str, Any], expected: str) -> None:
    assert expected in run_handle(records, **state)
    assert list(records.keys()) == []


def test_stopped_container_is_marked_gone(records: RecordDirectory) -> None:
    run_handle(records)
    assert run_handle(records, status="stopped", pid=0, annotations={}) == "c1 reported as stopped"
    assert records.is_gone("oci-c1")


def test_long_engine_id_is_shortened(records: RecordDirectory) -> None:
    run_handle(records, id="0123456789ab" + "0" * 52)
    assert records.read(next(iter(records.keys()))).id == "0123456789ab"  # type: ignore[union-attr]


def test_servers_default_to_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISCOVERY_SERVER", "http://a, http://b")
    assert Options([]).servers == ["http://a", "http://b"]
    assert Options(["--server=http://c"]).servers == ["http://c"]


def run_hook(*options: str, stdin: bytes | None) -> tuple[int, str, float]:
    """Run the hook and return its exit code, stderr and duration. With ``stdin=None``, stdin stays open and idle."""
    started = time.monotonic()
    read_end, write_end = os.pipe()
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "discovery", "oci-hook", *options],
        stdin=read_end if stdin is None else subprocess.PIPE, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    _, stderr = process.communicate(stdin, timeout=60)
    os.close(read_end)
    os.close(write_end)
    return process.returncode, stderr.decode(), time.monotonic() - started


def state_with(**fields: Any) -> bytes:
    return json.dumps(STATE | fields).encode()


def fail(_records: RecordDirectory) -> None:
    raise ZeroDivisionError("internal error")


FAILURES = {  # the state, the record directory, and the reason
    "no input": (b"", "", "not valid JSON"),
    "deep input": (b"[" * 10**5, "", "not valid JSON"),
    "large input": (state_with(bundle="x" * 2**20), "", "larger than 1048576 bytes"),
    "list": (b"[1]", "", "must be a JSON object with an id and a status"),
    "no id": (b"{}", "", "must be a JSON object with an id and a status"),
    "pid": (state_with(pid="x"), "", "pid must be an integer"),
    "annotations": (state_with(annotations=["discovery.service"]), "", "annotations must be an object"),
    "directory cannot be made": (state_with(), "/proc/1/nothere", "/proc/1/nothere"),
    "directory is too long": (state_with(), "/proc/" + "x" * 200, "File name too long"),
    "poststop": (state_with(status="stopped"), "/proc/1/nothere", "/proc/1/nothere"),
    "full disk": (state_with(id="full"), "", "No space left on device"),
    "no attendant": (state_with(), "", "c1: cannot report to the attendant: ZeroDivisionError: internal error"),
    "control characters": (state_with(id="a\n\x1b"), "/proc/1/nothere", r"a\n\x1b: cannot report"),
}


@pytest.mark.parametrize("name", FAILURES)
def test_failure_is_logged_and_exit_code_is_0(
    records: RecordDirectory, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], name: str
) -> None:
    state, directory, reason = FAILURES[name]
    os.unlink(records.socket_path())
    if name == "full disk":
        monkeypatch.setattr(atomic_file, "open", open_full, raising=False)
    monkeypatch.setattr(notify, "start_attendant", fail)
    monkeypatch.setattr(oci_hook, "CONTAINER_HOOK_S_MAX", 600)  # the watchdog would end this process
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(state)))
    monkeypatch.setattr(log, "SYSLOG_PATH", records.file("log"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as syslog:
        syslog.bind(records.file("log"))
        assert oci_hook.main(["--dir", directory or records.path]) == 0
        assert reason in syslog.recv(4096, socket.MSG_DONTWAIT).decode()
    assert reason in capfd.readouterr().err


def test_invalid_argument_is_ignored(records: RecordDirectory) -> None:
    code, stderr, _ = run_hook("--dir", records.path, "--odd", stdin=state_with())
    assert code == 0
    assert "ignoring invalid argument '--odd'" in stderr


@pytest.mark.parametrize("stderr", ["full disk", "closed pipe", "full pipe"])
def test_unwritable_stderr_does_not_fail_the_hook(records: RecordDirectory, stderr: str) -> None:
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader, open(write_end, "wb", 0) as pipe, open("/dev/full", "wb") as full:
        if stderr == "closed pipe":
            reader.close()
        else:
            os.set_blocking(write_end, False)
            while pipe.write(b"x" * 4096):
                continue
            os.set_blocking(write_end, True)
        command = [sys.executable, "-P", "-m", "discovery", "oci-hook", "--dir", records.path]
        environment = os.environ | {"PYTHONUNBUFFERED": ""}
        target = full if stderr == "full disk" else pipe
        process = subprocess.run(command, input=state_with(), stderr=target, env=environment, timeout=20, check=False)
    assert process.returncode == 0


def test_hook_times_out_when_stdin_blocks() -> None:
    code, stderr, seconds = run_hook(stdin=None)
    assert code == 0
    assert "timed out" in stderr
    assert seconds < 10


def test_hook_imports_no_heavy_modules(records: RecordDirectory) -> None:
    """The container waits for the hook, so it must not import what only the attendant needs."""
    code = f"import sys; sys.argv = ['x', 'oci-hook', '--dir', {records.path!r}]\n"
    code += "from discovery.cli import main\ntry: main()\nexcept SystemExit: print(*sys.modules)"
    command = [sys.executable, "-P", "-c", code]
    process = subprocess.run(command, input=json.dumps(STATE), capture_output=True, text=True, timeout=60, check=True)
    loaded = set(process.stdout.split())
    assert "c1 reported as started" in process.stderr
    assert not loaded & {
        "click",
        "msgspec",
        "http.client",
        "ssl",
        "asyncio",
        "aiohttp",
        "subprocess",
        "discovery.base.model",
    }
    assert {name.split(".")[2] for name in loaded if name.startswith("discovery.integrations.")} == {"hooks"}


def test_help_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert oci_hook.main(["--help"]) == 0
    assert "poststart" in capsys.readouterr().out
