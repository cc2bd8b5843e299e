"""``snapshot save | restore | inspect``: the whole state as a file, back into a cluster, and what is in a file."""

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
from discovery.client import http as client
from discovery.client.http import Client, Response, Unreachable
from discovery.errors import CorruptData
from discovery.store.snapshot import backup
from discovery.store.snapshot.backup import Header
from discovery.system.backup_file import BLOCK_BYTES, publish, read_blocks

PATH: Final = client.API + "snapshot"

file_argument = click.argument("file", type=click.Path(dir_okay=False, path_type=Path))


@click.group(
    epilog="""\b
Examples:
  discovery snapshot save before-upgrade.snapshot
  discovery snapshot save last.snapshot --stale --server http://10.0.0.2:8500     (no leader)
  discovery snapshot inspect before-upgrade.snapshot
  discovery snapshot restore before-upgrade.snapshot     (into a new, empty cluster)
  discovery snapshot restore before-upgrade.snapshot --force     (replaces all data)"""
)
def snapshot() -> None:
    """Back up the whole state, put it back, look into a file."""


class LocalFileError(Exception):
    """The file cannot be written here, whatever the server sends."""


@snapshot.command("save")
@file_argument
@click.option("--stale", is_flag=True, help="Take what the node has; needed when there is no leader")
@options.client
def save(file: Path, stale: bool, as_json: bool, servers: list[str], token: str, timeout_s: float) -> None:
    """Write the cluster's state to FILE: whole, checked and on the disk, or not at all."""
    query = {"consistency": None if stale else "strong"}
    taken: list[Header] = []

    def take(response: http.client.HTTPResponse) -> bytes:
        taken[:] = [_download(part, file, response)]
        return b""

    try:
        with _temporary_file(file) as part:
            with Client(servers, token, timeout_s) as node:
                answer = node.send("GET", client.with_query(PATH, query), read_body=take)
            output.require_success(answer)
            with _local_errors(file):
                publish(Path(part.name), file)
    except (Unreachable, LocalFileError, CorruptData) as problem:
        output.fail(str(problem))
    _print_header(file, taken[0], as_json)


@contextlib.contextmanager
def _temporary_file(file: Path) -> Iterator[IO[bytes]]:
    """A private file in the folder of ``file``, gone at the end unless it was renamed; another ``save`` has its own."""
    with _local_errors(file):
        part = tempfile.NamedTemporaryFile(  # noqa: SIM115 -- closed below, whatever comes
            dir=file.parent, prefix=f"{file.name}.", suffix=".part", delete=False
        )
    try:
        yield part
    finally:
        Path(part.name).unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # what counts was synced; of a full disk we know
            part.close()


def _download(part: IO[bytes], file: Path, response: http.client.HTTPResponse) -> Header:
    """Fill ``part``, which becomes ``file``, from its beginning: a server before may have broken off."""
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
    """Tell errors of this machine's files from those of the connection."""
    try:
        yield
    except OSError as problem:
        raise LocalFileError(f"{file}: {problem.strerror or problem}") from problem


@snapshot.command("restore")
@file_argument
@click.option("--force", is_flag=True, help="Replace all data in a cluster that is not empty")
@options.client
def restore(file: Path, force: bool, as_json: bool, servers: list[str], token: str, timeout_s: float) -> None:
    """Restore FILE into a running cluster, which must be empty unless --force is given."""
    header = _verify_file(file)
    try:
        with _local_errors(file):
            source = file.open("rb")
        with source, Client(servers, token, timeout_s) as node:
            answer = _upload(node, source, force)
    except (Unreachable, LocalFileError) as problem:
        output.fail(str(problem))
    body = output.require_success(answer).json()
    if as_json:
        output.print_json(body)
        return
    click.echo(
        f"restored revision {header.revision} of history {header.history}; "
        f"the cluster goes on at revision {body['revision']} of history {body['history']}"
    )


def _upload(node: Client, source: Any, force: bool) -> Response:
    size = os.fstat(source.fileno()).st_size
    headers = {"Content-Length": str(size), "Idempotency-Key": uuid.uuid4().hex}
    return node.send("PUT", client.with_query(PATH, {"force": "true" if force else None}), source, headers)


@snapshot.command("inspect")
@file_argument
@click.option("--json", "as_json", is_flag=True, help="Print JSON")
def inspect(file: Path, as_json: bool) -> None:
    """Say what FILE holds, after its checksum was found right; asks no server."""
    _print_header(file, _verify_file(file), as_json)


def _verify_file(file: Path) -> Header:
    """The header of a file that was read whole, or the end of the program."""
    reader = backup.Reader()
    try:
        with _local_errors(file):
            for data in read_blocks(file):
                reader.push(data)
        return reader.finish()
    except (LocalFileError, CorruptData) as problem:
        text = str(problem)
        output.fail(text if text.startswith(str(file)) else f"{file}: {text}")


def _print_header(file: Path, header: Header, as_json: bool) -> None:
    size = file.stat().st_size
    if as_json:
        output.print_json({"file": str(file), "bytes": size, "format": header.format, **msgspec.to_builtins(header)})
        return
    pairs: list[tuple[str, object]] = [
        ("file", f"{file}, {size:,} bytes, checksum right"),
        ("format", f"{header.format}, written by {header.node} with version {header.version}"),
        ("taken", output.timestamp(header.time_ms / 1000)),
        ("zone", header.zone),
        ("history", header.history),
        ("revision", header.revision),
        ("serial", header.serial),
    ]
    click.echo(output.fields(pairs + [(name, count) for name, count in header.counts.items()]))
