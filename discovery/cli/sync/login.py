"""The user and password options of the etcd and ZooKeeper syncs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from discovery import limits
from discovery.cli.common import options
from discovery.cli.common.command import Sections
from discovery.cli.sync.common import SOURCE_SECTION, Callback
from discovery.sync.engine.model import SourceUnavailable
from discovery.system import user_files

LOGIN_SECTION: Final[Sections] = {
    heading: (*(flag for flag in flags if flag != "--source-token-file"), "--source-user", "--source-password-file")
    for heading, flags in SOURCE_SECTION.items()
}
"""The help heading of a source that has passwords instead of tokens."""


def login_options(command: Callback) -> Callback:
    """Add ``--source-user`` and ``--source-password-file``."""
    user = click.option("--source-user", default="", metavar="NAME", help="User name for the source")
    password = click.option(
        "--source-password-file", type=options.UserPath(dir_okay=False, path_type=Path), metavar="FILE",
        help="File with the password of --source-user",
    )  # fmt: skip
    return user(password(command))


def login_source(user: str, file: Path | None, password: str = "") -> Callable[[], tuple[str, str] | None]:
    """Return a function that returns the user and the current content of ``file``, or else ``password``."""
    if ":" in user:
        raise click.UsageError("--source-user must be only a name; put the password in --source-password-file")
    if file is not None and not user:
        raise click.UsageError("--source-password-file requires --source-user")
    if user and file is None and not password:
        raise click.UsageError("--source-user requires --source-password-file")

    def login() -> tuple[str, str] | None:
        if file is None:
            return (user, password) if user else None
        try:
            text = user_files.read_text(file, max_bytes=limits.TOKEN_FILE_BYTES_MAX).strip()
        except user_files.InvalidFile as error:
            raise SourceUnavailable(f"--source-password-file {file} {error.reason}") from None
        if not text or "\n" in text:
            raise SourceUnavailable(f"--source-password-file {file} must contain one password and nothing else")
        return user, text

    try:
        login()
    except SourceUnavailable as error:
        raise click.UsageError(str(error)) from None
    return login
