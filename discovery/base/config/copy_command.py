"""The grammar of ``backup.copy_command``. No I/O.

The text is split as a shell would do it, but no shell runs.
"""

import re
import shlex
from typing import Final

from discovery.base.syntax.inputs import InvalidValue

FILE: Final = "{file}"
_ESCAPED_OR_QUOTED: Final = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*["]""", re.DOTALL)
_OPERATOR: Final = re.compile(r"[|&;<>`]")
_OPERATOR_WORD: Final = re.compile(r"[|&;]+\Z|[0-9]?[<>]")  # a list arrives with quotes around each of its items
_SUBSTITUTION: Final = re.compile(r"`|\$\(")
_VARIABLE: Final = re.compile(r"\$[A-Za-z_{]")
_HOME_WORD: Final = re.compile(r"(-[\w-]+=)?(~|\$\{?[A-Z_]+\}?(/\S*)?\Z)")
_ASSIGNMENT: Final = re.compile(r"\w+=")
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "ksh", "zsh"})
_PIPE: Final = re.compile(r"(?<![|>])\|(?!\|)")
_WITH_SHELL: Final = "for a script, see docs/recovery.md, Copy through a pipe"


def parse(text: str) -> list[str]:
    """Return the program and its arguments. Raises InvalidValue."""
    try:
        words = shlex.split(text)
    except ValueError:
        raise InvalidValue("has a quotation that is not closed, or ends in a backslash") from None
    if any(FILE in word and word != FILE for word in words):  # inside a script, a file's name would be code
        raise InvalidValue(f"must have {FILE} as an argument of its own; {_WITH_SHELL}")
    if FILE not in words[1:]:
        raise InvalidValue(f"must be a program with {FILE} among its arguments, as in: rclone copy {FILE} remote:path")
    _check_needs_no_shell(text, words)
    if _hides_failures(words):
        raise InvalidValue(f"has a pipe without pipefail, so a failed copy would count as a success; {_WITH_SHELL}")
    return words


def _check_needs_no_shell(text: str, words: list[str]) -> None:
    """Refuse what a shell would act on. The program would take it for a name, and might succeed with that."""
    unquoted = _ESCAPED_OR_QUOTED.sub("_", text)
    expanded = _ESCAPED_OR_QUOTED.sub(lambda match: match[0] if match[0].startswith('"') else "_", text)
    if _OPERATOR.search(unquoted) or _SUBSTITUTION.search(expanded) or any(map(_OPERATOR_WORD.match, words)):
        raise InvalidValue(f"does not run in a shell; {_WITH_SHELL}")
    if _VARIABLE.search(expanded) or any(map(_HOME_WORD.match, words)):
        raise InvalidValue("does not run in a shell, so ~ and $NAME are not replaced; write the absolute path or value")
    if _ASSIGNMENT.match(words[0]):
        raise InvalidValue("does not run in a shell; set variables in the daemon's environment")


def _hides_failures(words: list[str]) -> bool:
    """Return whether a shell runs a pipe, whose exit code is only that of its last program."""
    has_shell = any(word.rpartition("/")[2] in _SHELLS for word in words)
    has_pipe = any(_PIPE.search(_ESCAPED_OR_QUOTED.sub("_", word)) for word in words)
    return has_shell and has_pipe and not any("pipefail" in word for word in words)


def arguments(text: str, file: str) -> list[str]:
    """Return the command that copies a file. Raises InvalidValue."""
    return [file if word == FILE else word for word in parse(text)]
