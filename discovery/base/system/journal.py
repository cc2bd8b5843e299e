"""Give lines on stderr a priority if it leads to systemd's journal, as in sd-daemon(3).

Every command imports this module, so it does without ``logging``, which is slow to load.
"""

import os
import sys
from typing import Final, TextIO

ERROR: Final = 3  # syslog(3)


def is_journal(stream: TextIO) -> bool:
    """Compare the stream with ``JOURNAL_STREAM``, which a process with redirected output also inherits."""
    try:
        status = os.fstat(stream.fileno())
    except AttributeError, OSError, ValueError:  # it is absent, closed or not a file
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, priority: int) -> str:
    """Return a text whose every line has the priority, because the journal makes an entry of each."""
    prefix = f"<{priority}>"
    return prefix + text.replace("\n", f"\n{prefix}")


def for_stderr(text: str, priority: int = ERROR) -> str:
    """Return a message that is printed rather than logged, with its priority if stderr is the journal."""
    return with_priority(text, priority) if is_journal(sys.stderr) else text
