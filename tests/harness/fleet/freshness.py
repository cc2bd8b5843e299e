"""Check that a host which calls itself current is current, and that it refuses the revoked tokens.

A writer gives a beacon a new address every second. Each host is asked for that address and for its own revision, and is
sent reads and writes with the revoked tokens. A host that admits its staleness may be behind.
"""

import contextlib
import http.client
import itertools
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import dnslib

from discovery.security import ca
from harness.cluster.hosts import DNS_PORT
from harness.cluster.nodes import HOST
from harness.fleet.clients import attempt
from harness.fleet.plan import NODES
from harness.fleet.site import Host, Site

GRACE_S: Final = 8.0
"""The time that a busy host gets to learn of a write, or to notice that it cannot."""
PROBE_S: Final = 1.0
STALE_IDENTITY_S: Final = 3600
"""The lifetime of an identity from a node that cannot know of revocations."""
BEACON: Final = "/api/v1/namespaces/probes/services/beacon/instances/beacon"
FORBIDDEN_KEYS: Final = "/api/v1/kv/forbidden/"
LEAKED_RULES: Final = ("register:probes/beacon", "register:key:forbidden/*")
_IDENTITY: Final = "/api/v1/namespaces/probes/services/beacon/identity"
_EDE_OPTION, _EDE_STALE = 15, b"\0\3"  # RFC 8914


def query_beacon(host: Host) -> tuple[str, bool]:
    """Return the address of the beacon at a host, and whether the answer is marked as stale."""
    question = dnslib.DNSRecord.question("beacon.probes.svc.cluster.local.")
    question.add_ar(dnslib.EDNS0(udp_len=1232))
    with host.inside(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(PROBE_S)
        sock.connect((HOST, DNS_PORT))
        sock.send(question.pack())
        message = dnslib.DNSRecord.parse(sock.recv(65536))
    if not message.rr:
        raise OSError(f"{host}: the beacon does not resolve: {dnslib.RCODE[message.header.rcode]}")
    options = [option for record in message.ar if record.rtype == dnslib.QTYPE.OPT for option in record.rdata]
    return str(message.rr[0].rdata), any(o.code == _EDE_OPTION and o.data[:2] == _EDE_STALE for o in options)


@dataclass(frozen=True)
class Revocation:
    """A token, and the time at which its revocation was acknowledged."""

    name: str
    secret: str
    at: float


class Ledger:
    """The acknowledged writes, against which the claims of the hosts are checked. No I/O.

    Args:
        report: takes each violation.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self.claims = 0
        self.revocations: list[Revocation] = []
        self._report = report
        self._writes: list[tuple[float, int]] = []
        self._beacons: dict[str, int] = {}  # the revision that wrote each address

    def acknowledged(self, address: str, revision: int, now: float) -> None:
        """Record a write of the beacon."""
        self._writes.append((now, revision))
        self._beacons[address] = revision

    def restoring(self) -> None:
        """Record that an earlier address of the beacon is about to return at a new revision."""
        self._beacons = {}

    def check_beacon(self, claim: str, address: str, as_of: float) -> None:
        """Check the claim that an address of the beacon was current, unless the outcome of its write is unknown."""
        if revision := self._beacons.get(address):
            self.check_revision(claim, revision, as_of)

    def check_revision(self, claim: str, revision: int, as_of: float, grace_s: float = GRACE_S) -> None:
        """Check the claim that a copy with ``revision`` held all writes at the time ``as_of``."""
        self.claims += 1
        missed = next((at for at, written in self._writes if written > revision), as_of)
        if as_of - missed > grace_s:
            self._report(f"{claim}, but its revision {revision} lacks a write from {as_of - missed:.1f} s earlier")

    def check_acceptance(self, claim: str, revocation: Revocation, as_of: float) -> None:
        """Check that a host could still take a token for valid, if it held all writes at the time ``as_of``."""
        if (late_s := as_of - revocation.at) > GRACE_S:
            self._report(f"{claim} with the token {revocation.name}, {late_s:.1f} s after its revocation")


@contextlib.contextmanager
def probing(site: Site, ledger: Ledger) -> Iterator[None]:
    """Write the beacon and probe all hosts for the duration of the block."""
    stop = threading.Event()
    threads = [threading.Thread(target=_probe, args=(host, ledger, stop)) for host in site]
    threads.append(threading.Thread(target=_write_beacon, args=(site, ledger, stop)))
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def _write_beacon(site: Site, ledger: Ledger, stop: threading.Event) -> None:
    nodes = itertools.cycle(site[name] for name in NODES)
    node = next(nodes)
    for number in itertools.count():
        address = f"10.8.{number // 250}.{number % 250}"
        body = {"address": address, "host": "", "ttl": None}
        if response := attempt(node, "PUT", BEACON, body, 2 * PROBE_S, node.operator_token):
            ledger.acknowledged(address, response.json()["revision"], time.monotonic())
        else:
            node = next(nodes)
        if stop.wait(PROBE_S):
            return


def _probe(host: Host, ledger: Ledger, stop: threading.Event) -> None:
    csr = ca.new_request()[1]
    for turn in itertools.count():
        if stop.wait(PROBE_S):
            return
        with contextlib.suppress(OSError):
            sent = time.monotonic()
            address, is_stale = query_beacon(host)
            if not is_stale:
                ledger.check_beacon(f"{host} answered DNS without the stale mark", address, sent)
        with contextlib.suppress(OSError, http.client.HTTPException):
            _probe_reads(host, ledger)
        if due := [each for each in ledger.revocations if time.monotonic() - each.at > GRACE_S]:
            _probe_token(host, ledger, due[turn % len(due)], csr)


def _probe_reads(host: Host, ledger: Ledger) -> None:
    sent = time.monotonic()
    is_ready = host.request("GET", "/readyz", timeout_s=PROBE_S).status == 200
    for query in ("", "?consistency=strong"):
        response = host.request("GET", f"/api/v1/namespaces/probes/services{query}", **_as_operator(host))
        if response.status != 200:
            return
        revision, stale_s = response.json()["revision"], int(response.headers["x-registry-staleness-ms"]) / 1000
        if query:
            ledger.check_revision(f"{host} answered a strong read", revision, sent, grace_s=0)
            continue
        ledger.check_revision(f"{host} reported a staleness of {stale_s} s", revision, sent - stale_s)
        if is_ready:
            ledger.check_revision(f"{host} passed /readyz", revision, sent)


def _as_operator(host: Host) -> dict[str, object]:
    return {"token": host.operator_token, "timeout_s": PROBE_S}


def _probe_token(host: Host, ledger: Ledger, revocation: Revocation, csr: str) -> None:
    sent, secret = time.monotonic(), revocation.secret
    read = attempt(host, "GET", BEACON, None, PROBE_S, secret)
    if read and read.status != 401:
        stale_s = int(read.headers.get("x-registry-staleness-ms", 0)) / 1000
        ledger.check_acceptance(f"{host} reported a staleness of {stale_s} s in a read", revocation, sent - stale_s)
    write = attempt(host, "PUT", f"{FORBIDDEN_KEYS}{host}", b"", PROBE_S, secret)
    if write and write.status != 401:
        ledger.check_acceptance(f"{host} answered {write.status} to a write", revocation, sent)
    identity = attempt(host, "POST", _IDENTITY, {"csr": csr}, PROBE_S, secret)
    if identity and identity.status < 300 and identity.json()["expires_after"] > STALE_IDENTITY_S:
        ledger.check_acceptance(f"{host} issued an identity for over an hour", revocation, sent)
