"""The data directory belongs to one node and one process, and a damaged identity stops the node."""

import json
import subprocess
import sys

import pytest

from discovery.base.errors import ConfigError, CorruptData
from discovery.cluster.raft.protocol.configuration import Member
from discovery.cluster.raft.protocol.identity import Identity
from discovery.cluster.raft.storage.data_dir import FORMAT, DataDirectory


def test_new_directory_gets_a_persistent_incarnation(tmp_path):
    directory = DataDirectory(tmp_path / "data")
    first = directory.identity("n1", "cluster.local")
    directory.close()
    directory = DataDirectory(tmp_path / "data")
    assert directory.identity("n1", "cluster.local") == first
    assert len(first.incarnation) == 32
    directory.close()


def test_stored_identity_is_read_back(tmp_path):
    members = {node: Member(f"10.0.0.{node[1]}:8300", f"first-{node}") for node in ("n1", "n2", "n3")}
    identity = Identity(FORMAT, "n1", "cluster.local", "first-n1", "c" * 32, members)
    directory = DataDirectory(tmp_path / "data")
    directory.store(identity)
    assert directory.identity("n1", "cluster.local") == identity
    directory.close()


@pytest.mark.parametrize(("node", "zone", "option"), [("n2", "cluster.local", "--id"), ("n1", "other", "--zone")])
def test_different_id_or_zone_is_a_configuration_error(tmp_path, node, zone, option):
    directory = DataDirectory(tmp_path)
    directory.identity("n1", "cluster.local")
    with pytest.raises(ConfigError, match=option):
        directory.identity(node, zone)
    directory.close()


def test_second_process_is_refused_with_the_pid_of_the_first(tmp_path):
    directory = DataDirectory(tmp_path)
    code = (
        "import sys; from pathlib import Path; from discovery.cluster.raft.storage.data_dir import DataDirectory;"
        "DataDirectory(Path(sys.argv[1]))"
    )
    run = subprocess.run([sys.executable, "-c", code, str(tmp_path)], capture_output=True, text=True, check=False)
    assert run.returncode == 1
    assert "in use by another process (pid " in run.stderr
    directory.close()
    assert subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=False).returncode == 0


def test_newer_format_is_refused(tmp_path):
    (tmp_path / "identity.json").write_text(json.dumps({"format": FORMAT + 1, "future": True}))
    directory = DataDirectory(tmp_path)
    with pytest.raises(ConfigError, match="later version"):
        directory.identity("n1", "cluster.local")
    directory.close()


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"format": 1}', b"\xff\xfe"])
def test_damaged_identity_stops_the_node(tmp_path, content):
    (tmp_path / "identity.json").write_bytes(content)
    directory = DataDirectory(tmp_path)
    with pytest.raises(CorruptData, match=r"identity\.json: damaged"):
        directory.identity("n1", "cluster.local")
    directory.close()


def test_log_without_an_identity_stops_the_node(tmp_path):
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "wal-0000000000000001.log").write_bytes(b"")
    directory = DataDirectory(tmp_path)
    with pytest.raises(CorruptData, match="missing, though"):
        directory.identity("n1", "cluster.local")
    directory.close()


def test_directory_that_cannot_be_created_is_a_configuration_error(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="--data-dir"):
        DataDirectory(tmp_path / "file" / "data")


def test_removed_at_keeps_its_stored_key(tmp_path):
    """Other versions read and write this field as ``told``."""
    directory = DataDirectory(tmp_path)
    directory.store(Identity(FORMAT, "n1", "cluster.local", "first-n1", removed_at=7))
    assert json.loads((tmp_path / "identity.json").read_text())["told"] == 7
    assert directory.stored_identity().removed_at == 7
    directory.close()
