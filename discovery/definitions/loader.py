"""Read a directory of definitions. Everything here blocks."""

from __future__ import annotations

import codecs
import json
import re
import stat
import subprocess
import sys
from pathlib import Path
from typing import Final

from discovery.api.agents.entries import Name
from discovery.definitions import consul_format, toml_format
from discovery.definitions.model import Definition, Directory, InvalidFile

SUFFIXES: Final = (".json", ".hcl", ".toml")
FILES_MAX: Final = 1_000
FILE_BYTES_MAX: Final = 512 * 1024
DEFINITIONS_MAX: Final = 1_000
HCL_TIMEOUT_S: Final = 60.0
HCL_COMMAND: Final = (sys.executable, "-P", "-m", "discovery.definitions.hcl")


def load(directory: Path, datacenter: str) -> Directory:
    """Read the files in the order of their names. An invalid file contributes only its error."""
    try:
        paths = sorted(path for path in directory.iterdir() if _is_definition(path))
    except OSError as error:
        return Directory(errors=(f"{directory}: cannot read the directory: {error.strerror}",))
    if len(paths) > FILES_MAX:
        return Directory(errors=(f"{directory}: has more than {FILES_MAX} files: combine them",))
    sources, errors = _read_all(paths)
    texts = _convert_to_json(sources, errors)
    definitions: list[Definition] = []
    ignored: set[str] = set()
    files: dict[Name, str] = {}
    for path, text in texts.items():
        try:
            found, other_keys = consul_format.parse(_decode_json(text), str(path), datacenter)
            if len(definitions) + len(found) > DEFINITIONS_MAX:
                raise InvalidFile(f"the directory has more than {DEFINITIONS_MAX} definitions")
            files |= _unique_names(found, files)
        except InvalidFile as error:
            errors[path] = str(error)
        except RecursionError:
            errors[path] = "is nested too deeply"
        else:
            definitions += found
            ignored.update(other_keys)
    return Directory(
        tuple(sorted(definitions, key=lambda definition: definition.name.kind != "service")),
        tuple(f"{path}: {error}" for path, error in sorted(_with_lines(errors, sources).items())),
        tuple(sorted(ignored)),
    )


def _is_definition(path: Path) -> bool:
    """Skip hidden files, such as the lock files of editors."""
    return path.suffix.lower() in SUFFIXES and not path.name.startswith(".") and not path.is_dir()


def _unique_names(definitions: list[Definition], earlier: dict[Name, str]) -> dict[Name, str]:
    files: dict[Name, str] = {}
    for definition in definitions:
        for name in sorted(definition.names, reverse=True):
            if file := earlier.get(name) or files.get(name):
                raise InvalidFile(f"{name} is already defined in {file}: give each its own id")
            files[name] = definition.file
    return files


def _with_lines(errors: dict[Path, str], sources: dict[Path, str]) -> dict[Path, str]:
    return {path: _line_prefix(error, sources.get(path, "")) + error for path, error in errors.items()}


def _line_prefix(error: str, source: str) -> str:
    """Return ``line N: `` for an error about a definition, if only one line sets its field, or else its ID or name.

    The parsers give a position only for syntax errors.
    """
    if re.search(r"\bline \d", error):
        return ""
    field = re.search(r'"(\w+)"|Invalid (\w+):|: (\w+) must ', error)
    label = re.match(r"(?:service|check) '([^']+)'", error)
    patterns = [rf'\b{"_?".join(field[field.lastindex or 0].replace("_", ""))}"?\s*[=:{{]'] if field else []
    patterns += [rf'\b(?:id|name)"?\s*[=:]\s*["\']\s*{re.escape(label[1])}\s*["\']'] if label else []
    for pattern in patterns:
        lines = [number for number, line in enumerate(source.split("\n"), 1) if re.search(pattern, line, re.I)]
        if len(lines) == 1:
            return f"line {lines[0]}: "
    return ""


def _read_all(paths: list[Path]) -> tuple[dict[Path, str], dict[Path, str]]:
    """Return the content of the readable files, and the errors of the others."""
    texts, errors = {}, {}
    for path in paths:
        try:
            texts[path] = _read(path)
        except OSError as error:
            errors[path] = f"cannot read the file: {error.strerror}"
        except InvalidFile as error:
            errors[path] = str(error)
    return texts, errors


def _convert_to_json(sources: dict[Path, str], errors: dict[Path, str]) -> dict[Path, str]:
    """Return the content of the files as Consul's JSON. Those with a syntax error go to ``errors`` instead."""
    texts = dict(sources)
    for path in (path for path in sources if path.suffix.lower() == ".toml"):
        try:
            texts[path] = json.dumps(toml_format.convert(texts[path]), default=str)  # TOML also has dates
        except InvalidFile as error:
            errors[path] = str(error)
        except RecursionError:
            errors[path] = "is nested too deeply"
    hcl = [path for path in texts if path.suffix.lower() == ".hcl" and not texts[path].lstrip().startswith("{")]
    for path, result in zip(hcl, _convert_hcl([texts[path] for path in hcl]), strict=True):
        if "json" in result:
            texts[path] = result["json"]
        else:
            errors[path] = result["error"]
    return {path: text for path, text in texts.items() if path not in errors}


def _read(path: Path) -> str:
    if not stat.S_ISREG(path.stat().st_mode):
        raise InvalidFile("is not a regular file")
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise InvalidFile(f"is larger than {FILE_BYTES_MAX} bytes: split it")
    try:
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise InvalidFile(f"line {line}: invalid encoding: save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _decode_json(text: str) -> object:
    try:
        document = json.loads(text, object_pairs_hook=consul_format.Pairs)
        json.dumps(document, ensure_ascii=False, allow_nan=False).encode()
    except json.JSONDecodeError as error:
        raise InvalidFile(f"line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None
    except ValueError:
        raise InvalidFile("contains a number that is out of range, or an unpaired surrogate") from None
    return document


def _convert_hcl(texts: list[str]) -> list[dict[str, str]]:
    """Run :mod:`.hcl` on the texts, if there are any."""
    if not texts:
        return []
    try:
        child = subprocess.run(  # noqa: S603
            HCL_COMMAND, input=json.dumps(texts).encode(), capture_output=True, timeout=HCL_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        reason = f"timed out after {HCL_TIMEOUT_S:g} s"
    except OSError as error:
        reason = str(error)
    else:
        if child.returncode == 0:
            return list(json.loads(child.stdout))
        reason = child.stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"exit code {child.returncode}"
    return [{"error": f"cannot run the HCL parser ({reason}): install python-hcl2, or use JSON"}] * len(texts)
