"""``python -m discovery.supervisor.read_config FD``: the child process of :mod:`.config_reader`."""

import os
import signal
import sys
from pathlib import Path

import msgspec

from discovery.base.config import loader, reload, static_names
from discovery.base.config.schema import Config
from discovery.base.errors import ConfigError
from discovery.base.system import file_changes, user_files
from discovery.supervisor.config_reader import Reading, Request, Reread, Sources


def read_records(config: Config) -> Reading:
    """Read only the static records of a configuration."""
    return _read(Request(config, None, 0))


def _load_static_records(config: Config) -> static_names.Loaded:
    """Read the hosts files and zone files. Raises ConfigError if one has become invalid."""
    if not config.dns.hosts_files and not config.dns.zone_files:
        return static_names.Loaded(b"", (), ())
    try:
        return static_names.load(config)
    except (OSError, user_files.InvalidFile) as error:
        raise ConfigError(f"cannot load the static DNS records: {error}") from error


def load(sources: Sources) -> Config:
    """Load the configuration again. Raises ConfigError."""
    file = None if sources.file is None else Path(os.fsdecode(sources.file))
    return loader.load(file, os.environ, sources.flags)


def _read(request: Request) -> Reading:
    if request.reread is not None:
        return _reread(request.current, request.reread)
    try:
        config = request.current if request.sources is None else load(request.sources)
        change = reload.compare(request.current, config)
        return _reading(change, _load_static_records(change.config))
    except ConfigError as error:
        return Reading(error=_encodable(error.detail))


def _reread(config: Config, reread: Reread) -> Reading:
    loaded = static_names.reread(config, reread.contents)
    if file_changes.digest(file_changes.versions(reread.paths)) != reread.digest:
        return Reading(is_outdated=True)
    return _reading(reload.compare(config, config), loaded)


def _reading(change: reload.Change, loaded: static_names.Loaded) -> Reading:
    warnings = tuple(map(_encodable, loaded.warnings))
    kept = tuple((_encodable(error.path), _encodable(str(user_files.InvalidFile(*error)))) for error in loaded.errors)
    return Reading(
        change, loaded.snapshot, warnings=warnings, versions=dict(loaded.versions), contents=loaded.contents, kept=kept
    )


def _encodable(text: str) -> str:
    """Escape the bytes of a file that are not UTF-8."""
    return text.encode(errors="backslashreplace").decode()


def main(fd: int) -> None:
    """Replace the request in the file ``fd`` with the result."""
    with open(fd, "r+b") as file:
        request = msgspec.msgpack.decode(file.read(), type=Request)
        signal.alarm(request.timeout_s)
        result = msgspec.msgpack.encode(_read(request))
        file.seek(0)
        file.write(result)
        file.truncate()


if __name__ == "__main__":
    main(int(sys.argv[1]))
