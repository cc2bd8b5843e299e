"""``discovery snapshot``: save the cluster's state to a file, inspect such a file, and restore it.

A *history* is a sequence of revisions with a random id. Each bootstrap or restore starts a new one.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final

import click
import msgspec

from discovery.cli.common import options, output
from discovery.cli.common.command import Group
from discovery.client.http import API, FAILOVER_STATUSES, Client, Response, Unreachable, with_query
from discovery.errors import CorruptData
from discovery.store.snapshot import backup
from discovery.store.snapshot.backup import Header
from discovery.system.backup_file import BLOCK_BYTES, publish, read_blocks

PATH: Final = API + "snapshot"
STALE_HINT: Final = "without a quorum, pass --stale to save this node's copy, which may lack the latest writes"

file_argument = click.argument("file", type=click.Path(dir_okay=False, path_type=Path))


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery snapshot save before-upgrade.snapshot
  discovery snapshot save last.snapshot --stale                # without a quorum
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
def save(file: Path, stale: bool, as_json: bool, servers: list[str], token: str, timeout_s: float) -> None:
    """Save the cluster's state to FILE.

    FILE is replaced atomically, and only after the download has been verified and synced to disk.
    """
    query = {"consistency": None if stale else "strong"}
    headers: list[Header] = []

    def read_body(stream: http.client.HTTPResponse) -> bytes:
        headers[:] = [_download(part, file, stream)]
        return b""

    try:
        with _temporary_file(file) as part:
            with Client(servers, token, timeout_s) as node:
                response = node.send("GET", with_query(PATH, query), read_body=read_body)
            unavailable = response.status in FAILOVER_STATUSES
            output.require_success(response, STALE_HINT if unavailable and not stale else "")
            with _local_errors(file):
                publish(Path(part.name), file)
    except (Unreachable, LocalFileError, CorruptData) as error:
        output.fail(str(error))
    _print_header(file, headers[0], as_json)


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


def _download(part: IO[bytes], file: Path, response: http.client.HTTPResponse) -> Header:
    """Download a snapshot into ``part`` and verify it.

    Start from the beginning: a previous server may have failed midway.
    """
    reader = backup.Reader()
    with _local_errors(file):
        part.seek(0)
        part.truncate()
    while data := response.read(BLOCK_BYTES):
        reader.push(data)
        with _local_errors(file):
            part.write(data)
    header = reader.finish()
    with _local_errors(file):
        part.flush()
        os.fsync(part.fileno())
    return header


@contextlib.contextmanager
def _local_errors(file: Path) -> Iterator[None]:
    """Convert OSError to LocalFileError, so that the client does not mistake it for a connection error."""
    try:
        yield
    except OSError as error:
        raise LocalFileError(f"{file}: {error.strerror or error}") from error


@snapshot.command("restore")
@file_argument
@click.option("--force", is_flag=True, help="Replace all data in a cluster that is not empty")
@options.client
def restore(file: Path, force: bool, as_json: bool, servers: list[str], token: str, timeout_s: float) -> None:
    """Restore FILE into a running cluster.

    The cluster must be empty unless --force is given.
    """
    header = _verify_file(file)
    try:
        with _local_errors(file):
            source = file.open("rb")
        with source, Client(servers, token, timeout_s) as node:
            response = _upload(node, source, force)
    except (Unreachable, LocalFileError) as error:
        output.fail(str(error))
    body = output.require_success(response).json()
    if as_json:
        output.print_json(body)
        return
    click.echo(
        f"restored revision {header.revision} of history {header.history}; "
        f"the cluster is now at revision {body['revision']} of history {body['history']}"
    )


def _upload(node: Client, source: Any, force: bool) -> Response:
    size = os.fstat(source.fileno()).st_size
    headers = {"Content-Length": str(size), "Idempotency-Key": uuid.uuid4().hex}
    return node.send("PUT", with_query(PATH, {"force": "true" if force else None}), source, headers)


@snapshot.command("inspect")
@file_argument
@click.option("--json", "as_json", is_flag=True, help="Print the result and errors as JSON")
def inspect(file: Path, as_json: bool) -> None:
    """Verify FILE and show what it contains.

    Does not connect to a server.
    """
    _print_header(file, _verify_file(file), as_json)


def _verify_file(file: Path) -> Header:
    """Verify a snapshot file and return its header. Exit with 1 if it is unreadable or corrupt."""
    reader = backup.Reader()
    try:
        with _local_errors(file):
            for data in read_blocks(file):
                reader.push(data)
        return reader.finish()
    except (LocalFileError, CorruptData) as error:
        text = str(error)
        output.fail(text if text.startswith(str(file)) else f"{file}: {text}")


def _print_header(file: Path, header: Header, as_json: bool) -> None:
    size = file.stat().st_size
    if as_json:
        output.print_json({"file": str(file), "bytes": size, "format": header.format, **msgspec.to_builtins(header)})
        return
    pairs: list[tuple[str, object]] = [
        ("file", f"{file}, {size:,} bytes, checksum valid"),
        ("format", f"{header.format}, written by {header.node} with version {header.version}"),
        ("taken", output.timestamp(header.time_ms / 1000)),
        ("zone", header.zone),
        ("history", header.history),
        ("revision", header.revision),
        ("serial", header.serial),
    ]
    click.echo(output.fields(pairs + [(name, count) for name, count in header.counts.items()]))
