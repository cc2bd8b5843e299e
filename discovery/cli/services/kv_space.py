"""The two key spaces of the ``kv`` commands. A Consul key is read and written as the native key that stores it."""

import base64

import click

from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, kv_entry
from discovery.cli.common import decoding, output
lazy from discovery.api.schema.responses.keys import KeyView
lazy from discovery.api.schema.responses.watch import WatchLine

option = click.option("--consul", is_flag=True, help="Use the keys of the Consul API (/v1/kv) instead of native keys")


def stored(key: str, consul: bool, prefix: bool = False) -> str:
    """Return the native name of a key or a prefix."""
    if not consul:
        return key
    if not key and not prefix:
        raise click.UsageError("KEY must not be empty")
    return catalog_names.kv_prefixes(key)[0] if prefix else catalog_names.kv_key(key)


def entry(value: bytes) -> kv_entry.KVEntry:
    """Decode the stored value of a Consul key."""
    return kv_entry.read(KeyRecord(value, 0, 0, 0, 0))


def as_consul(item: KeyView | WatchLine, document: decoding.Document) -> decoding.Document:
    """Return the JSON of an item of a list or a watch with the name, value and flags that Consul clients see."""
    shown = dict(document)
    if item.key:
        shown["key"] = catalog_names.kv_name(item.key)
    if isinstance(item.value_base64, str):
        decoded = entry(base64.b64decode(item.value_base64))
        shown |= {"value_base64": base64.b64encode(decoded.value).decode(), "flags": decoded.flags}
    return shown


def note_if_stored_form(key: str, consul: bool) -> None:
    """Point out ``--consul`` to a user who addresses a Consul key by its native name."""
    if not consul and key.startswith(catalog_names.KV):
        name = catalog_names.kv_name(key)
        output.hint(f"this is the stored form of a Consul key, with its flags and lock; use --consul and {name!r}")
