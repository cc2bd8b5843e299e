"""Store metadata that exceeds the registry's limits, because Eureka has none. No I/O.

The pairs that do not fit become one JSON object, whose text is cut into the values of ``eureka.overflow.NN``.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final

import msgspec

from discovery.api.schema import codec
from discovery.base import limits

_PART: Final = "eureka.overflow."
_PART_CHARS: Final = limits.META_VALUE_CHARS_MAX


def _fits(key: str, value: str) -> bool:
    return 0 < len(key) <= limits.META_KEY_CHARS_MAX and len(value) <= limits.META_VALUE_CHARS_MAX


def _parts(pairs: Mapping[str, str]) -> dict[str, str]:
    text = msgspec.json.encode(pairs, order="sorted").decode() if pairs else ""
    starts = range(0, len(text), _PART_CHARS)
    return {f"{_PART}{number:02}": text[start : start + _PART_CHARS] for number, start in enumerate(starts)}


def pack(meta: Mapping[str, str], pinned: Container[str], field_of: Callable[[str], str] = str) -> dict[str, str]:
    """Return the metadata to store. The keys in ``pinned`` stay as they are.

    Raises:
        InvalidInput: it does not fit. The field is ``field_of`` the largest pair's key if that is most of the text.
    """
    fixed = {key: value for key, value in meta.items() if key in pinned}
    fitting = sorted((key, value) for key, value in meta.items() if key not in pinned and _fits(key, value))
    fitting.sort(key=lambda pair: len("".join(pair)))  # policies and filters select by short pairs, such as version=v2
    parts: dict[str, str] = {}
    # The parts take the room of further pairs, which can need further parts.
    while (room := limits.META_PAIRS_MAX - len(fixed) - len(parts)) >= 0:
        kept = fixed | dict(fitting[:room])
        parts = _parts({key: value for key, value in meta.items() if key not in kept})
        if len(kept) + len(parts) <= limits.META_PAIRS_MAX:
            return kept | parts
    chars_max = (limits.META_PAIRS_MAX - len(fixed)) * _PART_CHARS
    rule = f"must be at most {chars_max} characters as JSON, together with the instance's URLs"
    sizes = {key: len(key) + len(value) for key, value in meta.items()}
    largest = max(sizes, key=sizes.__getitem__)
    if sizes[largest] > sum(sizes.values()) / 2:
        field = field_of(largest[: limits.META_KEY_CHARS_MAX])
        codec.reject(field, f"has {sizes[largest]} characters, but all metadata {rule}")
    codec.reject("metadata", f"has {len(meta)} pairs, and {rule}")


def unpack(stored: Iterable[tuple[str, str]], pinned: Container[str]) -> dict[str, str]:
    """Reverse :func:`pack`. Any client can write parts through the native API, so invalid ones are ignored."""
    meta = dict(stored)
    keys = sorted(key for key in meta if key.startswith(_PART))
    if not keys:
        return meta
    text = "".join([meta.pop(key) for key in keys])
    try:
        pairs = msgspec.json.decode(text, type=dict[str, str])
    except msgspec.DecodeError:
        return meta
    return {key: value for key, value in pairs.items() if key not in pinned} | meta
