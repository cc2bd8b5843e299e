"""``discovery kv``: read and write the key-value store."""

import base64
import contextlib
import os
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

import click
import msgspec

from discovery.api.schema.responses.keys import Deleted, Keys, KeyView, Revision
from discovery.base import limits
from discovery.base.reserved_keys import catalog_names, core_keys, kv_entry, own_keys
from discovery.base.system import user_files
from discovery.base.text import counted
from discovery.cli.common import confirmation, decoding, options, output
from discovery.cli.common.command import Group, as_usage_error
from discovery.cli.common.targets import key_path
from discovery.cli.services import kv_space, kv_transfer
from discovery.client import http

_TOO_MANY_KEYS: Final = 413
ATTEMPTS_MAX: Final = 10
LISTED_MAX: Final = 20  # keys, before a question
VALUE_CHARS_MAX: Final = 60  # in a table


@click.group(
    cls=Group,
    commands=[kv_transfer.export, kv_transfer.import_],
    epilog="""\b
Examples:
  discovery kv put config/color blue
  discovery kv put config/logo --file logo.png --if-revision 0   # only if the key is new
  discovery kv get config/color
  discovery kv list config/
  discovery kv get --consul config/color   # the key that Consul clients see
  discovery kv delete config/ --prefix
  discovery kv export config/ > config.json
  discovery kv import config.json""",
)
def kv() -> None:
    """Read and write the key-value store."""


@kv.command("get")
@click.argument("key")
@kv_space.option
@options.consistency
@options.client
def get(key: str, consul: bool, consistency: str | None, as_json: bool, client: http.Client) -> None:
    """Print the value of KEY.

    The value is written to stdout unchanged. With --json, it is base64-encoded and accompanied by its revision, version
    and lease.
    """
    response = client.get(http.with_query(key_path(kv_space.stored(key, consul)), {"consistency": consistency}))
    is_missing = response.status == HTTPStatus.NOT_FOUND
    output.require_success(response, _other_space(key, consul, False, client) if is_missing else "")
    kv_space.note_if_stored_form(key, consul)
    if not as_json:
        click.echo(kv_space.entry(response.body).value if consul else response.body, nl=False)
        return
    item = KeyView(
        key=key,
        value_base64=base64.b64encode(response.body).decode(),
        revision=int(response.headers["x-key-revision"]),
        create_revision=int(response.headers["x-key-create-revision"]),
        version=int(response.headers["x-key-version"]),
        lease=response.headers.get("x-key-lease") or None,
    )
    document = msgspec.to_builtins(item)
    output.print_json(kv_space.as_consul(item, document) | {"key": key} if consul else document)


def _other_space(key: str, consul: bool, prefix: bool, client: http.Client) -> str:
    """Return a hint if the key space that the user did not choose has the key or the prefix."""
    if not _exists(key, not consul, prefix, client):
        return ""
    return "a native key matches; omit --consul" if consul else "a Consul key matches; add --consul"


def _exists(key: str, consul: bool, prefix: bool, client: http.Client) -> bool:
    path = key_path(kv_space.stored(key, consul, prefix)) + ("?prefix=true&limit=1" if prefix else "")
    with contextlib.suppress(http.Unreachable):
        response = client.get(path)
        return response.ok and (not prefix or bool(decoding.decode(response, Keys).items))
    return False


def _why_no_match(key: str, consul: bool, prefix: bool, client: http.Client) -> str:
    """Return a hint for a deletion or a list that has found no key."""
    if hint := _other_space(key, consul, prefix, client):
        return hint
    if key.endswith("*"):
        return "* is no wildcard here; leave it out" + ("" if prefix else ", and add --prefix")
    folder = key.removesuffix("/") + "/"
    if not prefix and _exists(folder, consul, True, client):
        return f"there are keys below {folder!r}; to delete them, name that folder and add --prefix"
    return ""


@kv.command("put")
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", "source", metavar="FILE", help="Read the value from FILE; - means stdin")
@click.option("--lease", metavar="ID", help="Delete the key when this lease ends")
@kv_space.option
@options.if_revision
@options.client
def put(
    key: str,
    value: str | None,
    source: str | None,
    lease: str | None,
    consul: bool,
    if_revision: int | None,
    as_json: bool,
    client: http.Client,
) -> None:
    """Set KEY to VALUE or to the contents of a file.

    A VALUE of - reads stdin. The bytes are stored unchanged, including a final newline. For an empty value, use --file
    /dev/null. A Consul key keeps its flags and its lock.
    """
    if (value is None) == (source is None):
        raise click.UsageError("give either a VALUE or --file")
    if consul and lease:
        raise click.UsageError("--lease does not apply to a Consul key")
    data = os.fsencode(value or "")
    if source is not None or value == user_files.STDIN:
        with as_usage_error(user_files.InvalidFile):
            data = user_files.read_bytes(user_files.STDIN if source is None else source, stdin=True)
    path = key_path(kv_space.stored(key, consul))
    if consul:
        response = _put_consul(client, path, data, if_revision)
    else:
        query = {"lease": lease, "if_revision": if_revision}
        response = client.write("PUT", http.with_query(path, query), data)
    body, document = decoding.decode_both(output.require_success(response), Revision)
    kv_space.note_if_stored_form(key, consul)
    output.show(document, f"revision {body.revision}", as_json)


def _put_consul(client: http.Client, path: str, value: bytes, if_revision: int | None) -> http.Response:
    """Replace the value with compare-and-swap, so that a concurrent change of the flags or the lock is not undone."""
    if len(value) > limits.CONSUL_VALUE_BYTES_MAX:
        output.fail(f"the value must be at most {limits.CONSUL_VALUE_BYTES_MAX} bytes")
    for _ in range(ATTEMPTS_MAX if if_revision is None else 1):
        current = client.get(f"{path}?consistency=strong")
        if current.status == HTTPStatus.FORBIDDEN:  # the refusal of the write names the rule that allows both
            data = kv_entry.written(kv_space.entry(b""), value, 0).encoded()
            return client.write("PUT", f"{path}?if_revision=0", data)
        old = kv_space.entry(b"" if current.status == HTTPStatus.NOT_FOUND else output.require_success(current).body)
        revision = current.headers.get("x-key-revision", 0) if if_revision is None else if_revision
        data = kv_entry.written(old, value, old.flags).encoded()
        response = client.write("PUT", f"{path}?if_revision={revision}", data)
        if response.status != HTTPStatus.PRECONDITION_FAILED:
            break
    return response


@kv.command("delete")
@click.argument("key", required=False)
@click.option("--prefix", is_flag=True, help="Delete every key that starts with KEY")
@click.option("--all", "delete_all", is_flag=True, help="Delete all keys of both APIs, or with --consul only Consul's")
@options.yes
@kv_space.option
@options.if_revision
@options.client
def delete(
    key: str | None,
    prefix: bool,
    delete_all: bool,
    yes: bool,
    consul: bool,
    if_revision: int | None,
    as_json: bool,
    client: http.Client,
) -> None:
    """Delete KEY, the keys with a prefix, or all keys.

    Also succeeds if the key does not exist. A very large number of keys is deleted in several transactions. --prefix
    and --all list the keys and ask, so a script needs --yes. The prefix /, and one such as con that covers the stored
    Consul keys, need --all too. The keys in which discovery keeps its own state stay, unless KEY names their prefix.
    """
    _check_scope(key, prefix, consul, delete_all)
    key = key or ""
    prefix = prefix or delete_all
    stored = kv_space.stored(key, consul, prefix)
    if prefix and not yes:
        _confirm(key, stored, consul, client)
    scope = {
        "prefix": "true" if prefix else None,
        "all": "true" if delete_all else None,  # the server also refuses a wide prefix without it
    }
    response = client.write("DELETE", http.with_query(key_path(stored), {**scope, "if_revision": if_revision}))
    if response.status == _TOO_MANY_KEYS:
        body, document = _delete_in_batches(stored, scope, client)
    else:
        body, document = decoding.decode_both(output.require_success(response), Deleted)
    output.show(document, f"deleted {body.deleted}, revision {body.revision}", as_json)
    if not body.deleted and (hint := _why_no_match(key, consul, prefix, client)):
        output.hint(hint)
    if prefix and _lists_more_than_it_deletes(stored):
        output.hint("discovery's own keys stay, unless the prefix names their kind (docs/reference/api.md#own-keys)")


def _check_scope(key: str | None, prefix: bool, consul: bool, delete_all: bool) -> None:
    """Raise UsageError unless the arguments say either which keys to delete, or that all are meant."""
    if key == "" or (key is None and not delete_all):
        raise click.UsageError("KEY is empty or missing; to delete all keys, give --all and no KEY")
    if key is None:
        return
    danger = ""
    if prefix and not key.strip("/"):
        danger = f"the prefix {key!r} is what an unset variable leaves of a folder"
    elif prefix and not consul and core_keys.covers_consul_kv(key):
        danger = f"the prefix {key!r} also covers all Consul keys, which are stored under {catalog_names.KV}"
    if danger and not delete_all:
        raise click.UsageError(f"{danger}; use a longer one, or add --all")
    if delete_all and not danger:
        raise click.UsageError("give either KEY or --all")


def _lists_more_than_it_deletes(prefix: str) -> bool:
    return own_keys.spared_by(prefix) != own_keys.hidden_from(prefix)


def _confirm(prefix: str, stored: str, consul: bool, client: http.Client) -> None:
    """List the keys with a prefix, and exit with 1 unless the user agrees to delete them.

    It also asks if there are none, so that a script without --yes fails in its first test.
    """
    query = {"prefix": "true", "limit": limits.LIST_LIMIT_MAX, "consistency": "strong", "value_bytes": 0}
    pages = decoding.pages(lambda after: decoding.read(client, key_path(stored), Keys, after=after, **query))
    spared = own_keys.spared_by(stored)
    keys = [item.key for page in pages for item in page.items if own_keys.find(item.key) not in spared]
    client.close()  # a firewall may drop the idle connection while the user decides

    effects = [f"  {catalog_names.kv_name(key) if consul else key}" for key in keys[:LISTED_MAX]]
    if len(keys) > LISTED_MAX:
        effects.append(f"  and {len(keys) - LISTED_MAX} more")
    if records := sum(own_keys.find(key) is not None for key in keys):
        effects.append(f"{records} of these keys hold the state of discovery itself.")

    amount = counted(len(keys), "key")
    if of_consul := sum(key.startswith(catalog_names.KV) for key in keys):
        amount += f" ({of_consul} of Consul)"
    action = f"delete {amount} with the prefix {prefix!r}" if prefix else f"delete all {amount}"
    confirmation.ask(effects, action)


def _delete_in_batches(prefix: str, scope: Mapping[str, object], client: http.Client) -> decoding.Decoded[Deleted]:
    """Delete a prefix that has too many keys for one transaction."""
    path = http.with_query(key_path(prefix), {**scope, "limit": limits.DELETIONS_PER_COMMAND_MAX})
    deleted = 0
    while True:
        body, document = decoding.decode_both(decoding.write(client, "DELETE", path), Deleted)
        deleted += body.deleted
        if not body.more:
            document.pop("more", None)
            return decoding.Decoded(Deleted(deleted, body.revision), document | {"deleted": deleted})


@kv.command("list")
@click.argument("prefix", default="")
@kv_space.option
@options.paging
@options.consistency
@options.client
def list_(prefix: str, consul: bool, after: str | None, as_json: bool, client: http.Client, **query: Any) -> None:
    """List all keys, or those that start with PREFIX."""
    after = after and kv_space.stored(after, consul)
    path = key_path(kv_space.stored(prefix, consul, prefix=True))
    body, document = decoding.decode_both(decoding.get(client, path, prefix="true", after=after, **query), Keys)
    if consul:
        document["items"] = list(map(kv_space.as_consul, body.items, decoding.entries(document, "items"), strict=True))
        if body.next:
            document["next"] = catalog_names.kv_name(body.next)
        body = msgspec.convert(document, Keys)
    if as_json:
        output.print_json(document)
        return
    rows = [
        (item.key, _format_value(item.value_base64), item.revision, item.version, item.lease) for item in body.items
    ]
    click.echo(output.table(("KEY", "VALUE", "REVISION", "VERSION", "LEASE"), rows))
    if not rows and not after and (hint := _why_no_match(prefix, consul, True, client)):
        output.hint(hint)
    output.note_next_page(body.next)


def _format_value(value_base64: str) -> str:
    """Format a value for a table: truncated text, or its size if it is not UTF-8."""
    data = base64.b64decode(value_base64)
    try:
        return output.shortened(data.decode(), VALUE_CHARS_MAX)
    except UnicodeDecodeError:
        return f"({len(data)} bytes)"
