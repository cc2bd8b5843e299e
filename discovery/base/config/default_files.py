"""Choose the configuration file and the data directory of a daemon whose command line names none.

An empty registry answers with an authoritative NXDOMAIN and needs no tokens. So the choice does not depend on the
current directory, and in doubt the daemon does not start.
"""

import contextlib
import os
import pwd
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base.errors import ConfigError
from discovery.base.system import user_files

CONFIG_VARIABLE: Final = "DISCOVERY_CONFIG"
DATA_DIR_VARIABLE: Final = "DISCOVERY_DATA_DIR"
FORMER_DATA_DIR: Final = Path("discovery-data")
"""The default of earlier releases. It is used where it exists."""
UNITS: Final = Path("/etc/systemd/system")
_NODE_KEY: Final = "tls/node-key.pem"  # in the data directory of a node that was set up with certificates and tokens
_SEPARATE: Final = "For a separate registry, pass --data-dir with a new directory"


class Directories(NamedTuple):
    """Where ``init`` and ``join`` put the files of a user's daemon."""

    config_dir: Path
    data_dir: Path

    @property
    def config(self) -> Path:
        return self.config_dir / "discovery.toml"


SYSTEM: Final = Directories(Path("/etc/discovery"), Path("/var/lib/discovery"))


def of_user(environ: Mapping[str, str], home: str = "~") -> Directories:
    """Return the XDG directories of a user other than root."""
    config = environ.get("XDG_CONFIG_HOME") or os.path.expanduser(f"{home}/.config")
    state = environ.get("XDG_STATE_HOME") or os.path.expanduser(f"{home}/.local/state")
    return Directories(Path(config, "discovery").absolute(), Path(state, "discovery").absolute())


def own(environ: Mapping[str, str]) -> Directories:
    """Return the directories of this process's user. The unit's user shares those of root."""
    return SYSTEM if os.geteuid() in (0, _owner(SYSTEM.data_dir)) else of_user(environ)


def state_directory(environ: Mapping[str, str]) -> str:
    """Return the data directory that a unit or the image provides, or an empty string."""
    return environ.get("STATE_DIRECTORY", "").split(":")[0]  # systemd separates several with colons


def data_dir(environ: Mapping[str, str]) -> str:
    """Return the default of the option ``data_dir``."""
    if provided := state_directory(environ):
        return provided
    return str(FORMER_DATA_DIR if os.path.lexists(FORMER_DATA_DIR) else own(environ).data_dir)


def named_config(file: Path | None, environ: Mapping[str, str]) -> Path | None:
    """Return the file of ``--config``, or else that of the variable."""
    if file is None and (named := environ.get(CONFIG_VARIABLE, "").strip()):
        return Path(named)
    return file


def config_file(file: Path | None, environ: Mapping[str, str]) -> Path | None:
    """Return the named file or, if nothing points to a data directory either, that of ``init`` or ``join``."""
    file = named_config(file, environ)
    if file is not None or _provided_data_dir(environ) or os.path.lexists(FORMER_DATA_DIR):
        return file
    installed = own(environ).config
    return installed if os.path.lexists(installed) else None


def config_for_start(file: Path | None, environ: Mapping[str, str], data_dir_flag: str | None) -> Path | None:
    """Like :func:`config_file`, but a data directory that is given gets the default file if that is its own."""
    file = named_config(file, environ)
    given = data_dir_flag or _provided_data_dir(environ)
    if file is not None or not given:
        return config_file(file, environ)
    directories = own(environ)
    return directories.config if is_config_of(directories.config, given, directories.data_dir) else None


def _provided_data_dir(environ: Mapping[str, str]) -> str:
    return environ.get(DATA_DIR_VARIABLE, "").strip() or state_directory(environ)


def is_config_of(file: Path, directory: str, default: Path | None = None) -> bool:
    """Return whether a file sets this data directory, under any of its names, or sets none and it is ``default``."""
    try:
        configured = user_files.read_toml(file).get("data_dir", default)
        first, second = (os.path.realpath(os.path.expanduser(str(path))) for path in (configured, directory))
    except user_files.InvalidFile, ValueError:  # ValueError: a path with NUL
        return False
    return configured is not None and first == second


def check_not_secured(directory: str, environ: Mapping[str, str]) -> None:
    """Raise ConfigError if a node with certificates and tokens keeps its data here. Call it for a start without."""
    if not os.path.lexists(Path(directory, _NODE_KEY)):
        return
    beside = Directories(Path(directory).absolute().parent, Path(directory))
    candidates = own(environ), *(theirs for _, theirs in _of_other_users(environ)), beside
    files = (each.config for each in candidates if is_config_of(each.config, directory))
    file = next(files, "and the discovery.toml that `discovery init` or `discovery join` wrote for it")
    what = f"{directory} holds the data of a secured node, which would start without its certificates and tokens"
    raise ConfigError(f"{what}. Pass --config {file}. {_SEPARATE}")


def check_data_dir(file: Path | None, environ: Mapping[str, str]) -> None:
    """Raise ConfigError if the default data directory may not be the one that the user means.

    Args:
        file: the result of :func:`config_file`. It does not set ``data_dir``.
    """
    if state_directory(environ):
        return
    directories = own(environ)
    is_empty = not _has_entries(Path(data_dir(environ)))
    if os.path.lexists(FORMER_DATA_DIR):
        if (file is None or is_empty) and (other := _registry_in(directories)):
            former = FORMER_DATA_DIR.absolute()
            remedy = "Choose one with --data-dir or --config, or move the other aside"
            raise ConfigError(f"this host has two registries: {former} and {other}. {remedy}")
    elif os.path.lexists(directories.config):
        if file is not None and file.resolve() == directories.config.resolve():
            return
        # With another file, that registry might run without its tokens and certificates.
        what = f"{file} does not set data_dir, and the default belongs to {directories.config}"
        raise ConfigError(f"{what}. {_SEPARATE}")

    for user, theirs in _of_other_users(environ):
        if is_empty and theirs != directories and (other := _registry_in(theirs)):
            raise ConfigError(f"this host already has a registry: {other}. Start it as {user}. {_SEPARATE}")


def check_owner(directory: Path) -> None:
    """Raise ConfigError if this user would leave files in a data directory that its owner cannot use."""
    owner = _owner(directory)
    if owner is not None and owner != os.geteuid():
        remedy = "run `systemctl start discovery`" if has_unit() else "start the daemon as that user"
        raise ConfigError(f"the data directory {directory} belongs to the user {_name(owner)}; {remedy}. {_SEPARATE}")


def has_unit() -> bool:
    """Return whether ``discovery.service`` was set up. The package has the unit on every host, but disabled."""
    files = ("discovery.service", "discovery.service.d/command.conf", "multi-user.target.wants/discovery.service")
    return any(os.path.exists(UNITS / file) for file in files)


def _of_other_users(environ: Mapping[str, str]) -> Iterator[tuple[str, Directories]]:
    """Yield the users who are one forgotten or needless ``sudo`` away, with their directories."""
    yield "root", SYSTEM
    if user := environ.get("SUDO_USER"):
        yield user, of_user({}, home=f"~{user}")


def _registry_in(directories: Directories) -> Path | None:
    if os.path.lexists(directories.config):
        return directories.config
    return directories.data_dir if _has_entries(directories.data_dir) else None


def _has_entries(directory: Path) -> bool:
    try:
        return any(name != "lost+found" for name in os.listdir(directory))
    except OSError:
        return os.path.isdir(directory)  # only its owner may list it


def _owner(path: Path) -> int | None:
    with contextlib.suppress(OSError):
        return path.stat().st_uid
    return None


def _name(uid: int) -> str:
    with contextlib.suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)
