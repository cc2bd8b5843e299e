"""``discovery kv export`` and ``discovery kv import``: copy native or Consul keys to and from a file."""

import base64
import json
import os
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from http.client import HTTPResponse, IncompleteRead
from typing import Final

import click
import msgspec

from discovery.api.schema.responses.keys import Transacted
from discovery.base import limits
from discovery.base.reserved_keys import catalog_names, own_keys
from discovery.base.system import user_files
from discovery.base.text import counted, printable
from discovery.cli.common import decoding, options, output, targets
from discovery.cli.common.command import Command
from discovery.cli.common.progress import Progress
from discovery.cli.services import kv_file, kv_space
from discovery.cli.services.kv_file import Entry
from discovery.client import http
from discovery.client.problem import format_problem, format_reason
from discovery.client.protocol import OUTCOME_UNKNOWN
lazy from discovery.api.schema.responses.watch import WatchLine

_LINE_BYTES_MAX: Final = 2 * limits.CONSUL_STORED_VALUE_BYTES_MAX
_STALE_HINT: Final = "without a quorum, pass --stale to export the server's own copy"

Keys = dict[str, tuple[bytes, bool]]
"""The value of each key, and whether it has a lease."""


@click.command(cls=Command)
@click.argument("prefix", default="")
@kv_space.option
@click.option("--stale", is_flag=True, help="Export the server's own copy, which may be out of date. Needs no quorum")
@options.client
def export(prefix: str, consul: bool, stale: bool, as_json: bool, client: http.Client) -> None:
    """Print all keys, or those that start with PREFIX, as JSON.

    The format is that of `consul kv export`. The keys are those of one revision, even while clients write. Native keys
    with a lease are left out, because an import would make them permanent.
    """
    if consul:
        entries = _export_consul(prefix, stale, client)
    elif prefix.startswith(catalog_names.KV):
        raise click.UsageError(f"keys under {catalog_names.KV} belong to the Consul API; export them with --consul")
    elif kv_file.is_cluster_state(prefix):
        raise click.UsageError("that prefix has discovery's own keys; back them up with `discovery snapshot save`")
    else:
        keys = _read_keys(prefix, stale, client)
        native = {key: item for key, item in keys.items() if _is_native(prefix, key)}
        entries = [Entry(key, value) for key, (value, leased) in native.items() if not leased]
        if leased_count := len(native) - len(entries):
            output.note(f"note: left out {counted(leased_count, 'key')} with a lease")
        if consul_count := sum(key.startswith(catalog_names.KV) for key in keys):
            output.note(f"note: left out {counted(consul_count, 'Consul key')}; export Consul keys with --consul")
    if not entries:
        output.note(f"note: no {'Consul' if consul else 'native'} keys to export{'' if consul else '; see --consul'}")
    text = kv_file.dump(entries)
    if len(text) >= limits.KV_IMPORT_BYTES_MAX:  # JSON needs six bytes for a control character in a key
        output.fail("the export would be too large to import", hint="export one PREFIX at a time")
    click.echo(text)


def _is_native(prefix: str, key: str) -> bool:
    """Return whether an export of native keys has a key. Not every server leaves out the product's own keys."""
    if key.startswith(catalog_names.KV) or kv_file.is_cluster_state(key):
        return False
    return not own_keys.is_hidden_from(prefix, key)


def _export_consul(prefix: str, stale: bool, client: http.Client) -> list[Entry]:
    entries = []
    stored_prefix, *others = catalog_names.kv_prefixes(prefix)
    if others:
        stored_prefix = stored_prefix[: stored_prefix.rindex("/") + 1]  # they differ only in their last segment
    for stored, (value, _) in _read_keys(stored_prefix, stale, client).items():
        if (key := catalog_names.kv_name(stored)).startswith(prefix):
            entry = kv_space.entry(value)
            entries.append(Entry(key, entry.value, entry.flags))
    return entries


def _read_keys(prefix: str, stale: bool, client: http.Client) -> Keys:
    """Return the keys with a prefix at one revision.

    The pages of a list have different revisions, so this reads the start of a watch. A linearizable read comes first,
    after which the same server has every acknowledged write.
    """
    keys: Keys = {}

    def read_body(stream: HTTPResponse) -> bytes:
        keys.clear()
        read_until_synced(iter(lambda: stream.readline(_LINE_BYTES_MAX), b""), keys, progress)
        return b""

    with Progress("exporting", unit="keys") as progress:
        if not stale:
            query = {"prefix": "true", "limit": 1, "consistency": "strong"}
            response = client.get(http.with_query(targets.key_path(prefix), query))
            is_unavailable = response.status == HTTPStatus.SERVICE_UNAVAILABLE
            output.require_success(response, _STALE_HINT if is_unavailable else "")
            client = http.Client([response.server], client.token, client.timeout_s)
        path = http.with_query(http.API + "watch", {"key_prefix": prefix})
        hint = "nothing was printed; run the command again"
        with (
            output.failing_on(http.Unreachable, msgspec.DecodeError, prefix="the export was interrupted: ", hint=hint),
            client,
        ):
            output.require_success(client.send("GET", path, read_body=read_body))
    return keys


def read_until_synced(lines: Iterable[bytes], keys: Keys, progress: Progress) -> None:
    """Apply the lines of a watch to ``keys`` until they are complete. Raises IncompleteRead if the watch ends first."""
    for line in lines:
        if not line.endswith(b"\n"):
            break
        change = msgspec.json.decode(line, type=WatchLine)
        if change.kind == "synced":
            return
        if change.kind == "put" and change.key:
            keys[change.key] = base64.b64decode(change.value_base64 or ""), bool(change.lease)
        elif change.kind == "delete" and change.key:
            keys.pop(change.key, None)
        progress.done = len(keys)
    raise IncompleteRead(b"")


@click.command("import", cls=Command)
@click.argument("file")
@kv_space.option
@click.option("--prefix", metavar="PREFIX", help="Put PREFIX before every key, as in staging/")
@click.option("--overwrite", is_flag=True, help="Replace the values of existing keys")
@options.client
def import_(file: str, consul: bool, prefix: str | None, overwrite: bool, as_json: bool, client: http.Client) -> None:
    """Set the keys in a file from `kv export` or `consul kv export`.

    A FILE of - reads stdin. Nothing is written unless the whole file is valid. Without --overwrite, nothing is written
    if a key exists with another value. The keys are written in transactions of up to 128; if one fails, the import is
    safe to repeat.
    """
    file = file if os.path.exists(file) else file.removeprefix("@")  # Consul's spelling is @FILE
    try:
        text = user_files.read_text(file, stdin=True, max_bytes=limits.KV_IMPORT_BYTES_MAX)
        entries = kv_file.Import(text, prefix or "", consul)
    except user_files.InvalidFile as error:
        output.fail(str(error))
    except kv_file.InvalidExport as error:
        output.fail(printable(f"{'stdin' if file == user_files.STDIN else file}: {error}"), hint="nothing was written")
    for note in entries.notes():
        output.note(f"note: {note}")
    if not overwrite:
        _refuse_changes(client, entries, consul)
    with Progress("importing", len(entries), "keys") as progress:
        for batch in kv_file.batches(entries):
            hint = f"the first {progress.done} of {len(entries)} keys were written; the import is safe to repeat"
            with output.failing_on(http.Unreachable, hint=hint):
                response = _write(client, batch, consul)
            if not response.ok:
                output.fail(_describe_error(response, consul), hint=hint)
            progress.done += len(batch)
    if entries and not consul:
        output.note("note: Consul clients (/v1/kv) cannot see native keys; to import keys for them, pass --consul")
    noun = "Consul key" if consul else "native key"
    output.show({"imported": len(entries)}, f"imported {counted(len(entries), noun)}", as_json)


def _refuse_changes(client: http.Client, entries: kv_file.Import, consul: bool) -> None:
    """Exit with 1 if the import would replace a value."""
    changed: list[str] = []
    with Progress("comparing", len(entries), "keys") as progress:
        for batch in kv_file.batches(entries):
            changed += _changed_keys(client, batch, consul)
            progress.done += len(batch)
    if changed:
        output.fail(
            f"the import would replace the value of {counted(len(changed), 'key')}, starting with {changed[0]!r}",
            hint="nothing was written; check the file and --prefix, or add --overwrite",
        )


def _changed_keys(client: http.Client, batch: Sequence[Entry], consul: bool) -> list[str]:
    """Return the keys that exist with another value or other flags."""
    gets = [{"get": {"key": kv_space.stored(entry.key, consul)}} for entry in batch]
    # The client takes any transaction for a write, so only its reasons apply to this one.
    try:
        response = client.write("POST", http.API + "txn", {"then": gets})
    except http.Unreachable as error:
        output.fail(error.reason, hint="nothing was written")
    if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and len(batch) > 1:
        half = len(batch) // 2
        return _changed_keys(client, batch[:half], consul) + _changed_keys(client, batch[half:], consul)
    if not response.ok:
        output.fail(format_reason(response), hint="nothing was written")

    changed = []
    for entry, result in zip(batch, decoding.decode(response, Transacted).results, strict=True):
        for item in result.get.items if result.get else ():
            value, flags = base64.b64decode(item.value_base64), 0
            if consul:
                stored = kv_space.entry(value)
                value, flags = stored.value, stored.flags
            if (value, flags) != (entry.value, entry.flags):
                changed.append(entry.key)
    return changed


def _write(client: http.Client, batch: Sequence[Entry], consul: bool) -> http.Response:
    items = [(key, base64.b64encode(value).decode(), flags) for key, value, flags in batch]
    if consul:
        operations = [
            {"KV": {"Verb": "set", "Key": key, "Value": value, "Flags": flags}} for key, value, flags in items
        ]
        return client.send("PUT", "/v1/txn", json.dumps(operations).encode())
    puts = [{"put": {"key": key, "value_base64": value}} for key, value, _ in items]
    return client.write("POST", http.API + "txn", {"then": puts})


def _describe_error(response: http.Response, consul: bool) -> str:
    if not consul:
        return format_problem(response)
    text = response.body[:500].decode(errors="replace").strip()
    reason = f"{printable(text)} ({response.status} from {response.server})"
    return f"{OUTCOME_UNKNOWN}: {reason}" if response.may_be_applied else reason
