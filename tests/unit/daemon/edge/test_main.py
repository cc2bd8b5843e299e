"""The edge's saved state, which lets it start while no node is reachable."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.access import acl
from discovery.base.command import Meta, Put, StartHistory, encode
from discovery.base.config.loader import load
from discovery.base.config.schema import Config, with_value
from discovery.base.errors import ConfigError
from discovery.cluster.feed import edge_frames, frames
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.store import Store
from discovery.daemon.edge.replica import Replica
from discovery.daemon.edge.state_file import LEGACY_STATE_FILE, METADATA_FILE, STATE_FILE, StateFile


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return load(None, {}, {"follow": ("http://127.0.0.1:1",), "data_dir": str(tmp_path)})


def replica() -> Replica:
    return Replica("e1", FeedHub())


async def saved(config: Config, age_s: float = 0.0) -> Replica:
    """Return an edge that has saved a state which was current ``age_s`` seconds ago."""
    edge = replica()
    for index, command in enumerate((StartHistory("h1"), Put("a", b"1")), 1):
        edge.store.apply(encode(command), Meta(index, 1, 1_700_000_000_000))
    edge.install(edge.store, age_s)
    state_file = StateFile(config)
    await state_file.save(edge)
    state_file.close()
    return edge


async def test_saved_state_is_loaded_with_its_age(config: Config) -> None:
    before, after = await saved(config, 90.0), replica()
    await StateFile(config).load(after)
    assert after.store.key("a") == before.store.key("a")
    assert (after.store.history, after.store.revision) == ("h1", before.store.revision)
    assert 90_000 <= after.staleness_ms() < 150_000
    assert after.stale


@pytest.mark.parametrize("ahead_s", [0, 7200], ids=["copied without its time", "clock set back"])
async def test_saved_state_is_stale_even_if_its_file_looks_new(config: Config, ahead_s: int) -> None:
    await saved(config, 90.0)
    modified_at = time.time() + ahead_s
    os.utime(Path(config.data_dir) / STATE_FILE, (modified_at, modified_at))
    edge = replica()

    await StateFile(config).load(edge)

    assert edge.stale


async def test_unchanged_state_updates_only_the_timestamp(config: Config) -> None:
    edge = await saved(config)
    state_file, file = StateFile(config), Path(config.data_dir) / STATE_FILE
    await state_file.load(edge)
    before = file.stat().st_ino
    os.utime(file, (1, 1))
    edge.install(edge.store, 0.0)
    await state_file.save(edge)
    assert file.stat().st_ino == before
    assert file.stat().st_mtime > time.time() - 60


async def test_saved_state_is_readable_only_by_its_owner(config: Config) -> None:
    """The mode must not depend on the umask or on a leftover temporary file."""
    (Path(config.data_dir) / STATE_FILE).with_suffix(".new").touch(0o644)
    before = os.umask(0o022)
    try:
        edge = await saved(config)
    finally:
        os.umask(before)
    file = Path(config.data_dir) / STATE_FILE
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o644)
    state_file = StateFile(config)
    await state_file.load(edge)
    await state_file.save(edge)
    assert file.stat().st_mode & 0o777 == 0o600, "an unchanged file from an earlier version is corrected too"


async def test_state_of_release_0_1_is_served_but_kept_only_until_a_snapshot_replaces_it(config: Config) -> None:
    before, edge = await saved(config), replica()
    file, legacy = Path(config.data_dir) / STATE_FILE, Path(config.data_dir) / LEGACY_STATE_FILE
    file.rename(legacy)
    state_file = StateFile(config)
    await state_file.load(edge)
    await state_file.save(edge)
    assert (edge.store.history, state_file.needs_snapshot, file.exists(), legacy.exists()) == ("h1", True, False, True)
    edge.install(before.store)
    await state_file.save(edge)
    assert (state_file.needs_snapshot, file.exists(), legacy.exists()) == (False, True, False)


async def loads_as_legacy(config: Config) -> bool:
    state_file = StateFile(config)
    await state_file.load(replica())
    state_file.close()
    return state_file.needs_snapshot


@pytest.mark.parametrize("level", [11, 13, 14])
async def test_state_of_older_release_needs_a_snapshot_for_the_settings_it_dropped(config: Config, level: int) -> None:
    async def needs_snapshot(replacement: Store | None = None) -> bool:
        state_file, edge = StateFile(config), replica()
        await state_file.load(edge)
        needed = state_file.needs_snapshot
        assert edge.hub._store_format == (frames.PARTIAL_FORMAT if needed else frames.FORMAT)
        if replacement is not None:
            edge.install(replacement)
        await state_file.save(edge)
        state_file.close()
        return needed

    before = await saved(config)
    assert not await needs_snapshot()
    (Path(config.data_dir) / METADATA_FILE).write_text(f'{{"token_required": false, "level": {level}}}')
    assert [await needs_snapshot(), await needs_snapshot(before.store), await needs_snapshot()] == [True, True, False]


async def test_state_of_an_older_version_needs_a_snapshot_until_one_is_saved(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That version has dropped the policies, aliases and localities that it received."""
    before, edge = await saved(config), replica()
    assert not await loads_as_legacy(config)
    (Path(config.data_dir) / METADATA_FILE).write_text('{"token_required": false}')
    state_file = StateFile(config)
    await state_file.load(edge)
    await state_file.save(edge)
    state_file.close()
    assert edge.store.history == "h1"
    assert await loads_as_legacy(config)

    def full_disk(snapshot: object, convert: object) -> Iterator[bytes]:
        yield b""
        raise OSError("no space left")

    edge.install(before.store)
    with monkeypatch.context() as patch:
        patch.setattr(edge_frames, "pack", full_disk)
        await state_file.save(edge)
    assert await loads_as_legacy(config)
    await state_file.save(edge)
    assert not await loads_as_legacy(config)


@pytest.mark.parametrize("damage", [b"", b"no state", None])
async def test_corrupt_state_file_is_ignored(config: Config, damage: bytes | None) -> None:
    await saved(config)
    file = Path(config.data_dir) / STATE_FILE
    file.write_bytes(file.read_bytes()[:-9] if damage is None else damage)
    edge = replica()
    await StateFile(config).load(edge)
    assert edge.store.history == ""


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("record", [*acl.ANONYMOUS, "damaged", "missing", "older"])
async def test_access_after_a_restart(config: Config, record: str, has_token: bool) -> None:
    before, after = await saved(config), replica()
    before.anonymous = record
    state_file = StateFile(with_value(config, "edge.token_file", "edge.token" if has_token else ""))
    await state_file.save(before)
    file = Path(config.data_dir) / METADATA_FILE
    if record == "damaged":
        file.write_bytes(b"")
    elif record == "missing":  # as left by 0.1.0
        file.unlink()
    elif record == "older":
        file.write_text('{"token_required": true, "level": 16}')
    await state_file.load(after)
    assumed = {"damaged": "none", "missing": "none" if has_token else "operate", "older": "none"}
    assert after.anonymous == assumed.get(record, record)


async def test_edge_with_a_token_is_closed_before_its_first_sync(config: Config) -> None:
    edge = replica()
    await StateFile(with_value(config, "edge.token_file", "edge.token")).load(edge)
    assert edge.anonymous == "none"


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
    with pytest.raises(ConfigError, match="must be none, read-services, read, register or operate"):
        load(None, {}, {"http_anonymous": "inherit"})


def test_data_directory_of_another_edge_or_a_node_is_rejected(config: Config) -> None:
    state_file = StateFile(config)
    with pytest.raises(ConfigError, match="in use by another process"):
        StateFile(config)
    state_file.close()
    (Path(config.data_dir) / "identity.json").write_text("{}")
    with pytest.raises(ConfigError, match="belongs to a node"):
        StateFile(config)
