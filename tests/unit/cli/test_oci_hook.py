"""The hook of a container runtime: what it tells, and that whatever happens it ends in time, with 0."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import pytest

from discovery.cli import oci_hook
from discovery.cli.oci_hook import Options, handle
from discovery.containers.hooks.records import RecordDirectory
from discovery.containers.linux import liveness

STATE: dict[str, Any] = {
    "ociVersion": "1.0.2",
    "id": "c1",
    "status": "running",
    "pid": os.getpid(),
    "annotations": {"discovery.service": "web", "discovery.port.http": "80", "other": "x"},
}


@pytest.fixture
def folder() -> Iterator[RecordDirectory]:
    """Somebody attends to it, so that none is started."""
    with tempfile.TemporaryDirectory() as path:
        folder = RecordDirectory(path)
        with folder.listen():
            yield folder


def told(folder: RecordDirectory, **state: Any) -> str:
    return handle(STATE | state, Options(["--server", "http://n1,http://n2", "--dir", folder.path]))


@pytest.mark.parametrize("status", ["created", "running"])  # at poststart: runc says the one, crun the other
def test_a_container_that_runs_is_told_with_its_annotations(folder: RecordDirectory, status: str) -> None:
    assert told(folder, status=status) == "c1 is told"
    record = folder.read("oci-c1")
    assert record is not None
    assert (record.id, record.pid, record.began) == ("c1", os.getpid(), liveness.start_time(os.getpid()))
    assert record.labels == {"discovery.service": "web", "discovery.port.http": "80"}
    assert record.servers == ["http://n1", "http://n2"]


@pytest.mark.parametrize(
    ("state", "said"),
    [
        ({"annotations": {}}, "no annotation discovery.service"),
        ({"annotations": None}, "no annotation discovery.service"),
        ({"status": "creating"}, "nothing to do before it runs"),
        ({"pid": 0}, "nothing to do before it runs"),
        ({"status": "stopped", "pid": 0}, "is not known"),
    ],
)
def test_of_others_nothing_is_told(folder: RecordDirectory, state: dict[str, Any], said: str) -> None:
    assert said in told(folder, **state)
    assert list(folder.keys()) == []


def test_one_that_is_stopped_is_gone(folder: RecordDirectory) -> None:
    told(folder)
    assert told(folder, status="stopped", pid=0, annotations={}) == "c1 is gone"
    assert folder.is_gone("oci-c1")


def test_the_long_id_of_an_engine_is_shown_as_engines_do(folder: RecordDirectory) -> None:
    told(folder, id="0123456789ab" + "0" * 52)
    assert folder.read(next(iter(folder.keys()))).id == "0123456789ab"  # type: ignore[union-attr]


def test_without_a_server_on_the_line_the_variable_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISCOVERY_SERVER", "http://a, http://b")
    assert Options([]).servers == ["http://a", "http://b"]
    assert Options(["--server=http://c"]).servers == ["http://c"]


def hook(*options: str, stdin: bytes | None) -> tuple[int, str, float]:
    """Exit code, stderr and seconds of a real one; ``None``: its stdin stays open and silent."""
    began = time.monotonic()
    silent, holding = os.pipe()
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "discovery", "oci-hook", *options],
        stdin=silent if stdin is None else subprocess.PIPE, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    _, said = process.communicate(stdin, timeout=60)
    os.close(silent)
    os.close(holding)
    return process.returncode, said.decode(), time.monotonic() - began


@pytest.mark.parametrize(
    ("state", "said"),
    [
        (b"", "JSONDecodeError"),
        (b"[1]", "TypeError"),
        (b"{}", "KeyError"),
        (b'{"id": "c", "status": "running", "pid": "x", "annotations": {"discovery.service": "w"}}', "ValueError"),
        (json.dumps(STATE).encode(), "PermissionError"),
    ],
)
def test_whatever_is_wrong_it_says_so_and_ends_with_0(state: bytes, said: str) -> None:
    code, stderr, _ = hook("--dir", "/proc/1", "--odd", stdin=state)
    assert code == 0
    assert said in stderr or "Error" in stderr
    assert "'--odd' is no option" in stderr


def test_a_stdin_that_never_ends_costs_a_second_and_no_more() -> None:
    code, stderr, seconds = hook(stdin=None)
    assert code == 0
    assert "took too long" in stderr
    assert seconds < 10


def test_it_loads_little(folder: RecordDirectory) -> None:
    """A container waits for it; what the attendant needs is not needed here."""
    code = f"import sys; from discovery.cli import oci_hook; sys.argv = ['x', 'oci-hook', '--dir', {folder.path!r}]\n"
    code += "from discovery.cli import main\ntry: main()\nexcept SystemExit: print(*sys.modules)"
    line = [sys.executable, "-P", "-c", code]
    done = subprocess.run(line, input=json.dumps(STATE), capture_output=True, text=True, timeout=60, check=True)
    loaded = set(done.stdout.split())
    assert "c1 is told" in done.stderr
    assert not loaded & {
        "click",
        "msgspec",
        "http.client",
        "ssl",
        "asyncio",
        "aiohttp",
        "subprocess",
        "discovery.model",
    }


def test_it_has_a_page_of_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert oci_hook.main(["--help"]) == 0
    assert "poststart" in capsys.readouterr().out
