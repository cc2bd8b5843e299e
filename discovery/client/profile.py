"""The client profile: a TOML file with the servers, CA file and token file that clients use by default.

The profile is ``$DISCOVERY_PROFILE``, or else the first of ``$XDG_CONFIG_HOME/discovery/client.toml`` and
``/etc/discovery/client.toml`` that exists. An empty ``DISCOVERY_PROFILE`` means no profile. The members that have
joined or left since it was written come from :mod:`discovery.client.known_cluster`.
"""

import dataclasses
import functools
import json
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import check_tls_option
from discovery.base.system import atomic_file, user_files
from discovery.client import known_cluster, login
from discovery.client.servers import DEFAULT_SERVER, server_url, split_servers

VARIABLE: Final = "DISCOVERY_PROFILE"
SERVER_VARIABLE: Final = "DISCOVERY_SERVER"
TOKEN_VARIABLE: Final = "DISCOVERY_TOKEN"  # noqa: S105
TOKEN_FILE_VARIABLE: Final = "DISCOVERY_TOKEN_FILE"  # noqa: S105
JWT_FILE_VARIABLE: Final = "DISCOVERY_JWT_FILE"
SYSTEM_PATH: Final = Path("/etc/discovery/client.toml")
_KEYS: Final = ("servers", "ca_file", "token_file")
_LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_HEADER: Final = "# You may edit this file. Clients also use the members in {record}, and skip those that have left.\n"


class InvalidProfile(ValueError):
    """The profile cannot be read or is invalid. The message names the file."""


@dataclass(frozen=True)
class Profile:
    """The contents of a profile."""

    servers: tuple[str, ...]
    ca_file: Path | None = None
    token_file: Path | None = None


@dataclass(frozen=True)
class ConnectionSettings:
    """The connection settings of a client. At most one of ``token``, ``token_file`` and ``jwt_file`` is set.

    Attributes:
        token_note: the reason why the profile's token is not used, to show after a 401 or 403; or empty.
        login_profile: the profile, if it is in use and ``discovery login`` wrote it. The client keeps it current.
    """

    servers: tuple[str, ...]
    ca_file: Path | None = None
    token_file: Path | None = None
    token: str = field(default="", repr=False)
    token_note: str = ""
    login_profile: Path | None = None
    jwt_file: Path | None = None

    def credentials(self, log: Callable[[str], object]) -> str | login.Login:
        """Return the token, or a new login that reports to ``log``. Raises InvalidFile."""
        if self.jwt_file is not None:
            login.read_jwt(self.jwt_file)  # report an unusable file now, not at the first request
            return login.Login(self.jwt_file, log)
        return user_files.read_token(self.token_file) if self.token_file else self.token


def user_path(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the path of the current user's profile, which may not exist."""
    return Path(environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "discovery", "client.toml")


def login_files(path: Path) -> tuple[Path, Path]:
    """Return the CA file and the token file that ``discovery login`` writes for a profile."""
    return path.parent / f"{path.stem}.ca.pem", path.parent / f"{path.stem}.token"


def find(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the path of the profile in effect, or ``None`` if there is none."""
    if VARIABLE in environ:
        return _path(environ[VARIABLE].strip())
    return next((path for path in (user_path(environ), SYSTEM_PATH) if os.access(path, os.R_OK)), None)


def read(path: Path, has_token: bool = False, tls_option: str = "") -> Profile:
    """Read a profile, with the cluster's current members among its servers. Raises :class:`InvalidProfile`."""
    written = read_as_written(path, has_token, tls_option)
    if written.ca_file is None:
        return written
    servers = known_cluster.load(written.ca_file).servers(written.servers)
    return dataclasses.replace(written, servers=servers or written.servers)


def read_as_written(path: Path, has_token: bool = False, tls_option: str = "") -> Profile:
    """Read a profile. Relative paths in it are relative to its directory. Raises :class:`InvalidProfile`.

    Args:
        has_token: a token from elsewhere will be sent to its servers.
        tls_option: the name of a setting for TLS from elsewhere, if there is one.
    """
    try:
        return _parse(user_files.read_toml(path), path.parent, has_token, tls_option)
    except user_files.InvalidFile as error:
        raise InvalidProfile(f"invalid client profile {error}") from error
    except ValueError as error:
        raise InvalidProfile(f"invalid client profile {path}: {error}") from error


def _parse(document: Mapping[str, object], directory: Path, has_token: bool, tls_option: str) -> Profile:
    if unknown := [key for key in document if key not in _KEYS]:
        raise ValueError(f"unknown key {unknown[0]!r}; the keys are {', '.join(_KEYS)}")
    servers = document.get("servers", [])
    texts: list[Any] = servers if isinstance(servers, list) else [servers]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError("servers must be a URL or a list of URLs")
    ca_file = _parse_file(document, "ca_file", directory)
    token_file = _parse_file(document, "token_file", directory)

    has_token = has_token or token_file is not None
    own_option = "ca_file" if ca_file else ""
    complete = functools.partial(server_url, has_credential=has_token, tls_option=own_option or tls_option)
    urls = tuple(map(complete, split_servers(texts)))
    check_tls_option(urls, own_option, may_have_edge=True)
    return Profile(urls or (DEFAULT_SERVER,), ca_file, token_file)


def _parse_file(document: Mapping[str, object], key: str, directory: Path) -> Path | None:
    text = document.get(key, "")
    if not isinstance(text, str):
        raise ValueError(f"{key} must be a path in quotes")
    path = _path(text.strip())
    return None if path is None else directory / path


def write(path: Path, profile: Profile) -> None:
    """Replace a profile atomically, creating its directory. It holds no secret, so all users may read it.

    Raises:
        OSError: the file cannot be written.
    """
    values: dict[str, object] = {"servers": [server_url(url) for url in profile.servers]}
    for key, file in (("ca_file", profile.ca_file), ("token_file", profile.token_file)):
        if file is not None:
            values[key] = os.path.abspath(file)
    text = "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in values.items())
    if profile.ca_file is not None:
        text = _HEADER.format(record=json.dumps(known_cluster.record_path(Path(profile.ca_file)).name)) + text
    path.parent.mkdir(parents=True, exist_ok=True)
    atomic_file.write(path, text.encode(), atomic_file.PUBLIC)


def resolve(
    servers: str | Iterable[str] = (),
    *,
    token: str = "",
    token_file: str | os.PathLike[str] | None = None,
    jwt_file: str | os.PathLike[str] | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] = os.environ,
) -> ConnectionSettings:
    """Return the connection settings. Each comes from the arguments, or else the environment, or else the profile.

    Among the arguments, and among the variables, a token file precedes a JWT file, which precedes a token.
    The profile's token is used only if every server is in the profile, and its CA file only if at least one is.

    Raises:
        InvalidServer: a server URL is invalid, or would defeat a setting for TLS.
        InvalidProfile: the profile is invalid.
    """
    variables = environ.get(TOKEN_VARIABLE, ""), environ.get(TOKEN_FILE_VARIABLE), environ.get(JWT_FILE_VARIABLE)
    has_token = any((token, token_file, jwt_file, *variables))
    tls_option = "ca_file" if ca_file else client_tls.tls_option(environ)
    path = find(environ)
    profile = read(path, has_token, tls_option) if path else Profile((DEFAULT_SERVER,))

    # Without a profile, nobody has said that the default server speaks plain HTTP.
    listed = profile.servers if path or not tls_option else ()
    entries = split_servers(servers) or split_servers(environ.get(SERVER_VARIABLE, ""))
    urls = tuple(dict.fromkeys(_complete(entry, listed, has_token, tls_option) for entry in entries)) or profile.servers
    check_tls_option(urls, tls_option, may_have_edge=True)
    foreign = [url for url in urls if url not in profile.servers]
    uses_profile = len(foreign) < len(urls)

    ca = _path(ca_file or environ.get(client_tls.CA_VARIABLE))
    if ca is None and uses_profile:
        ca = profile.ca_file
    is_login = uses_profile and _is_written_by_login(path, profile)
    settings = ConnectionSettings(urls, ca, login_profile=path if is_login else None)

    for text, file, jwt in ((token, token_file, jwt_file), variables):
        if file:
            return dataclasses.replace(settings, token_file=_path(file))
        if jwt:
            return dataclasses.replace(settings, jwt_file=_path(jwt))
        if text.strip():
            return dataclasses.replace(settings, token=text.strip())

    if profile.token_file is None:
        return settings
    if foreign:
        reason = f"{foreign[0]} is not in the profile {path}"
    elif not os.access(profile.token_file, os.R_OK):
        reason = f"this user cannot read {profile.token_file}, the token file of {path}"
    else:
        return dataclasses.replace(settings, token_file=profile.token_file)
    return dataclasses.replace(settings, token_note=f"no token was sent, because {reason}")


def _is_written_by_login(path: Path | None, profile: Profile) -> bool:
    if path is None or profile.ca_file is None:
        return False
    login_ca_file, _ = login_files(path)
    return os.path.realpath(profile.ca_file) == os.path.realpath(login_ca_file)


def _complete(entry: str, servers: Iterable[str], has_token: bool, tls_option: str) -> str:
    """Return the URL of a server, as the profile spells it if it is among the profile's ``servers``.

    An entry without a scheme matches HTTPS too. ``localhost`` matches a loopback address, and on its own any port.
    Connecting to the profile's address keeps the token from another program that listens on the other IP version.
    """
    url = server_url(entry, has_credential=has_token, tls_option=tls_option)
    given = urlsplit(url)
    for server in servers:
        listed = urlsplit(server)
        hosts = {given.hostname, listed.hostname}
        is_host = len(hosts) == 1 or ("localhost" in hosts and hosts <= set(_LOOPBACK))
        is_port = given.port == listed.port or entry.lower() == "localhost"
        is_scheme = "://" not in entry or given.scheme == listed.scheme
        if is_scheme and is_host and is_port and given.path == listed.path:
            return server
    return url


def _path(text: str | os.PathLike[str] | None) -> Path | None:
    return Path(os.path.expanduser(text)) if text else None
