"""What an edge keeps on its disk, for a start without a node."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from discovery.command import Meta, Put, StartHistory, encode
from discovery.config.loader import load
from discovery.config.schema import Config, with_value
from discovery.edge.main import METADATA_FILE, STATE_FILE, StateFile
from discovery.edge.replica import Replica
from discovery.errors import ConfigError
from discovery.feed.server import FeedHub


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return load(None, {}, {"follow": ("http://127.0.0.1:1",), "data_dir": str(tmp_path)})


def replica() -> Replica:
    return Replica("e1", FeedHub())


async def saved(config: Config, age_s: float = 0.0) -> Replica:
    """An edge that has saved what it knows, the latest ``age_s`` ago."""
    edge = replica()
    for index, command in enumerate((StartHistory("h1"), Put("a", b"1")), 1):
        edge.store.apply(encode(command), Meta(index, 1, 1_700_000_000_000))
    edge.install(edge.store, age_s)
    kept = StateFile(config)
    await kept.save(edge)
    kept.close()
    return edge


async def test_it_begins_with_what_it_knew_and_says_how_old_that_is(config: Config) -> None:
    before, after = await saved(config, 90.0), replica()
    StateFile(config).load(after)
    assert after.store.key("a") == before.store.key("a")
    assert (after.store.history, after.store.revision) == ("h1", before.store.revision)
    assert 90_000 <= after.staleness_ms() < 150_000
    assert after.stale


async def test_what_has_not_changed_is_not_written_again_but_is_younger(config: Config) -> None:
    edge = await saved(config)
    kept, file = StateFile(config), Path(config.data_dir) / STATE_FILE
    kept.load(edge)
    before = file.stat().st_ino
    os.utime(file, (1, 1))
    edge.install(edge.store, 0.0)
    await kept.save(edge)
    assert file.stat().st_ino == before
    assert file.stat().st_mtime > time.time() - 60


async def test_only_its_owner_may_read_what_is_saved(config: Config) -> None:
    """Whatever the directory and the umask allow, and whoever left a file there that was not finished."""
    (Path(config.data_dir) / STATE_FILE).with_suffix(".new").touch(0o644)
    before = os.umask(0o022)
    try:
        edge = await saved(config)
    finally:
        os.umask(before)
    file = Path(config.data_dir) / STATE_FILE
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o644)
    kept = StateFile(config)
    kept.load(edge)
    await kept.save(edge)
    assert file.stat().st_mode & 0o777 == 0o600, "one of a former version, though nothing has changed"


@pytest.mark.parametrize("damage", [b"", b"no state", None])
async def test_a_damaged_file_is_passed_over(config: Config, damage: bytes | None) -> None:
    await saved(config)
    file = Path(config.data_dir) / STATE_FILE
    file.write_bytes(file.read_bytes()[:-9] if damage is None else damage)
    edge = replica()
    StateFile(config).load(edge)
    assert edge.store.history == ""


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("record", ["open", "closed", "damaged", "missing"])
async def test_access_after_a_restart(config: Config, record: str, has_token: bool) -> None:
    before, after = await saved(config), replica()
    before.token_required = record == "closed"
    kept = StateFile(with_value(config, "edge.token_file", "edge.token" if has_token else ""))
    await kept.save(before)
    file = Path(config.data_dir) / METADATA_FILE
    if record == "damaged":
        file.write_bytes(b"")
    elif record == "missing":  # as left by 0.1.0
        file.unlink()
    kept.load(after)
    assert after.token_required == (has_token if record == "missing" else record != "open")


def test_edge_with_a_token_is_closed_before_its_first_sync(config: Config) -> None:
    edge = replica()
    StateFile(with_value(config, "edge.token_file", "edge.token")).load(edge)
    assert edge.token_required


@pytest.mark.parametrize(
    ("env", "expected"),
    [
        ({}, "inherit"),
        ({"DISCOVERY_HTTP_ANONYMOUS": "operate"}, "operate"),
        ({"DISCOVERY_CERT_FILE": "edge.pem"}, "none"),
        ({"DISCOVERY_CERT_FILE": "edge.pem", "DISCOVERY_HTTP_ANONYMOUS": "read"}, "read"),
    ],
)
def test_anonymous_setting_of_an_edge(env: dict[str, str], expected: str) -> None:
    assert load(None, env, {"follow": ("https://127.0.0.1:1",)}).http.anonymous == expected


def test_node_cannot_inherit_access() -> None:
    with pytest.raises(ConfigError, match="must be none or read"):
        load(None, {}, {"http_anonymous": "inherit"})


def test_two_edges_do_not_share_a_directory_nor_an_edge_that_of_a_node(config: Config) -> None:
    kept = StateFile(config)
    with pytest.raises(ConfigError, match="in use by another process"):
        StateFile(config)
    kept.close()
    (Path(config.data_dir) / "identity.json").write_text("{}")
    with pytest.raises(ConfigError, match="belongs to a node"):
        StateFile(config)
