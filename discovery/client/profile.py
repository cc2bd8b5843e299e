"""The client profile: a TOML file with the servers, CA file and token file that clients use by default.

The profile is ``$DISCOVERY_PROFILE``, or else the first of ``$XDG_CONFIG_HOME/discovery/client.toml`` and
``/etc/discovery/client.toml`` that exists. An empty ``DISCOVERY_PROFILE`` means no profile.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from discovery.client.servers import DEFAULT_SERVER, server_url, split_servers
from discovery.security import client_tls
from discovery.system import user_files

VARIABLE: Final = "DISCOVERY_PROFILE"
SERVER_VARIABLE: Final = "DISCOVERY_SERVER"
TOKEN_VARIABLE: Final = "DISCOVERY_TOKEN"  # noqa: S105
TOKEN_FILE_VARIABLE: Final = "DISCOVERY_TOKEN_FILE"  # noqa: S105
SYSTEM_PATH: Final = Path("/etc/discovery/client.toml")
_KEYS: Final = ("servers", "ca_file", "token_file")


class InvalidProfile(ValueError):
    """The profile cannot be read or is invalid. The message names the file."""


@dataclass(frozen=True)
class Profile:
    """The contents of a profile."""

    servers: tuple[str, ...]
    ca_file: Path | None = None
    token_file: Path | None = None


@dataclass(frozen=True)
class Settings:
    """The connection settings of a client. At most one of ``token`` and ``token_file`` is set.

    Attributes:
        token_note: the reason why the profile's token is not used, to show after a 401 or 403; or empty.
    """

    servers: tuple[str, ...]
    ca_file: Path | None = None
    token_file: Path | None = None
    token: str = field(default="", repr=False)
    token_note: str = ""


def user_path(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the path of the current user's profile, which may not exist."""
    return Path(environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "discovery", "client.toml")


def find(environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the path of the profile in effect, or ``None`` if there is none."""
    if VARIABLE in environ:
        return _path(environ[VARIABLE].strip())
    return next((path for path in (user_path(environ), SYSTEM_PATH) if os.access(path, os.R_OK)), None)


def read(path: Path) -> Profile:
    """Read a profile. Relative paths in it are relative to its directory. Raises :class:`InvalidProfile`."""
    try:
        return _parse(user_files.read_toml(path), path.parent)
    except user_files.InvalidFile as error:
        raise InvalidProfile(f"invalid client profile {error}") from error
    except ValueError as error:
        raise InvalidProfile(f"invalid client profile {path}: {error}") from error


def _parse(document: Mapping[str, object], directory: Path) -> Profile:
    if unknown := [key for key in document if key not in _KEYS]:
        raise ValueError(f"unknown key {unknown[0]!r}; the keys are {', '.join(_KEYS)}")
    servers = document.get("servers", [])
    texts: list[Any] = servers if isinstance(servers, list) else [servers]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError("servers must be a URL or a list of URLs")
    files = []
    for key in ("ca_file", "token_file"):
        if not isinstance(text := document.get(key, ""), str):
            raise ValueError(f"{key} must be a path in quotes")
        files.append(directory / path if (path := _path(text.strip())) else None)
    return Profile(tuple(map(server_url, split_servers(texts))) or (DEFAULT_SERVER,), *files)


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
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with open(descriptor, "w", encoding="utf-8") as stream:
            stream.write(text)
            stream.flush()
            os.fsync(descriptor)
        os.chmod(temporary, 0o644)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def resolve(
    servers: str | Iterable[str] = (),
    *,
    token: str = "",
    token_file: str | os.PathLike[str] | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] = os.environ,
) -> Settings:
    """Return the connection settings. Each comes from the arguments, or else the environment, or else the profile.

    The profile's token is used only if every server is in the profile, and its CA file only if at least one is.

    Raises:
        InvalidServer: a server URL is invalid.
        InvalidProfile: the profile is invalid.
    """
    path = find(environ)
    profile = read(path) if path else Profile((DEFAULT_SERVER,))
    entries = split_servers(servers) or split_servers(environ.get(SERVER_VARIABLE, ""))
    urls = tuple(dict.fromkeys(_complete(entry, profile) for entry in entries)) or profile.servers
    foreign = [url for url in urls if url not in profile.servers]
    ca = _path(ca_file or environ.get(client_tls.CA_VARIABLE))
    if ca is None and len(foreign) < len(urls):
        ca = profile.ca_file
    for text, file in ((token, token_file), (environ.get(TOKEN_VARIABLE, ""), environ.get(TOKEN_FILE_VARIABLE))):
        if file:
            return Settings(urls, ca, _path(file))
        if text.strip():
            return Settings(urls, ca, token=text.strip())
    if profile.token_file is None:
        return Settings(urls, ca)
    if foreign:
        return Settings(urls, ca, token_note=f"no token was sent, because {foreign[0]} is not in the profile {path}")
    if not os.access(profile.token_file, os.R_OK):
        note = f"no token was sent, because this user cannot read {profile.token_file}, the token file of {path}"
        return Settings(urls, ca, token_note=note)
    return Settings(urls, ca, profile.token_file)


def _complete(entry: str, profile: Profile) -> str:
    """Return the URL of a server. Without a scheme, it is HTTPS if the profile lists the server that way."""
    url = server_url(entry)
    secure = url.replace("http://", "https://", 1)
    return secure if "://" not in entry and secure in profile.servers else url


def _path(text: str | os.PathLike[str] | None) -> Path | None:
    return Path(os.path.expanduser(text)) if text else None
