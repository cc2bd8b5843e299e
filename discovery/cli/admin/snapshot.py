"""``discovery snapshot``: save the cluster's state to a file, inspect such a file, and restore it.

A *history* is a sequence of revisions with a random id. Each bootstrap or restore starts a new one.
"""

import contextlib
import http.client
import io
import os
import shlex
import shutil
import sys
import tempfile
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO, BinaryIO, Final, NamedTuple, cast

import click
import msgspec
from click.core import ParameterSource

from discovery.api.schema.responses.snapshot import Restored
from discovery.base import limits
from discovery.base.errors import CorruptData
from discovery.base.system.atomic_file import publish
from discovery.base.system.user_files import BLOCK_BYTES, STDIN
from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import Group
from discovery.cli.common.progress import Progress
from discovery.cli.setup.layout import set_aside
from discovery.client import profile
from discovery.client.http import API, FAILOVER_STATUSES, TIMEOUT_S, Client, Response, Unreachable, with_query
from discovery.cluster.store.snapshot import backup, wrappers
from discovery.cluster.store.snapshot.backup import Header

PATH: Final = API + "snapshot"
STALE_HINT: Final = "without a quorum, pass --stale to save this node's copy, which may lack the latest writes"
UNKNOWN_HINT: Final = "`discovery snapshot undo HISTORY` returns to the history that a restore has replaced"
RESTORE_TIMEOUT_S: Final = limits.HTTP_RESTORE_S_MAX + TIMEOUT_S

file_argument = click.argument("file", type=options.UserPath(dir_okay=False, allow_dash=True, path_type=str))


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery snapshot save before-upgrade.snapshot
  discovery snapshot save last.snapshot --stale                # without a quorum
  discovery snapshot save - | gzip > backup.snapshot.gz
  discovery snapshot inspect before-upgrade.snapshot
  discovery snapshot restore before-upgrade.snapshot           # into an empty cluster
  discovery snapshot restore before-upgrade.snapshot --force   # replace all data""",
)
def snapshot() -> None:
    """Save, inspect and restore backups."""


class LocalFileError(Exception):
    """An error in a local file, as opposed to an error in the connection."""


@snapshot.command("save")
@file_argument
@click.option(
    "--stale", is_flag=True, help="Save the node's own copy, which may be out of date. Works without a quorum"
)
@options.client
def save(file: str, stale: bool, as_json: bool, client: Client) -> None:
    """Save the cluster's state to FILE.

    FILE is replaced only after the download has been verified and synced to disk. If it is a backup of a newer
    revision or of another history, or is compressed, it is kept as FILE.old.N; any other file is refused. If FILE is -,
    the verified backup is written to stdout and its description to stderr.
    """
    to_stdout = file == STDIN
    if to_stdout and sys.stdout.isatty():
        raise click.UsageError("stdout is a terminal, and a backup is binary: redirect it, or give a file name")
    target = Path(tempfile.gettempdir(), "discovery-snapshot") if to_stdout else Path(file)
    query = {"consistency": None if stale else "strong"}
    headers: list[Header] = []

    def read_body(stream: http.client.HTTPResponse) -> bytes:
        headers[:] = [_download(part, target, stream, progress)]
        return b""

    with output.failing_on(LocalFileError, CorruptData):
        if not to_stdout:
            _read_saved(target)  # refuse another file before the download
        with _temporary_file(target) as part:
            with Progress("saving") as progress:
                response = client.send("GET", with_query(PATH, query), read_body=read_body)
            unavailable = response.status in FAILOVER_STATUSES
            output.require_success(response, STALE_HINT if unavailable and not stale else "")
            size = part.tell()
            if to_stdout:
                os.unlink(part.name)  # a closed pipe may end the process
                part.seek(0)
                output.prepare_for_secret()
                shutil.copyfileobj(part, sys.stdout.buffer, BLOCK_BYTES)
                sys.stdout.buffer.flush()
            else:
                saved = _read_saved(target)  # only now, because another save may have finished meanwhile
                with _local_errors(target):
                    if saved is not None and (reason := _reason_to_keep(saved, headers[0], is_stale=stale)):
                        output.note(f"note: {file} {reason}, and is now {set_aside(target)}")
                    publish(Path(part.name), target)
    with contextlib.redirect_stdout(sys.stderr) if to_stdout else contextlib.nullcontext():
        _print_header(file, size, headers[0], as_json)


class _Saved(NamedTuple):
    """The backup that a save would replace. It has no ``header`` if that is unreadable."""

    header: Header | None
    is_wrapped: bool


def _read_saved(file: Path) -> _Saved | None:
    """Return the backup in a file, or ``None`` if there is no content. Raises LocalFileError for any other file."""
    refusal = LocalFileError(f"{file} exists and is not a backup; choose another name")
    reader = backup.Reader()
    with _local_errors(file):
        if not file.exists():
            return None
        if not file.is_file():
            raise refusal
        with file.open("rb") as source:
            start = source.read(len(backup.MAGIC))
            if not start:
                return None
            source.seek(0)
            with contextlib.suppress(CorruptData):
                for data in wrappers.unwrap(_blocks(source)):
                    reader.push(data)
                    if reader.header is not None:
                        break
    is_wrapped = start != backup.MAGIC
    if is_wrapped and reader.header is None:
        raise refusal
    return _Saved(reader.header, is_wrapped)


def _reason_to_keep(saved: _Saved, new: Header, *, is_stale: bool) -> str:
    """Return why a saved backup may have something that a new one lacks, or an empty string."""
    old = saved.header
    if old is None:
        return "had a header that this version cannot read"
    if old.history != new.history:
        return "had another history"
    if old.revision > new.revision:
        return f"had the newer revision {old.revision}"
    if is_stale and old.revision == new.revision and old.counts != new.counts:  # tokens change without a revision
        return "may have had later changes"
    return "was compressed or an archive" if saved.is_wrapped else ""


def _blocks(source: IO[bytes]) -> Iterator[bytes]:
    return iter(partial(source.read, BLOCK_BYTES), b"")


@contextlib.contextmanager
def _temporary_file(file: Path) -> Iterator[IO[bytes]]:
    """Yield a private, uniquely named file in the directory of ``file``. It is deleted afterwards unless renamed."""
    with _local_errors(file):
        part = tempfile.NamedTemporaryFile(  # noqa: SIM115 -- closed in the finally block
            dir=file.parent, prefix=f"{file.name}.", suffix=".part", delete=False
        )
    try:
        yield part
    finally:
        Path(part.name).unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # the data is already synced, or the error was already reported
            part.close()


def _download(part: IO[bytes], file: Path, response: http.client.HTTPResponse, progress: Progress) -> Header:
    """Download a snapshot into ``part`` and verify it.

    Start from the beginning: a previous server may have failed midway.
    """
    reader = backup.Reader()
    with _local_errors(file):
        part.seek(0)
        part.truncate()
    progress.done, progress.total = 0, response.length
    while data := response.read(BLOCK_BYTES):
        reader.push(data)
        progress.done += len(data)
        with _local_errors(file):
            part.write(data)
    header = reader.finish()
    with _local_errors(file):
        part.flush()
        os.fsync(part.fileno())
    return header


@contextlib.contextmanager
def _local_errors(file: Path | str) -> Iterator[None]:
    """Convert OSError to LocalFileError, so that the client does not mistake it for a connection error."""
    try:
        yield
    except OSError as error:
        raise LocalFileError(f"{file}: {error.strerror or error}") from error


@snapshot.command("restore")
@file_argument
@click.option("--force", is_flag=True, help="Replace all data in a cluster that is not empty")
@click.option(
    "--from-cluster",
    metavar="HISTORY",
    help="Accept another cluster's backup, if it has this history; `discovery snapshot inspect` shows it",
)
@options.client
def restore(file: str, force: bool, from_cluster: str | None, as_json: bool, client: Client) -> None:
    """Restore FILE into a running cluster.

    The cluster must be empty unless --force is given. The nodes first save the state that FILE replaces, and the
    command prints how to return to it. Without --timeout, it waits for up to an hour. FILE may be compressed, or an
    archive from /v1/snapshot. If it is -, the backup is read from stdin.
    """
    path = with_query(PATH, {"force": "true" if force else None, "from_cluster": from_cluster})
    with _open_verified(file) as (source, size), Progress("restoring", size) as progress:
        response = _send_once(client, path, cast(BinaryIO, _Upload(source, progress)), size)
    _print_restored(response, as_json)


@snapshot.command("undo")
@click.argument("history")
@options.client
def undo(history: str, as_json: bool, client: Client) -> None:
    """Return to the state that a restore has replaced.

    The restore prints this command, and `discovery audit --kind cluster` also names the HISTORY that it has replaced.
    Tokens that came with the backup stop working. Later changes of tokens are kept, and other later writes are lost.
    Like a restore, the command prints how to undo it.
    """
    with Progress("restoring"):
        response = _send_once(client, with_query(PATH, {"undo": history}), b"", 0)
    _print_restored(response, as_json)


def _send_once(client: Client, path: str, body: BinaryIO | bytes, size: int) -> Response:
    """Send a restore to one server after the other, but only until one may have applied it. Raises Unreachable."""
    has_timeout = click.get_current_context().get_parameter_source("timeout_s") is not ParameterSource.DEFAULT
    timeout_s = client.timeout_s if has_timeout else RESTORE_TIMEOUT_S
    headers = {"Content-Length": str(size), "Idempotency-Key": uuid.uuid4().hex}
    refusal: Response | None = None
    reasons = []
    for url in client.server_list.attempts():
        with Client(client.server_list, client.token, timeout_s, only=url) as server:
            try:
                refusal = server.send("PUT", path, body, headers)
            except Unreachable as error:
                if error.may_be_applied:
                    output.fail(str(error), hint=UNKNOWN_HINT)
                reasons.append(error.reason.partition("\n")[2])
                continue
        if refusal.may_be_applied or refusal.status not in FAILOVER_STATUSES:
            break
    if refusal is None:
        raise Unreachable("\n".join(["no server answered", *reasons]), "nothing was restored")
    return refusal


def _print_restored(response: Response, as_json: bool) -> None:
    output.require_success(response, UNKNOWN_HINT if response.may_be_applied else "")
    restored = decoding.decode(response, Restored)
    command = _undo_command(restored.undo) if restored.undo else None  # the response to a repetition may lack it
    if as_json:
        output.print_json(decoding.document(response) | {"undo_command": command})
        return
    click.echo(
        f"restored revision {restored.backup.revision} of history {restored.backup.history}; "
        f"the cluster is now at revision {restored.revision} of history {restored.history}"
    )
    output.warn_of_restored_tokens(restored.tokens_to_review)
    if command:
        click.echo(f"To return to the state that this has replaced, run:\n  {command}")


def _undo_command(history: str) -> str:
    """Return the command that undoes a restore. It has this one's connection, unless the usual profile gave that."""
    settings = options.connection_settings()
    words = ["discovery", "snapshot", "undo", history]
    if not _is_usual(settings):
        for url in settings.servers:
            words += ["--server", url]
        files = {"--ca-file": settings.ca_file, "--token-file": settings.token_file, "--jwt-file": settings.jwt_file}
        for flag, file in files.items():
            words += [flag, os.path.abspath(file)] if file else []
    return shlex.join(words)


def _is_usual(settings: profile.ConnectionSettings) -> bool:
    """Return whether a command would get these settings without any flag or variable of ours."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("DISCOVERY_")}
    try:
        return settings == profile.resolve(environ=environ)
    except ValueError:  # an invalid profile, which this command did not use
        return False


class _Upload(io.BufferedIOBase):
    """A file that reports its position as progress while it is sent."""

    def __init__(self, source: IO[bytes], progress: Progress) -> None:
        self._source = source
        self._progress = progress

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return self._source.seek(offset, whence)

    def read(self, size: int | None = -1, /) -> bytes:
        data = self._source.read(-1 if size is None else size)
        self._progress.done = self._source.tell()
        return data


@snapshot.command("inspect")
@file_argument
@options.json_flag
def inspect(file: str, as_json: bool) -> None:
    """Verify FILE and show what it contains.

    Does not connect to a server. FILE may be compressed, or an archive from /v1/snapshot. If it is -, the backup is
    read from stdin.
    """
    with _open_input(file) as source:
        size, header = _verify(source)
    _print_header(file, size, header, as_json)


@contextlib.contextmanager
def _open_input(file: str) -> Iterator[IO[bytes]]:
    """Yield a file or stdin. Exit with 1 if the block finds it unreadable or corrupt."""
    if file == STDIN and sys.stdin.isatty():
        raise click.UsageError("stdin is a terminal: redirect a backup into the command, or give a file name")
    name = "stdin" if file == STDIN else file
    with output.failing_on(LocalFileError), output.failing_on(CorruptData, prefix=f"{name}: "), _local_errors(name):
        if file == STDIN:
            yield sys.stdin.buffer
        else:
            with open(file, "rb") as source:
                yield source


@contextlib.contextmanager
def _open_verified(file: str) -> Iterator[tuple[IO[bytes], int]]:
    """Yield a verified backup as a seekable file without wrappers, and its size. Exit with 1 if that fails.

    A pipe or a wrapped backup is copied to a temporary file: it is read twice, and an older node takes no wrapper.
    """
    with contextlib.ExitStack() as stack:
        with _open_input(file) as source:
            if file != STDIN and _is_plain_file(source):
                _verify(source)
                plain: IO[bytes] = stack.enter_context(open(os.dup(source.fileno()), "rb"))
            else:
                plain = stack.enter_context(tempfile.TemporaryFile())
                _verify(source, copy=plain)
            size = plain.seek(0, os.SEEK_END)
            plain.seek(0)
        yield plain, size


def _is_plain_file(source: IO[bytes]) -> bool:
    return source.seekable() and os.pread(source.fileno(), len(backup.MAGIC), 0) == backup.MAGIC


def _verify(source: IO[bytes], copy: IO[bytes] | None = None) -> tuple[int, Header]:
    """Read a whole file, and return its size and the header of its backup. ``copy`` gets that without wrappers."""

    def counted_blocks() -> Iterator[bytes]:
        for block in _blocks(source):
            progress.done += len(block)
            yield block

    reader = backup.Reader()
    with Progress("verifying") as progress:
        for data in wrappers.unwrap(counted_blocks()):
            reader.push(data)
            if copy is not None:
                copy.write(data)
    return progress.done, reader.finish()


def _print_header(file: str, size: int, header: Header, as_json: bool) -> None:
    document = {"file": file, "bytes": size, "format": header.format, **msgspec.to_builtins(header)}
    pairs: list[tuple[str, object]] = [
        ("file", f"{file}, {size:,} bytes, checksum valid"),
        ("format", f"{header.format}, written by {header.node} with version {header.version}"),
        ("taken", output.timestamp(header.time_ms / 1000)),
        ("zone", header.zone),
        ("history", header.history),
        ("revision", header.revision),
        ("serial", header.serial),
    ]
    output.show(document, output.fields([*pairs, *header.counts.items()]), as_json)
