"""The response types for keys and transactions."""

import msgspec
from msgspec import UNSET, UnsetType


class KeyView(msgspec.Struct, gc=False):
    """A key with its value. With ``?value_bytes=``, it has the start of the value and its full ``size`` in bytes."""

    key: str
    value_base64: str
    revision: int
    create_revision: int
    version: int
    lease: str | None
    size: int | UnsetType = UNSET


class Keys(msgspec.Struct, gc=False):
    """A page of keys with their values. ``folders`` is present with ``?folders=true``."""

    items: list[KeyView]
    revision: int
    next: str | UnsetType = UNSET
    folders: list[str] | UnsetType = UNSET


class Revision(msgspec.Struct, gc=False):
    """The revision of a write."""

    revision: int


class Deleted(msgspec.Struct, gc=False):
    """The number of deleted keys. ``more`` is present if the request had a limit."""

    deleted: int
    revision: int
    more: bool | UnsetType = UNSET


class GetResult(msgspec.Struct, gc=False):
    """The keys that a ``get`` has found."""

    items: list[KeyView]


class DeleteResult(msgspec.Struct, gc=False):
    """The number of keys that a ``delete`` has removed."""

    deleted: int


class OperationResult(msgspec.Struct, gc=False):
    """The result of one operation of a transaction. Only the field with the operation's name is present."""

    get: GetResult | UnsetType = UNSET
    put: Revision | UnsetType = UNSET
    delete: DeleteResult | UnsetType = UNSET


class Transacted(msgspec.Struct, gc=False):
    """The result of a transaction. Each result is an object with the operation's name as its key."""

    succeeded: bool
    results: list[OperationResult]
    revision: int
