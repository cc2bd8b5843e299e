"""The grammar of ``backup.copy_command``. No I/O.

The text is split as a shell would do it, but no shell runs.
"""

import re
import shlex
from typing import Final

from discovery.base.syntax.inputs import InvalidValue

FILE: Final = "{file}"
_SHELL_OPERATORS: Final = frozenset({"|", "&&", "||", ">", ">>", "<", "2>&1"})
_ASSIGNMENT: Final = re.compile(r"\w+=")
_WITH_SHELL: Final = f"""for a pipe, write: sh -c 'gzip <"$1" | PROGRAM' sh {FILE}"""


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
    if not _SHELL_OPERATORS.isdisjoint(words):
        raise InvalidValue(f"does not run in a shell; {_WITH_SHELL}")
    if _ASSIGNMENT.match(words[0]):
        raise InvalidValue("does not run in a shell; set variables in the daemon's environment")
    return words


def arguments(text: str, file: str) -> list[str]:
    """Return the command that copies a file. Raises InvalidValue."""
    return [file if word == FILE else word for word in parse(text)]
