"""Read a directory of definitions. Everything here blocks."""

import contextlib
import json
import os
import re
import stat
from itertools import islice
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.system import user_files
from discovery.host.agent.files import assembly, consul_format, hcl, toml_format
from discovery.host.agent.files.model import ANY_SERVICE, DEFINITIONS_MAX, TOO_DEEP, Directory, File, InvalidFile

SUFFIXES: Final = (".json", ".hcl", ".toml")
FILES_MAX: Final = 1_000
FILE_BYTES_MAX: Final = 512 * 1024
_MENTION: Final = re.compile(
    r"""\b(?:(serv[\w-]{0,8}(?:id|name)(?<!server_name)|service)|id|name)["']?\s*+[=:]\s*+"""
    r"""(?:["'“”]\s*+([^"'“”\n]++)|(\w[\w.-]*+))""",
    re.I,
)
_SERVICE_KEY: Final = re.compile(r"""\bservices?["\s=:]*+[{\[\]]""", re.I)
_CHECK_KEY: Final = re.compile(r"""\bchecks?["\s=:]*+[{\[\]]""", re.I)


def load(directory: Path, datacenter: str) -> Directory:
    """Return what the files define on their own, without last good definitions from an earlier reading."""
    return assembly.assemble(read(directory, datacenter), (), {})


def definition_files(directory: Path) -> list[str]:
    """Return the files to read, in order, without hidden ones such as the lock files of editors. Raises OSError."""
    with os.scandir(directory) as entries:
        named = (item for item in entries if item.name.lower().endswith(SUFFIXES) and not item.name.startswith("."))
        return sorted(item.path for item in named if not _is_directory(item))


def _is_directory(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry leads to a directory. Only a symbolic link costs a system call."""
    return os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()


def read(directory: Path, datacenter: str) -> dict[str, File]:
    """Return the files by path. If they cannot be listed, the only entry has that error, under the directory's path."""
    try:
        paths = definition_files(directory)
    except OSError as error:
        return _unlisted(directory, f"cannot read the directory: {error.strerror}")
    if len(paths) > FILES_MAX:
        return _unlisted(directory, f"has more than {FILES_MAX} files: combine them")
    files = {}
    room = DEFINITIONS_MAX
    for path in map(Path, paths):
        file = files[str(path)] = _read_file(path, datacenter, room)
        room -= len(file.definitions)
    return files


def _unlisted(directory: Path, error: str) -> dict[str, File]:
    return {str(directory): File(error=error, is_usable=False, is_directory=True)}


def _read_file(path: Path, datacenter: str, room: int) -> File:
    text = ""
    try:
        text = _read_text(path)
        if not text.strip():
            return File(is_usable=False, is_empty=True)
        file = consul_format.parse(_decode_json(_as_json(text, path)), str(path), datacenter)
        if len(file.definitions) > room:
            raise InvalidFile(f"the directory has more than {DEFINITIONS_MAX} definitions")
    except InvalidFile as error:
        return _invalid(path, str(error), text)
    return replace(file, size=len(text))


def _invalid(path: Path, error: str, text: str) -> File:
    """Describe an invalid file. It cannot be parsed, so search its text for the services and checks that it names."""
    prefix = _line_prefix(error, text)
    if not text:
        with contextlib.suppress(InvalidFile):
            text = _read_text(path, errors="replace")
    found = [(key.lower(), (quoted or bare).strip()) for key, quoted, bare in _MENTION.findall(text)]
    service = _SERVICE_KEY.search(text)
    before_services = text[: service.start()] if service else text
    has_check = not text or error.startswith("check ") or bool(_CHECK_KEY.search(before_services))
    checked = {value for key, value in found if key.endswith("id") or (key and has_check)}
    if has_check and not checked:
        checked = {ANY_SERVICE}
    return File(
        size=len(text),
        error=prefix + error,
        is_usable=False,
        mentions=frozenset(value for key, value in found if not key),
        checked=frozenset(checked),
        has_service=bool(service),
    )


def _read_text(path: Path, errors: str = "strict") -> str:
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            raise InvalidFile("is not a regular file")
        return user_files.read_text(path, max_bytes=FILE_BYTES_MAX, errors=errors)
    except OSError as error:
        raise InvalidFile(f"cannot be read: {error.strerror}") from None
    except user_files.InvalidFile as error:
        raise InvalidFile(error.rule if error.line is None else f"line {error.line}: {error.rule}") from None


def _as_json(text: str, path: Path) -> str:
    """Return the content of a file as Consul's JSON. As in Consul, an HCL file may already be that."""
    suffix = path.suffix.lower()
    if suffix == ".toml":
        return json.dumps(toml_format.convert(text), default=str)  # TOML also has dates
    try:
        return text if suffix == ".json" or text.lstrip().startswith("{") else hcl.to_json(text)
    except ValueError as error:
        raise InvalidFile(str(error)) from None


def _decode_json(text: str) -> object:
    try:
        document = json.loads(text, object_pairs_hook=consul_format.Pairs)
        _require_shallow(document)
        json.dumps(document, ensure_ascii=False, allow_nan=False).encode()
    except json.JSONDecodeError as error:
        raise InvalidFile(f"line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None
    except ValueError:
        raise InvalidFile("contains a number that is out of range, or an unpaired surrogate") from None
    except RecursionError:
        raise InvalidFile(TOO_DEEP) from None
    return document


def _require_shallow(document: object) -> None:
    level = [document]
    for _ in range(limits.FILE_DEPTH_MAX):
        items = (item for value in level if isinstance(value, list) for item in value)
        level = [item[1] if isinstance(item, tuple) else item for item in items]
    if any(isinstance(value, list) for value in level):
        raise InvalidFile(TOO_DEEP)


def _line_prefix(error: str, source: str) -> str:
    """Return ``line N: `` for an error about a definition, if only one line sets its field, or else its ID or name.

    The parsers give a position only for syntax errors.
    """
    if re.search(r"\bline \d", error):
        return ""
    field = re.search(r'"(\w+)"|Invalid (\w+):|: (\w+) must ', error)
    label = re.match(r"(?:service|check) '([^']+)'", error)
    patterns = []
    if field:
        letters = field[field.lastindex or 0].replace("_", "")
        any_spelling = "_?".join(letters)  # such as ServiceID and service_id
        patterns.append(rf'\b{any_spelling}"?\s*[=:{{]')
    if label:
        patterns.append(rf'\b(?:id|name)"?\s*[=:]\s*["\']\s*{re.escape(label[1])}\s*["\']')
    for pattern in patterns:
        found = list(islice(re.finditer(pattern, source, re.I), 2))
        if len(found) == 1:
            line = source.count("\n", 0, found[0].start()) + 1
            return f"line {line}: "
    return ""
