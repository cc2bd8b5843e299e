"""The ways in which editors save a file, none of which may change what the product reads from it."""

from collections.abc import Callable
from pathlib import Path

SAVED: dict[str, Callable[[str], str]] = {
    "crlf": lambda text: text.replace("\n", "\r\n"),
    "mark": lambda text: "\ufeff" + text,
    "whitespace": lambda text: "\n" + "".join(f" \t{line} \t\n" for line in text.splitlines()) + "\n\n",
    "no final newline": lambda text: text.rstrip("\n"),
    "all": lambda text: "\ufeff" + SAVED["crlf"](SAVED["whitespace"](text)),
}


def assert_same_result(
    path: Path, text: str, read: Callable[[Path], object], variant: str, encoding: str = "utf-8"
) -> None:
    """Assert that ``read`` gives the same result for a text, and for the text as saved in one of :data:`SAVED`."""
    path.write_bytes(text.encode())
    expected = read(path)
    assert expected
    path.write_bytes(SAVED[variant](text).encode(encoding))
    assert read(path) == expected
