"""Put the new secret of a rotated token into the token files of this command and of the client profile."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from discovery.access import host_tokens, token_lifecycle
from discovery.cli.common import options, output
from discovery.cli.setup.layout import Layout
from discovery.client import profile
from discovery.client.http import API, Client
from discovery.system import backup_file, user_files


def refuse_other_host(node: Client, name: str, servers: Sequence[str], own_file: Path | None) -> None:
    """Exit with 1 if ``init`` or ``join`` gave a token to another host, which a rotation would lock out."""
    for file in filter(None, (own_file, _profile_file(servers))):
        if _holds(file, name) and os.path.exists(Layout(file.parent, Path()).config):
            return
    if not any(host_tokens.is_host_token(name, rules) for rules in (host_tokens.EDGE_RULES, host_tokens.NODE_RULES)):
        return
    tokens = _get(node, "tokens?limit=10000")["tokens"]
    if not any(token["name"] == name and host_tokens.is_host_token(name, token["allow"]) for token in tokens):
        return
    if host_tokens.is_of_edge(name):
        how = "with an operator's token in --token-file"
    elif any(host_tokens.of_node(member["id"]) == name for member in _get(node, "cluster")["members"]):
        how = "as the user who set it up"
    else:  # a person's token
        return
    output.fail(
        f"cannot rotate {name} here: it belongs to another host, which would not get the new secret",
        hint=f"run this command on that host, {how}. To end the secret from here, run "
        f"`discovery tokens revoke {name}`, then repeat `discovery join` on that host",
    )


def _get(node: Client, target: str) -> Any:
    return output.require_success(options.send(node, "GET", API + target)).json()


def _profile_file(servers: Sequence[str]) -> Path | None:
    hidden = (profile.TOKEN_VARIABLE, profile.TOKEN_FILE_VARIABLE)
    environ = {variable: value for variable, value in os.environ.items() if variable not in hidden}
    return profile.resolve(servers, environ=environ).token_file


def update(token: Mapping[str, Any], servers: Sequence[str], own_file: Path | None) -> None:
    """Update the files that hold an old secret of a token, and exit with 1 if one cannot be written.

    Args:
        token: the response to the rotation.
        own_file: the file from which this command read its token.
    """
    name = token["name"]
    files = [own_file] if token["is_own"] and own_file else []
    if (in_profile := _profile_file(servers)) and _holds(in_profile, name):
        files.append(in_profile)
    if token["is_own"] and not own_file:
        output.warn(f"${profile.TOKEN_VARIABLE} holds the old secret; set it to the new one before the overlap ends")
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
