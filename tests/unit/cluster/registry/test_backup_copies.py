"""``backup.copy_command``: its grammar, its retries, and what a failure shows to whom."""

import asyncio
import contextlib
import json
import shlex
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.base.config import copy_command, loader
from discovery.base.config.schema import Backup, Config
from discovery.base.errors import ConfigError
from discovery.base.system import programs
from discovery.cli.daemon.check_config import check_config
from discovery.daemon.node import backup_copies
from discovery.daemon.node.backups import Backups
from harness.api.registry import MemoryRegistry

SECRET = "hunter2"


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(backup_copies, "RETRY_S_MAX", 0.01)


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.005)


def script(text, *arguments):
    return shlex.join(["sh", "-c", text, "sh", "{file}", *map(str, arguments)])


@contextlib.asynccontextmanager
async def copying(folder, command, **settings):
    """Yield the copies of a node that has just taken a backup."""
    config = Config(data_dir=str(folder), backup=Backup(copy_command=command, **settings))
    backups = Backups(MemoryRegistry(), config)
    task = asyncio.create_task(backups.copies.run())
    try:
        await backups.step()
        yield backups.copies
        assert not task.done()
    finally:
        task.cancel()


def problems(copies):
    return "".join(f"{each.what}: {each.remedy}" for each in copies.conditions())


async def test_file_name_stays_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    directory, copy = "-x: $(false); 'a\" {file}", tmp_path / "copy"
    async with copying(tmp_path, script('cp "$1" "$2.part" && mv "$2.part" "$2"', copy), dir=directory):
        await until(copy.exists)
    [backup] = (tmp_path / directory).iterdir()
    assert copy.read_bytes() == backup.read_bytes()


async def test_failure_is_reported_without_secrets_until_every_backup_is_copied(tmp_path, caplog):
    destination, later, deleted = tmp_path / "offsite", tmp_path / "later", tmp_path / "deleted"
    command = script(f'echo {SECRET}; echo "$1" >>"$2/list" || exit 7', destination)
    async with copying(tmp_path, command) as copies:
        await until(lambda: problems(copies))
        assert "exited with code 7" in problems(copies)
        assert [sample.value for sample in copies.samples()] == [1]
        assert SECRET not in problems(copies) + caplog.text
        output = tmp_path / backup_copies.OUTPUT_FILE
        assert str(output) in problems(copies)
        assert SECRET in output.read_text()
        assert output.stat().st_mode & 0o777 == 0o600

        later.touch()
        copies.add(later)
        copies.add(deleted)
        destination.mkdir()
        [first] = (tmp_path / "backups").iterdir()
        listing = destination / "list"
        await until(lambda: listing.exists() and len(listing.read_text().splitlines()) == 2)
        await until(lambda: not problems(copies))
    assert set(listing.read_text().splitlines()) == {str(first), str(later)}
    assert not output.exists()


async def test_newest_backup_goes_first(tmp_path):
    files, listing = [tmp_path / name for name in "abc"], tmp_path / "list"
    config = Config(data_dir=str(tmp_path), backup=Backup(copy_command=script('echo "$1" >>"$2"', listing)))
    copies = backup_copies.BackupCopies(config)
    for file in (listing, *files):
        file.touch()
    for file in files:
        copies.add(file)
    task = asyncio.create_task(copies.run())
    await until(lambda: len(listing.read_text().splitlines()) == 3)
    task.cancel()
    assert listing.read_text().splitlines() == [str(file) for file in reversed(files)]


async def test_hanging_command_is_killed_and_run_again(tmp_path):
    pids = tmp_path / "pids"
    async with copying(tmp_path, script('echo $$ >>"$2"; exec sleep 600', pids), copy_timeout=0.05) as copies:
        await until(lambda: pids.exists() and len(pids.read_text().split()) >= 2)
        assert "did not finish within" in problems(copies)
        assert not Path("/proc", pids.read_text().split()[0]).exists()


async def test_command_that_cannot_be_killed_is_reported(tmp_path, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(programs, "run", lambda *_: released.wait(60) and programs.Ending(0, b""))
    monkeypatch.setattr(backup_copies, "KILL_WAIT_S", 0)
    async with copying(tmp_path, "cp {file} /mnt", copy_timeout=0.01) as copies:
        await until(lambda: "did not finish within" in problems(copies))
        released.set()
        await until(lambda: not problems(copies))


async def test_missing_program_is_reported_without_its_name(tmp_path):
    async with copying(tmp_path, f"{SECRET} {{file}}") as copies:
        await until(lambda: "cannot start (No such file or directory)" in problems(copies))
        assert SECRET not in problems(copies)


async def test_program_gets_the_environment_without_our_tokens(tmp_path, monkeypatch):
    monkeypatch.setenv("DISCOVERY_TOKEN", SECRET)
    monkeypatch.setenv("RCLONE_CONFIG", "/etc/rclone.conf")
    async with copying(tmp_path, script('echo "$DISCOVERY_TOKEN$RCLONE_CONFIG"; exit 1')) as copies:
        await until(lambda: problems(copies))
        assert (tmp_path / backup_copies.OUTPUT_FILE).read_text() == "/etc/rclone.conf\n"


@pytest.mark.parametrize("value", ["cp {file} '/mnt/a, b'", ["cp", "{file}", "/mnt/a, b"]])
def test_command_is_a_text_or_a_list(tmp_path, value):
    file = tmp_path / "discovery.toml"
    file.write_text(f"backup.copy_command = {json.dumps(value)}")
    command = loader.load(file, {}, {}).backup.copy_command
    assert copy_command.arguments(command, "/x") == ["cp", "/x", "/mnt/a, b"]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("rclone copy", "among its arguments"),
        ("{file}", "among its arguments"),
        ("sh -c 'cp {file} /mnt'", "argument of its own"),
        ("gzip -c {file} | upload", "does not run in a shell"),
        ("gzip -c {file} >/tmp/x.gz", "does not run in a shell"),
        ("gzip -c {file} |upload", "does not run in a shell"),
        ("cp {file} /x/; echo ok", "does not run in a shell"),
        ("cp {file} /x/ &", "does not run in a shell"),
        ("cp {file} /x/`hostname`", "does not run in a shell"),
        ('cp {file} "/x/$(hostname)"', "does not run in a shell"),
        ("rclone copy {file} ~/off", "absolute path"),
        ("rclone --config=~/rclone.conf copy {file} a:b", "absolute path"),
        ("rclone copy {file} $HOME/off", "absolute path"),
        ("rclone copy {file} a:${HOSTNAME}", "absolute path"),
        ("""sh -c 'gzip <"$1" | upload' sh {file}""", "without pipefail"),
        ("""env A=1 /bin/bash -ec 'gzip <"$1"|upload' bash {file}""", "without pipefail"),
        ("TOKEN=1 upload {file}", "set variables"),
        ("upload {file} 'open", "not closed"),
        ("upload {file} \0", "without NUL"),
    ],
)
def test_invalid_command_is_refused_without_quoting_it(command, message):
    with pytest.raises(ConfigError, match=message) as refusal:
        loader.load(None, {}, {"backup_copy_command": f"{command} {SECRET}"})
    assert SECRET not in f"{refusal.value} {refusal.value.errors}"


@pytest.mark.parametrize("word", ["~/off", "$HOME/off", ">/tmp/x.gz", "|", ";"])
def test_list_has_no_shell_either(word):
    with pytest.raises(ConfigError, match="does not run in a shell"):
        loader.load(None, {}, {"backup_copy_command": ["cp", "{file}", word]})


@pytest.mark.parametrize(
    "command",
    [
        "scp {file} backup@host:~/copies",
        "curl -T {file} 'https://host/?a=1&b=$2;c'",
        r"cp {file} /mnt/R\&D",
        """sh -c 'cp "$1" "$HOME/a|b" || exit 1' sh {file}""",
        """bash -c 'set -o pipefail; gzip <"$1" | upload' bash {file}""",
    ],
)
def test_quoted_characters_and_scripts_are_accepted(command):
    assert copy_command.parse(command) == shlex.split(command)


@pytest.mark.parametrize("command", ["gzip -c {file}", "cat {file}", script('gzip -c "$1"; exit 1')])
async def test_printed_backup_is_no_copy_and_is_not_kept(tmp_path, command):
    async with copying(tmp_path, command) as copies:
        await until(lambda: problems(copies))
        assert "printed the backup" in problems(copies)
    assert not (tmp_path / backup_copies.OUTPUT_FILE).exists()


@pytest.mark.parametrize(("program", "code"), [("cp", 0), ("no-such-program", 2), ("./upload", 2)])
def test_check_config_looks_for_the_program(tmp_path, monkeypatch, program, code):
    monkeypatch.chdir(tmp_path)
    Path("upload").touch(0o700)  # the command does not run in this directory
    options = ["--quiet", "--data-dir", "data", "--backup-copy-command", f"{program} {{file}} /mnt"]
    assert CliRunner().invoke(check_config, options).exit_code == code
