"""The recipes of docs/recovery.md for copies of backups, with rclone and a remote in a directory."""

import gzip
import os
import subprocess
from pathlib import Path

import pytest

from discovery.base.config import copy_command, loader
from harness.guides import Page

PAGE = Page("recovery.md")


@pytest.fixture
def run(tmp_path: Path, require_tool):
    """Return a function that runs a command in a folder, where the remote ``offsite:discovery`` is ``discovery``."""
    require_tool("rclone", "rclone")
    (tmp_path / "discovery").mkdir()
    (tmp_path / "data").mkdir()
    config = tmp_path / ".config/rclone/rclone.conf"
    config.parent.mkdir(parents=True)
    config.write_text("[offsite]\ntype = local\n")
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    def run(*words: str) -> int:
        here = [word.replace("/var/lib/discovery", f"{tmp_path}/data") for word in words]
        return subprocess.run(here, cwd=tmp_path, env=env, check=False, timeout=60).returncode

    return run


def pipe(folder: Path) -> list[str]:
    """Return the command of the recipe with a pipe, for a new backup."""
    [block] = PAGE.blocks("Copy through a pipe", "toml")
    (folder / "discovery.toml").write_text(block.text)
    (folder / "data/2.snapshot").write_text("newest")
    command = loader.load(folder / "discovery.toml", {}, {}).backup.copy_command
    return copy_command.arguments(command, f"{folder}/data/2.snapshot")


def line(title: str, start: str) -> str:
    return next(text for text in PAGE.blocks(title, "sh")[0].text.splitlines() if text.startswith(start))


def fetch() -> str:
    return "\n".join(line("Rebuild from a copy", start) for start in ("newest=", "rclone copyto"))


def test_compressed_copy_is_made_and_fetched(run, tmp_path: Path) -> None:
    (tmp_path / "discovery/1.snapshot").write_text("older")
    (tmp_path / "discovery/3.snapshot.gz.1a2b3c4d.partial").write_text("interrupted")
    assert run("sh", "-c", line("Copy backups off the host", "install")) == 0
    assert run(*pipe(tmp_path)) == 0
    assert run("sh", "-c", fetch()) == 0
    assert gzip.decompress((tmp_path / "last.snapshot").read_bytes()) == b"newest"


def test_pipe_fails_if_its_first_program_does(run, tmp_path: Path) -> None:
    assert run("sh", "-c", line("Copy backups off the host", "install")) == 0
    assert run(*(word.replace("gzip", "gzpi") for word in pipe(tmp_path))) == 127


def test_nothing_is_fetched_from_a_remote_without_backups(run, tmp_path: Path) -> None:
    (tmp_path / "discovery/other").touch()
    assert run("sh", "-c", fetch()) != 0
    assert not (tmp_path / "last.snapshot").exists()


def test_configuration_of_rclone_goes_to_the_owner_of_the_data(run, tmp_path: Path) -> None:
    assert run("sh", "-c", line("Copy backups off the host", "install")) == 0
    assert (tmp_path / "data/rclone.conf").stat().st_uid == (tmp_path / "data").stat().st_uid
