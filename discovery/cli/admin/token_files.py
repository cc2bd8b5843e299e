"""Put the new secret of a rotated token into the token files of this command and of the client profile."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from discovery.cli.common import output
from discovery.client import profile
from discovery.core import host_tokens, token_lifecycle
from discovery.system import backup_file, user_files


def update(token: Mapping[str, Any], servers: Sequence[str], own_file: Path | None) -> None:
    """Update the files that hold an old secret of a token, and exit with 1 if one cannot be written.

    Args:
        token: the response to the rotation.
        own_file: the file from which this command read its token.
    """
    name, hidden = token["name"], (profile.TOKEN_VARIABLE, profile.TOKEN_FILE_VARIABLE)
    environ = {variable: value for variable, value in os.environ.items() if variable not in hidden}
    files = [own_file] if token["is_own"] and own_file else []
    if (in_profile := profile.resolve(servers, environ=environ).token_file) and _holds(in_profile, name):
        files.append(in_profile)
    if token["is_own"] and not own_file:
        output.warn(f"${profile.TOKEN_VARIABLE} holds the old secret; set it to the new one before the overlap ends")
    if not files and not token["is_own"] and host_tokens.is_host_token(name, token["allow"]):
        base = "edge.token" if host_tokens.is_of_edge(name) else "operator.token"
        output.warn(
            f"a host that got {name} from `init` or `join` loses its access when the overlap ends; "
            f"write the new token to {base} in its configuration directory"
        )
    for file in dict.fromkeys(file.resolve() for file in files):
        try:
            _replace(file, token["token"])
        except OSError as error:
            output.fail(
                f"cannot write the new secret to {file}: {error.strerror}. The old secret keeps working",
                hint=f"put the printed token there, then run `discovery tokens extend {name} --overlap TIME`",
            )
        output.note(f"wrote the new secret to {file}")


def _holds(file: Path, name: str) -> bool:
    try:
        return token_lifecycle.name_of(user_files.read_token(file)) == name
    except user_files.InvalidFile:
        return False


def _replace(file: Path, text: str) -> None:
    """Replace a file atomically, keeping its owner and mode. Raises OSError."""
    before, temporary = file.stat(), file.with_name(f".{file.name}.{os.getpid()}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
            stream.write(f"{text}\n")
            stream.flush()
            os.fchown(stream.fileno(), before.st_uid, before.st_gid)
            os.fchmod(stream.fileno(), stat.S_IMODE(before.st_mode))
            os.fsync(stream.fileno())
        backup_file.publish(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)
