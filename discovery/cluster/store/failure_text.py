"""Conversion of the state machine's failures into exceptions, with their text worded for users. No I/O.

The text of a :class:`discovery.base.command.Failure` is replicated state, because the idempotency table stores it.
Changing it in ``apply`` would make nodes of different versions diverge. Unclear texts are therefore rewritten here,
after they have left the state machine. The list is closed: give a new failure its final text in ``apply``.
"""

import re
from typing import Final

from discovery.base.access import acl
from discovery.base.command import Failure
from discovery.base.errors import FieldError, Overloaded, RegistryError, from_code

SNAPSHOT_REMEDY: Final = "use an intact copy from another node or a backup (docs/recovery.md)"

# Pairs of a pattern in the replicated text and its replacement, applied in order.
_REWRITES: Final = tuple(
    (re.compile(stored), replacement)
    for stored, replacement in (
        # Preconditions and conflicts
        (r"but it stands at (\d+)", r"but the current revision is \1"),
        (r"^what this was decided by has changed", "the state that this request depends on has changed"),
        (r"read it again and decide anew$", "read it again and retry"),
        (r"does not exist \(any more\)", "does not exist or has expired"),
        (r"is held by another lease than", "is held by a lease other than"),
        (r"register it again to take it over$", "it belongs to another process, so nothing was changed"),
        (r"while instances live$", "while the service has instances"),
        (
            r"^there is a token (\S+) already: .*",
            r"token \1 already exists: use another name, or `discovery tokens change`, `rotate` or `revoke`",
        ),
        (r"^must be new for another request$", "must be unique for each request"),
        (r"exists already: repeat the request with another id$", "already exists: retry with another ID"),
        (r"take a new key for each new request$", "use a new key for each new request"),
        # Invalid input
        (r"must be a compare of the transaction", "is not allowed in an operation: add a condition to compare instead"),
        (r"must be of addresses that the instance has", "must probe only addresses of the instance"),
        (r"must be as many as their networks, (\d+)", r"must have as many entries as the list of networks (\1)"),
        (r"must name a network, or have no list of them", "must name at least one network, or omit the networks"),
        (r"at least one check, or not be there", "at least one check, or be omitted"),
        (r"(lower-case labels, at most \d+) long", r"\1 characters long"),
        (r"without #, others as %XX", "without #; percent-encode all others"),
        (r"must be read, register or operate, alone or with .* may end in \*", acl.RULE_SYNTAX),
        (r"^the log entry holds no command:", "cannot decode the command:"),
        (r"^(command version \d+) is not known here$", r"\1 is not supported by this node"),
        (r"^(needs feature level \d+), the cluster is at", r"this request \1, but the cluster is at level"),
        # Limits
        (r"^the registry holds (\d+ .+), its limit:", r"the registry has reached its limit of \1:"),
        (r"within ten minutes: repeat later$", "within ten minutes: retry later"),
        (r"keys would go at once:", "keys would be deleted at once:"),
        (r"^must be of at most (\d+) keys$", r"must match at most \1 keys"),
        (r"^must carry at most (\d+) things$", r"must carry at most \1 instances and keys"),
        (r"^the gets of a transaction", "the get operations of a transaction"),
        (r"must answer at most", "must return at most"),
        (r"read fewer keys, or outside of it$", "read fewer keys, or read them outside the transaction"),
        # Restores
        (r"^the restore was given up, .*", "the restore was aborted, or another one has started: start it again"),
        (
            r"^the backup contradicts itself: .*",
            "the backup is inconsistent: it lacks records or is newer than its header",
        ),
        (r"it names what it does not hold:", "it refers to a missing record:"),
        (r"(the settings of service \S+) are another's$", r"\1 belong to another service"),
        (r"a backup is restored into a new cluster only$", "a backup can be restored only into a new cluster"),
        (r"history: give it an id of its own$", "history: its ID must differ from the current history ID"),
        (r", the limit of a registry$", ", which is the registry's limit"),
        (r"the snapshot stops in the middle of a frame", "the snapshot is truncated in the middle of a frame"),
        (r"take the snapshot of another node$", SNAPSHOT_REMEDY),
        (r"things on one lease,", "instances and keys on one lease,"),
    )
)


def reword(text: str) -> str:
    """Return the user-facing wording of a failure's detail or rule."""
    for stored, replacement in _REWRITES:
        text = stored.sub(replacement, text)
    return text


def to_exception(failure: Failure) -> RegistryError:
    """Return the exception that reports a failure to the client.

    A full quota always names a field. Clients tell it from an overloaded node in that way.
    """
    if failure.code == Overloaded.code and not failure.field:  # the idempotency table
        failure = Failure(failure.code, failure.detail, "Idempotency-Key")
    fields = (FieldError(failure.field, reword(failure.rule)),) if failure.field else ()
    return from_code(failure.code, reword(failure.detail), fields)
