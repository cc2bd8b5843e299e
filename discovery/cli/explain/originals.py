"""Keep responses as the server has sent them, so that ``--json`` passes on the fields that no type knows. No I/O."""

import dataclasses
from collections.abc import Iterator, Mapping

import msgspec


class Originals:
    """The bodies that an explanation quotes. They are parsed a second time only for :meth:`document`."""

    def __init__(self) -> None:
        self._bodies: list[tuple[object, bytes]] = []
        self._copies: list[tuple[msgspec.Struct, msgspec.Struct, dict[str, object]]] = []

    def decode[Body](self, body: bytes, type: type[Body]) -> Body | None:
        """Return a body as ``type``, or ``None`` if it does not fit."""
        try:
            view = msgspec.json.decode(body, type=type)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return None
        self._bodies.append((view, body))
        return view

    def replace[View: msgspec.Struct](
        self, view: View, added: Mapping[str, object] = frozendict(), /, **changes: object
    ) -> View:
        """Return a changed copy of a part of a body, which keeps the unknown fields of that part.

        Never change a part itself. ``added`` has further fields that only the document gets.
        """
        copy = msgspec.structs.replace(view, **changes)
        self._copies.append((copy, view, {**changes, **added}))
        return copy

    def document(self, report: object) -> object:
        """Return a report as JSON values. Each part of a body in it has all the fields that the server has sent."""
        # Two equal views can differ in unknown fields, so go by identity. The lists above keep each ID in use.
        sent: dict[int, Mapping[str, object]] = {}
        for view, body in self._bodies:
            sent.update(_objects(view, msgspec.json.decode(body)))
        for copy, view, changes in self._copies:
            changed = {name: _to_json(value, sent) for name, value in changes.items()}
            sent[id(copy)] = {**sent[id(view)], **changed}
        return _to_json(report, sent)


def _objects(view: object, parsed: object) -> Iterator[tuple[int, Mapping[str, object]]]:
    """Yield the ID of each struct in a view, with the JSON object that it was decoded from."""
    if isinstance(view, msgspec.Struct) and isinstance(parsed, dict):
        yield id(view), parsed
        for name, value in msgspec.structs.asdict(view).items():
            if isinstance(part := parsed.get(name), dict | list):
                yield from _objects(value, part)
    elif isinstance(view, list | tuple) and isinstance(parsed, list):
        for value, part in zip(view, parsed, strict=True):
            yield from _objects(value, part)


def _to_json(value: object, sent: Mapping[int, object]) -> object:
    if isinstance(value, msgspec.Struct):
        return sent.get(id(value)) or msgspec.to_builtins(value)  # the command makes up some records itself
    if dataclasses.is_dataclass(value):
        return _to_json(vars(value), sent)
    if isinstance(value, dict):
        return {key: _to_json(each, sent) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(each, sent) for each in value]
    return value
