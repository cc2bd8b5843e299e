"""``discovery recover``: confirmation, refusals, the copy, and interruption at every disk operation."""

import contextlib
import errno
import itertools
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.base.errors import ConfigError
from discovery.cli.root import group
from discovery.cluster.raft.recovery import open_survivor
from discovery.cluster.raft.storage.data_dir import DataDirectory, check_directory, stored_identity
from discovery.cluster.raft.storage.disk import RealDisk
from discovery.daemon.node import live_recovery

ORIGINAL = Path(__file__).parents[3] / "data/before-members/node"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return shutil.copytree(ORIGINAL, tmp_path / "data")


def recover(data: Path, *options: str, answer: str = "") -> Result:
    return CliRunner().invoke(group, ["recover", "--data-dir", str(data), *options], answer, catch_exceptions=False)


def files(data: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (data / "identity.json", *data.glob("raft/*"))}


def contents(data: Path) -> tuple:
    with open_survivor(data) as survivor:
        store = survivor.store
        instances = {record.spec.id: record for record in store.all_instances()}
        return dict(store.all_keys()), instances, set(store.lease_terms()), store.totals()


def test_recover_keeps_uncommitted_entries_and_a_private_copy(data):
    before = contents(data)
    with open_survivor(data) as old:
        assert old.uncommitted == 1
    assert recover(data, "--yes").exit_code == 0
    assert contents(data) == before
    with open_survivor(data) as new:
        assert new.store.key("config/k9") is None  # deleted by the uncommitted entry
        assert new.store.history != old.store.history
        assert new.identity.supersedes == (old.identity.cluster,)
    (copy,) = data.glob("before-recovery-*")
    assert files(copy) == files(ORIGINAL)
    assert not any(path.stat().st_mode & 0o077 for path in (copy, *copy.rglob("*")))


@pytest.mark.parametrize("answer", ["", "n\n", "y\n"])
def test_recover_changes_nothing_without_a_terminal(data, answer):
    result = recover(data, answer=answer)
    assert (result.exit_code, "--yes" in result.output) == (1, True)
    assert files(data) == files(ORIGINAL)
    assert not list(data.glob("before-recovery-*"))


def test_recover_never_overwrites_a_copy(data, tmp_path):
    options = ("--yes", "--copy-to", str(tmp_path / "copy"))
    assert recover(data, *options).exit_code == 0
    assert "already exists" in recover(data, *options).output
    assert files(tmp_path / "copy") == files(ORIGINAL)


def test_recover_refuses_a_directory_without_state(tmp_path):
    path = tmp_path / "missing"
    assert "not the data directory of a node" in recover(path, "--yes").output
    assert not path.exists()
    with contextlib.closing(DataDirectory(path)) as directory:
        directory.identity("n1", "cluster.local")
    assert "holds no cluster state" in recover(path, "--yes").output


def test_recover_refuses_the_directory_of_another_user(data, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    result = recover(data, "--yes")
    assert (result.exit_code, "sudo -u" in result.output) == (2, True)


def test_recover_refuses_a_damaged_snapshot(data):
    next(data.glob("raft/snapshot-*")).write_bytes(b"damaged")
    before = files(data)
    result = recover(data, "--yes")
    assert (result.exit_code, "damaged" in result.output) == (1, True)
    assert files(data) == before


def fail_from(patch: pytest.MonkeyPatch, first: int) -> None:
    """Fail every disk operation from number ``first`` on. An interrupted append leaves half of its bytes."""
    numbers = itertools.count()

    def failing(operation):
        def run(disk, *arguments):
            if next(numbers) < first:
                return operation(disk, *arguments)
            if operation.__name__ == "append":
                name, content = arguments
                operation(disk, name, content[: len(content) // 2])
            raise OSError(errno.EIO, "Input/output error")

        return run

    for name in ("create", "append", "sync", "rename", "remove", "sync_dir"):
        patch.setattr(RealDisk, name, failing(getattr(RealDisk, name)))


def outcome(data: Path) -> str:
    """Return what a node that starts on the directory would find."""
    if files(data) == files(ORIGINAL):
        return "unchanged"
    try:
        check_directory(data, "n1", "cluster.local")
    except ConfigError as error:
        return "refused" if "run `discovery recover` again" in error.detail else error.detail
    with open_survivor(data) as survivor:
        return "recovered" if survivor.identity.supersedes and survivor.store.revision > 2**30 else "mixed"


def test_recover_can_be_repeated_after_an_interruption_at_any_disk_operation(data, tmp_path):
    expected, outcomes = contents(data), []
    for first in itertools.count():
        path = shutil.copytree(ORIGINAL, tmp_path / str(first))
        with pytest.MonkeyPatch.context() as patch:
            fail_from(patch, first)
            if recover(path, "--yes").exit_code == 0:
                break
        outcomes.append(outcome(path))
        assert recover(path, "--yes").exit_code == 0
        assert (outcome(path), contents(path)) == ("recovered", expected)
        assert files(min(path.glob("before-recovery-*"))) == files(ORIGINAL)
    assert [name for name, _ in itertools.groupby(outcomes)] == ["unchanged", "refused", "recovered"]


def test_dry_run_describes_the_node_and_changes_nothing(data):
    assert "revision" in recover(data, "--dry-run", "--yes").output
    assert outcome(data) == "unchanged"


def test_live_recovery_needs_a_running_node(data):
    assert "no node is running" in recover(data, "--live", "--yes").output
    assert not (data / live_recovery.FILE).exists()


def request_live_recovery(data: Path) -> None:
    pending = live_recovery.PendingRecovery(stored_identity(ORIGINAL).cluster, str(data / "copy"), requested_at=0)
    live_recovery.request(data, pending)


def test_live_recovery_happens_once_even_if_its_request_survives_a_crash(data):
    request_live_recovery(data)
    live_recovery.run_pending(data, now=1)
    assert outcome(data) == "recovered"
    recovered = files(data)
    shutil.rmtree(data / "copy")
    request_live_recovery(data)
    live_recovery.run_pending(data, now=2)
    assert files(data) == recovered


def test_late_start_drops_the_request_for_a_live_recovery(data):
    request_live_recovery(data)
    live_recovery.run_pending(data, now=3600)
    assert outcome(data) == "unchanged"
    assert not (data / live_recovery.FILE).exists()


def test_node_can_start_after_a_live_recovery_fails_at_any_disk_operation(data, tmp_path):
    expected, outcomes = contents(data), set()
    for first in itertools.count():
        path = shutil.copytree(ORIGINAL, tmp_path / str(first))
        request_live_recovery(path)
        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(OSError, ConfigError):
            fail_from(patch, first)
            live_recovery.run_pending(path, now=1)
        if outcome(path) == "recovered":
            break
        live_recovery.run_pending(path, now=3600)
        outcomes.add(outcome(path))
        assert contents(path) == expected
    assert outcomes == {"unchanged", "recovered"}
