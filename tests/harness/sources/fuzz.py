"""Damage a JSON record in the ways that a faulty writer might."""

import json
import random
from typing import Any, Final

_VALUES: Final[tuple[Any, ...]] = (
    None, True, False, -1, 0, 65_536, 2**32 - 1, 2**70, 1.5, float("nan"), "", "80", "[]", "[::1]", "0.0.0.0",  # noqa: S104
    "Host.Example.", "::ffff:10.0.0.1", "\0\x1b", "\ud800", "İ" * 1000, "x" * 2000, [], [1], {}, {"": ""},
    {"k" * 200: "v"}, {f"p{number}": {"host": "10.0.0.1", "port": 1} for number in range(80)},
    {f"k{number}": number for number in range(80)},
)  # fmt: skip


def mutated(rng: random.Random, record: dict[str, Any]) -> bytes:
    """Return the record with some values replaced, and sometimes with damaged bytes."""
    data = bytearray(json.dumps(_replaced(rng, record)).encode())
    if rng.random() < 0.2:
        start = rng.randrange(len(data))
        data[start : start + rng.randrange(4)] = rng.choice((rng.randbytes(rng.randrange(4)), b"[" * 20_000))
    return bytes(data)


def _replaced(rng: random.Random, value: Any) -> Any:
    if rng.random() < 0.1:
        return rng.choice(_VALUES)
    if isinstance(value, dict):
        return {key: _replaced(rng, item) for key, item in value.items() if rng.random() < 0.95}
    return value
