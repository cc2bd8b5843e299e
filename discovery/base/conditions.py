"""The conditions of a host: the parts of a node or an edge that are not doing their job, each with a remedy. No I/O.

A component raises a condition by yielding it from a function in its registry's ``conditions``, and clears it by no
longer doing so. One that already has a metric for its failure needs only a case in :func:`of_metrics`. An edge sends
its conditions with each heartbeat. None of this enters the Raft log.
"""

import errno
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Final

import msgspec

from discovery.base import limits
from discovery.base.text import printable

BACKUP_OVERDUE_S_MAX: Final = 600.0
STARTS_MAX: Final = 3  # starts of one child process before it is reported; an upgrade accounts for two
OF_CLUSTER: Final = frozenset({"login_rule", "login_keys", "allow_from", "traefik_routes"})  # all nodes agree
AWAITS_ROLE: Final = "awaits_role"  # a host has booted without a leader, and withholds a service that has another copy
RENEW_REMEDY: Final = (
    "run `discovery certs renew NODE` and replace the files; no restart is needed. If the CA is expiring, create a new "
    "one with `discovery certs init --dir NEW`, issue new certificates and distribute the new ca.pem"
)
DISK_REMEDY: Final = (
    "free space without deleting the node's own files, or check the disk (dmesg). Start the node if it exited"
)
SPACE_REMEDY: Final = "free space in its data directory, but do not delete the daemon's own files; it resumes by itself"
_DIRECTORY_REMEDY: Final = (
    "keep cleanup jobs out of its data directory. If this lasts, create that directory for the daemon's user and, "
    "with the container network, run `discovery overlay add` on it"
)
_BACKUP_REMEDY: Final = "backups need a quorum; if it has one, check that the disk of its backups responds"


class Condition(msgspec.Struct, frozen=True, order=True):
    """Something that does not work on a host.

    Args:
        name: a stable name for programs. Several conditions of a host can have the same one.
        what: completes a sentence whose subject is the host, such as "cannot renew its certificate".
        kind: a ``problem`` needs action now, and ``advice`` can wait. Any other kind is from a newer release, and
            counts as advice.
    """

    name: str
    what: str
    remedy: str
    kind: Annotated[str, msgspec.Meta(extra_json_schema={"enum": ["advice", "problem"]})] = "problem"


CERTIFICATE_FILES: Final = Condition(
    "certificate_files",
    "cannot load its new certificate files",
    "correct the files (its log has the error); the previous ones stay in use until they expire",
)
CLIENT_FILES: Final = Condition(
    "client_files",
    "cannot update its clients' CA file, so they would keep trusting a CA after its rotation",
    "under systemd, run `discovery upgrade` as root on its host; otherwise its log has the cause",
    "advice",
)
SILENT_WORKER: Final = Condition(
    "dns_worker",
    "has a DNS worker that does not respond, so queries time out",
    "a stalled worker is replaced automatically; if this recurs, check the host's CPU and memory",
)
MAX_STALE: Final = Condition(
    "max_stale",
    "responds to DNS queries with SERVFAIL, because its data is older than dns.max_stale",
    "it answers again once it has caught up with a leader. If no other name server answers either, set dns.max_stale "
    "to 0 and send the daemon SIGHUP",
)
_BY_METRIC: Final = {
    "dns_expired": MAX_STALE,
    "tls_certificate_unfit": CERTIFICATE_FILES,
    "tls_certificate_renewal_failing": Condition(
        "certificate_renewal",
        "cannot renew its certificate",
        "see its log; check tls.ca_key and that the certificate's directory is writable",
    ),
    "lease_expiry_paused": Condition(
        "lease_expiry",
        "has paused lease expiry because clients reject its HTTPS certificate, so dead instances stay in DNS",
        RENEW_REMEDY,
    ),
}


def disk(error: str) -> Condition:
    """Return the condition of a data directory that is full or does not respond."""
    return Condition("disk", f"cannot write: {error}", DISK_REMEDY)


def unsaved(what: str, error: OSError) -> Condition:
    """Return the condition of a file in the data directory that cannot be saved."""
    if error.errno == errno.ENOENT:
        return Condition("disk", f"cannot save {what}, because the directory was deleted", _DIRECTORY_REMEDY)
    is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
    return Condition("disk", f"cannot save {what}: {error.strerror}", SPACE_REMEDY if is_full else DISK_REMEDY)


def of_metrics(samples: Iterable[tuple[str, Mapping[str, str], float]]) -> Iterator[Condition]:
    """Yield the conditions that metrics show. A sample has a name without the prefix, labels and a value."""
    values: dict[str, float] = {}
    for name, labels, value in samples:
        values[name] = value
        if value and name in _BY_METRIC:
            yield _BY_METRIC[name]
        elif name == "dns_upstream_up" and not value:
            what = f"gets no response from the DNS upstream {labels.get('upstream', '')}"
            yield Condition("dns_upstream", what, "check that server, or remove it from dns.forward", "advice")
        elif name == "dns_refused_client":
            client = labels.get("client", "")
            remedy = (
                f'if that client is yours, add it to dns.clients, as in clients = ["default", "{client}"], and send '
                "the daemon SIGHUP; otherwise close the DNS port to it"
            )
            yield Condition("dns_client", f"keeps refusing the DNS queries of {client}", remedy, "advice")
    overdue_s = values.get("backup_overdue_seconds", 0.0)
    if overdue_s > BACKUP_OVERDUE_S_MAX and not values.get("backup_failing"):
        yield Condition("backup", f"has a backup that is {overdue_s / 60:.0f} minutes overdue", _BACKUP_REMEDY)


def of_processes(children: Iterable[tuple[str, int, float]]) -> Iterator[Condition]:
    """Yield the conditions of child processes, given the name, starts and seconds until the next restart of each."""
    for name, starts, delay_s in children:
        if delay_s:
            what = f"has a {name} process that keeps exiting; next restart in {delay_s:g} s"
            yield Condition("process", what, "check the node's log for the cause")
        elif starts > STARTS_MAX:
            remedy = "check its log for the cause; SIGKILL often means out of memory"
            yield Condition("process", f"has started its {name} process {starts} times", remedy, "advice")


def bounded(conditions: Iterable[Condition]) -> tuple[Condition, ...]:
    """Return distinct conditions, problems first, within the limits of their number and their texts."""
    distinct = sorted(dict.fromkeys(conditions), key=lambda condition: condition.kind != "problem")
    return tuple(
        Condition(condition.name, _shortened(condition.what), _shortened(condition.remedy), condition.kind)
        for condition in distinct[: limits.CONDITIONS_MAX]
    )


def _shortened(text: str) -> str:
    return printable(text)[: limits.CONDITION_CHARS_MAX]
