"""Send the requests in ``differential.txt`` to discovery and to Consul, and compare the responses.

A response matches if it has Consul's status and, unless it is an error, every field of Consul's body with the same
value. It may have more fields, because later Consul versions do. Values that differ between any two clusters (indexes,
UUIDs, the order of instances, DNS TTLs) are not compared, nor are the definition of a check and the output of a probe.
``null`` equals an empty list or object. The order of events is not compared, because Consul's gossip reorders them.
"""

import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from typing import Any, Final
from urllib.parse import quote

import dnslib

from harness.consul.deployment import Deployment

CASES: Final = Path(__file__).with_suffix(".txt")
_LINE: Final = re.compile(
    r"(?P<host>n\d) (?P<method>[A-Z]+) (?P<text>.*?)"
    r"(?: => (?P<save>\w+))?(?: !! (?P<status>\w+) (?P<topic>.+))?"
)
_REPEAT: Final = re.compile(r"<(.+?)\*(\d+)>")
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_ORDERED_PATHS: Final = ("kv", "txn")
_INDEXES: Final = frozenset({"CreateIndex", "ModifyIndex", "Index", "LTime", "ContentHash", "LastContact"})
_FREE_TEXT: Final = frozenset({"What"})
_PROBED: Final = frozenset({"http", "tcp", "grpc", "alias"})
_SERVER_FIELDS: Final = frozenset({"raft_version", "serf_protocol_current", "serf_protocol_max", "serf_protocol_min"})
_MEMBER_TAGS: Final = ("role", "dc", "id")


@dataclass(frozen=True)
class Case:
    """One line of the file. ``status`` and ``topic`` are set for a known difference."""

    line: str
    host: str
    method: str
    text: str
    save: str | None
    status: str | None
    topic: str | None


@dataclass(frozen=True)
class Result:
    """The HTTP status or DNS response code, and the normalized body."""

    status: str
    body: Any


def cases() -> list[Case]:
    """Parse the file."""
    lines = [line for line in CASES.read_text().splitlines() if line and not line.startswith("#")]
    matches = {number: _LINE.fullmatch(line) for number, line in enumerate(lines)}
    assert all(matches.values()), [lines[number] for number, match in matches.items() if not match]
    return [Case(match[0], **match.groupdict()) for match in matches.values() if match]


@dataclass
class Subject:
    """One of the two systems, with the values that earlier cases saved."""

    site: Deployment
    saved: dict[str, str] = field(default_factory=dict)

    def send(self, case: Case) -> Result:
        """Send a request or query."""
        text = Template(_REPEAT.sub(lambda match: match[1] * int(match[2]), case.text)).safe_substitute(self.saved)
        host = self.site[case.host]
        if case.method == "DNS":
            response = host.query(*text.split(), tcp=True)
            return Result(response.rcode, _records(response.message))
        path, _, body = (text, "", "") if case.method == "GET" else text.partition(" ")
        reply = host.request(case.method, "/v1/" + quote(path, safe="/?&=%:"), body.encode())
        if reply.status == 301:
            reply = host.request(case.method, reply.headers["location"], body.encode())
        if not reply.headers.get("content-type", "").startswith("application/json") or not reply.body:
            return Result(str(reply.status), reply.body.strip() if reply.status in (200, 429, 503) else None)
        value = reply.json()
        if case.save:
            self.saved[case.save] = value["ID"] if isinstance(value, dict) else str(value[0]["ModifyIndex"])
        return Result(str(reply.status), _normalize(value, ordered=path.startswith(_ORDERED_PATHS)))


def _records(message: dnslib.DNSRecord) -> dict[str, list[str]]:
    """Return the answers, and the addresses of SRV targets."""

    def lines(records: list[dnslib.RR]) -> list[str]:
        return sorted({f"{str(rr.rname).lower()} {dnslib.QTYPE[rr.rtype]} {rr.rdata}" for rr in records})

    glue = [rr for rr in message.ar if rr.rtype in (dnslib.QTYPE.A, dnslib.QTYPE.AAAA)]
    return {
        "answers": [line for line in lines(message.rr) if "consul-network-segment" not in line],
        "glue": lines(glue),
    }


def _normalize(value: Any, *, ordered: bool) -> Any:
    if isinstance(value, str):
        return _UUID.sub("UUID", value)
    if isinstance(value, list):
        items = [_normalize(item, ordered=ordered) for item in value]
        return (items if ordered else sorted(items, key=_identity)) or None
    if isinstance(value, dict):
        return {name: _normalize(item, ordered=ordered) for name, item in _comparable(value).items()} or None
    return value


def _comparable(fields: dict[str, Any]) -> dict[str, Any]:
    """Blank the values that depend on the cluster or on the wording of a message, and drop Consul's internals."""
    blank = _INDEXES | _FREE_TEXT
    if fields.get("Type") in _PROBED:
        blank |= {"Output"}
    if "CheckID" in fields:  # Consul's agent endpoints list every field of an empty definition
        blank |= {"Definition"}
    if "AggregatedStatus" in fields:  # Consul 1.7.3 omits the type here; later versions show it
        fields = {**fields, "Checks": [{**check, "Type": ""} for check in fields["Checks"] or ()]}
    if "Voter" in fields:
        blank |= {"Leader"}
    if "DelegateCur" in fields:  # a member: its gossip port and versions
        blank |= {"Port"}
        fields = {**fields, "Tags": {name: fields["Tags"].get(name) for name in _MEMBER_TAGS}}
    if fields.keys() >= _SERVER_FIELDS:  # the metadata of the service `consul`
        return {}
    return {name: "" if name in blank else item for name, item in fields.items() if name != "consul-network-segment"}


def _identity(item: Any) -> list[str]:
    """Return a sort key that does not depend on the fields that only one system has."""
    if not isinstance(item, dict):
        return [str(item)]
    parts = [item[name] for name in ("Node", "Service", "ServiceID", "CheckID", "ID", "Name") if name in item]
    return [text for part in parts for text in _identity(part)]


def differences(ours: Any, theirs: Any, path: str = "") -> Iterator[str]:
    """Yield the places where our value does not match Consul's."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        is_map = not all(name[:1].isupper() for name in ours)  # keyed by IDs or by the client's own names
        for name in sorted(theirs.keys() | (ours.keys() if is_map else set())):
            yield from differences(ours.get(name, "<absent>"), theirs.get(name, "<absent>"), f"{path}.{name}")
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for position, pair in enumerate(zip(ours, theirs, strict=True)):
            yield from differences(*pair, f"{path}[{position}]")
    elif ours != theirs:
        yield f"{path or 'body'}: {ours!r:.300}, but Consul has {theirs!r:.300}"


def compare(case: Case, ours: Subject, consul: Subject, timeout_s: float) -> list[str]:
    """Run a case and return its differences. A read is repeated until it matches, because both systems replicate."""
    deadline = time.monotonic() + (timeout_s if case.method in ("GET", "DNS") else 0)
    while True:
        theirs, mine = consul.send(case), ours.send(case)
        if case.topic and theirs.status == mine.status:
            found = [f"Consul also returns {mine.status}: remove the known difference"]
        elif mine.status != (case.status or theirs.status):
            found = [f"status {mine.status} {mine.body!r:.200}, but Consul has {theirs.status} {theirs.body!r:.200}"]
        else:
            found = [] if case.topic else list(differences(mine.body, theirs.body))
        if not found or time.monotonic() >= deadline:
            return found
        time.sleep(0.1)
