"""The servers of a client: their order, their failures, and the members that it learns from them. Free of I/O.

A client tries its servers in the configured order, with those that have failed at the end. It therefore stays with a
server until that one fails. A client that learns the members adds them after its configured servers:

* A *front* is a configured server that works and is not a member, such as a load balancer or a local edge. The client
  returns to it at intervals from any server that comes after it.
* A *former* server is a configured one that was a member and has left.
* A *spare* is a server that may well be unreachable: a former one, or a member while the client has only ever used
  fronts. At most one is tried per round, and only during an outage, so that spares delay a front's return very little.
* The *external* URL is a load balancer that the cluster announces. A client that uses it follows its changes. Such a
  client probably cannot reach the members, and any other may not reach that URL, so each tries the other way rarely.

A client sends the digest of what it knows in :data:`HEADER`. A server that knows better lists the members in the same
header of its response.
"""

import contextlib
import itertools
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol
from urllib.parse import urlsplit
lazy import hashlib  # it is slow to load, and most commands compare no lists

from discovery.base import limits
from discovery.base.syntax import inputs

HEADER: Final = "X-Registry-Members"
EXTERNAL: Final = "external="
"""Precedes an external URL in a list of members. A client that does not know it skips the entry as invalid."""
DEFAULT_PORT: Final = 8500
RESTORED_REVISION: Final = 2**30
"""A restored or recovered cluster starts above this revision. A new one counts from 0."""
SPARE_AFTER_S: Final = 1.0  # a front may only be restarting
FORMER_AFTER_S: Final = 3.0  # longer than an election
RETURN_S: Final = 30.0  # an attempt at a server that hangs delays one request
RETURN_S_MAX: Final = 600.0
_RETURN_SHARE: Final = 0.1  # of the time for which the server has been failing
_SCHEME_PORTS: Final = {"http": 80, "https": 443}
_LOOPBACK: Final = re.compile(r"127\.[\d.]+|::1|localhost")
_PLAIN: Final = re.compile(r"[^\x00-\x20\x7f]+")


class InvalidServer(ValueError):
    """A server URL is invalid, or the server must not be used."""


def needs_tls(host: str, *, has_credential: bool, tls_option: str = "") -> bool:
    """Return whether a client must use TLS for a server that its user has named without a scheme.

    Args:
        has_credential: the client will send a token or a password.
        tls_option: the name of a flag, key or variable for TLS that the user has set, if there is one.
    """
    return bool(tls_option) or (has_credential and not _LOOPBACK.fullmatch(host.lower()))


def server_url(
    text: str, *, has_credential: bool = False, tls_option: str = "", default_port: int = DEFAULT_PORT
) -> str:
    """Return the complete URL of a server, with its scheme and port. Raises :class:`InvalidServer`.

    ``HOST``, ``HOST:PORT`` and ``:PORT`` get their scheme from :func:`needs_tls`, and 127.0.0.1 by default. A URL with
    a scheme keeps it, and by default has the standard port of that scheme.
    """
    try:
        parts = urlsplit(inputs.server_url(text, default_port))
        if needs_tls(parts.hostname or "", has_credential=has_credential, tls_option=tls_option):
            parts = urlsplit(inputs.server_url(text, default_port, "https"))
        (parts.hostname or "").encode("idna")
        port = "" if parts.port else f":{_SCHEME_PORTS[parts.scheme]}"
    except ValueError:
        parts = None
    if parts is None or not text.strip("/ ") or text.rstrip().endswith("://") or not _PLAIN.fullmatch(text.strip()):
        raise InvalidServer(f"{text!r} is not a server URL: use HOST:PORT, or a URL with http:// or https://")
    return f"{parts.scheme}://{parts.netloc.lower()}{port}{parts.path}"


def check_tls_option(urls: Sequence[str], tls_option: str, *, may_have_edge: bool = False) -> None:
    """Raise :class:`InvalidServer` if an ``http://`` among some complete URLs would defeat an option for TLS.

    Args:
        may_have_edge: an edge serves plain HTTP, and the option then applies to the nodes. Those are in the list too,
            or the client learns them from the edge on its own host.
    """
    plain = [url for url in urls if not _is_secure(url)]
    if not (tls_option and plain):
        return
    if may_have_edge and (len(plain) < len(urls) or all(map(_is_local, plain))):
        return
    raise InvalidServer(f"{tls_option} needs HTTPS, but the server is {plain[0]}. Write https:// instead")


def staleness_s(headers: Mapping[str, str]) -> float:
    """Return how long the server that sent a response has had no contact with a leader."""
    staleness_ms = headers.get("x-registry-staleness-ms", "0")
    return int(staleness_ms) / 1000 if staleness_ms.isdecimal() else math.inf


def digest(history: str, advertised: Iterable[str]) -> str:
    """Return the short value of :data:`HEADER` that stands for a list of members, in any order."""
    return hashlib.sha256(" ".join([history, *sorted(advertised)]).encode(errors="replace")).hexdigest()[:12]


def complete_urls(advertised: Iterable[str]) -> list[str]:
    """Return the distinct complete URLs of members, without those that are invalid or name no host."""
    urls = []
    for text in advertised:
        with contextlib.suppress(InvalidServer):
            urls.append(server_url(text))
    return [url for url in dict.fromkeys(urls) if url.isascii() and urlsplit(url).hostname not in ("0.0.0.0", "::")]  # noqa: S104


class Member(Protocol):
    """The URLs of a member."""

    @property
    def http(self) -> str:
        """The URL of its own API."""

    @property
    def external_url(self) -> str | None:
        """The external URL in its configuration, if it has one."""


def entries(members: Sequence[Member]) -> list[str]:
    """Return the list that clients learn. It has several external URLs while the nodes change over to a new one."""
    return _entries([member.http for member in members], [member.external_url or "" for member in members])


def entries_of_json(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the :func:`entries` for the members in ``GET /api/v1/cluster``."""
    own = [str(member.get("http") or "") for member in members]
    return _entries(own, [str(member.get("external_url") or "") for member in members])


def _entries(own: Sequence[str], external: Sequence[str]) -> list[str]:
    members = complete_urls(own)
    return members + [EXTERNAL + url for url in complete_urls(external) if url not in members]


def external_urls(advertised: Iterable[str]) -> list[str]:
    """Return the external URLs among :func:`entries`."""
    return sorted(complete_urls(text.removeprefix(EXTERNAL) for text in advertised if text.startswith(EXTERNAL)))


def usable(configured: Sequence[str], advertised: Iterable[str], *, is_direct: bool = False) -> list[str]:
    """Return the members that a client may use, spelled as in ``configured`` if they are in it.

    Args:
        is_direct: the client is known to reach members at their own addresses.
    """
    spellings = {_identity(url): url for url in configured}
    urls = [spellings.get(_identity(url), url) for url in complete_urls(advertised)]
    is_direct = is_direct or any(url in configured for url in urls)
    allows_plain = not any(map(_is_secure, configured))

    def is_usable(url: str) -> bool:
        if _is_local(url) and not any(map(_is_local, configured)):
            return False
        # A front on loopback may be a tunnel. Without TLS, nothing shows who has a member's address on this side.
        is_same_network = is_direct or not (_is_local(url) or all(map(_is_local, configured)))
        return url in configured or _is_secure(url) or (allows_plain and is_same_network)

    return list(dict.fromkeys(filter(is_usable, urls)))[: limits.PEERS_MAX]


def _identity(url: str) -> str:
    return server_url(url).replace("://localhost:", "://127.0.0.1:")


def _is_secure(url: str) -> bool:
    return url.lower().startswith("https://")


def _is_local(url: str) -> bool:
    return bool(_LOOPBACK.fullmatch(urlsplit(url).hostname or ""))


@dataclass(frozen=True)
class Known:
    """What a client has learned. An edge stores it.

    Attributes:
        history: that of the cluster when it listed the members.
        fronts, former: configured servers, as described for the module.
        is_direct: the client is known to reach members at their own addresses.
        external: the external URLs.
        uses_external: the client was configured with an external URL, or has been served at one.
    """

    history: str = ""
    members: tuple[str, ...] = ()
    fronts: tuple[str, ...] = ()
    former: tuple[str, ...] = ()
    is_direct: bool = False
    digest: str = "none"
    external: tuple[str, ...] = ()
    uses_external: bool = False


def _cluster_history(headers: Mapping[str, str]) -> str:
    """Return the history in a response, without the suffix that a host's view of itself adds."""
    history, _, _ = headers.get("x-registry-history", "").partition(".")
    return history


class ServerList:
    """The servers of one client, which all its connections share.

    It needs no lock, so it also survives a fork: attributes are replaced, never changed, and a race only loses a hint.

    Args:
        urls: the configured servers, in order of preference.
        clock: returns monotonic seconds.
        learns: ask servers for the members.

    Attributes:
        keeps_position: return to the first server even if it is a member, because answers depend on who gives them.
    """

    def __init__(self, urls: Iterable[str], clock: Callable[[], float], *, learns: bool = False) -> None:
        self.configured: Final = tuple(dict.fromkeys(urls))
        self.known = Known()
        self.keeps_position = False
        self._clock: Final = clock
        self._learns: Final = learns
        self._failures: Mapping[str, tuple[float, float]] = {}  # the first and the last in a row, least recent first
        self._returned_at = self._recovered_at = -math.inf

    # Order

    @property
    def urls(self) -> list[str]:
        """All servers but the former ones, in order of preference."""
        known = self.known
        urls = dict.fromkeys((*self.configured, *self._used_external, *known.members))
        return [url for url in urls if url not in known.former]

    @property
    def _used_external(self) -> tuple[str, ...]:
        return self.known.external if self.known.uses_external else ()

    @property
    def regular(self) -> list[str]:
        """The servers that every round includes, in order of preference."""
        if self.known.is_direct:
            return self.urls
        return [url for url in self.urls if url in self.configured or url in self._used_external]

    def order(self) -> list[str]:
        """Return the servers for one round of attempts."""
        regular = self.regular
        if not self._failures:
            return regular
        return self._ranked(regular) + self._ranked(self._spares(regular))[:1]

    def attempts(self) -> list[str]:
        """Return :meth:`order` for a request, preceded by the preferred server if it is time to return to it."""
        urls = self.order()
        preferred = self.claim_return(urls[0]) if self._failures and self._has_working_server() else ""
        return list(dict.fromkeys([preferred, *urls])) if preferred else urls

    @property
    def local(self) -> str:
        """The first configured server if it is on loopback, as the agent of this host is. Otherwise it is empty."""
        if self.configured and _is_local(self.configured[0]):
            return self.configured[0]
        return ""

    def local_first(self) -> list[str]:
        """Return :meth:`order`, preceded by :attr:`local` even if that has failed."""
        local = self.local
        return sorted(self.order(), key=lambda url: url != local)

    def _ranked(self, urls: Sequence[str]) -> list[str]:
        failures = self._failures
        return [url for url in urls if url not in failures] + [url for url in failures if url in urls]

    def _has_working_server(self) -> bool:
        return any(url not in self._failures for url in self.regular)

    def _spares(self, regular: Sequence[str]) -> list[str]:
        failures = self._failures
        known = self.known
        now = self._clock()
        if any(url not in failures for url in regular):
            return []
        outage_s = now - max((failures[url][0] for url in regular), default=now)

        members = [url for url in known.members if url not in regular]
        spares = []
        if outage_s >= SPARE_AFTER_S and not self._used_external:
            spares += members
        unlikely = members if self._used_external else known.external  # the way that this client does not use
        if outage_s >= RETURN_S and not any(self.has_failed(url, RETURN_S) for url in unlikely):
            spares += unlikely
        if outage_s >= FORMER_AFTER_S:
            is_rested = not any(self.has_failed(url, RETURN_S) for url in known.former)
            spares += [url for url in known.former if is_rested or url not in failures]
        return spares

    # The return to a preferred server

    @property
    def preferred(self) -> list[str]:
        """The servers that the client returns to."""
        regular = self.regular
        if len(regular) < 2:
            return []
        if self.keeps_position and regular[0] == self.configured[0]:
            return regular[:1]
        return [url for url in regular if url in self.known.fronts]

    def claim_return(self, current: str) -> str:
        """Return a preferred server that one caller should now try instead of ``current``, or an empty string."""
        preferred, now = self.preferred, self._clock()
        ahead = [url for url in itertools.takewhile(lambda url: url != current, self.regular) if url in preferred]
        if not ahead or current in preferred:
            return ""
        url = self._ranked(ahead)[0]
        first, last = self._failures.get(url, (self._returned_at, self._returned_at))
        wait_s = RETURN_S
        if url in self._failures and not _is_local(url):  # it may be another name of a node that is gone
            wait_s = min(max(RETURN_S, (last - first) * _RETURN_SHARE), RETURN_S_MAX)
        if now - max(last, self._returned_at) < wait_s:
            return ""
        self._returned_at = now
        return url

    def should_reconnect(self, opened_at: float) -> bool:
        """Return whether a stream should be resumed, so that it can return to a preferred server."""
        if self._recovered_at > opened_at:
            return True
        if not self._failures or self._clock() - opened_at < RETURN_S:
            return False
        preferred = self.preferred
        return bool(preferred) and all(url in self._failures for url in preferred)

    # Outcomes

    def failed(self, url: str) -> None:
        """Record that a server could not serve a request. It is tried last until it serves one."""
        now, failures = self._clock(), self._failures
        listed = (*self.configured, *self.known.members, *self.known.external)
        others = {other: times for other, times in failures.items() if other != url and other in listed}
        self._failures = {**others, url: (failures.get(url, (now, now))[0], now)}

    def has_failed(self, url: str, within_s: float = math.inf) -> bool:
        """Return whether the last attempt at a server failed, and did so within this time."""
        times = self._failures.get(url)
        return times is not None and self._clock() - times[1] < within_s

    def served(self, url: str) -> None:
        """Record that a server has served a request."""
        known = self.known
        # A former server that works when no member does is another address of the cluster.
        is_front = url not in known.former or not self._has_working_server()
        if url in known.members:
            if not known.is_direct:
                self.known = replace(known, is_direct=True)
        elif url in known.external and not known.uses_external:
            self.known = replace(known, uses_external=True)
        elif is_front and known.members and url in self.configured and url not in known.fronts:
            former = tuple(other for other in known.former if other != url)
            self.known = replace(known, fronts=(*known.fronts, url), former=former)
        if url in self._failures:
            self._failures = {other: times for other, times in self._failures.items() if other != url}
            if url in self.preferred:
                self._recovered_at = self._clock()

    # Learning

    def request_headers(self) -> dict[str, str]:
        """Return the headers that ask for the members."""
        return {HEADER: self.known.digest} if self._learns else {}

    def admit(self, url: str, status: int, headers: Mapping[str, str]) -> None:
        """Record the head of a response, whose header names are in lower case.

        Raises:
            InvalidServer: the response must be ignored, and the server has failed.
        """
        if url not in self.configured:
            is_learned = url in self.known.members or url in self.known.external
            if not is_learned:  # the target of a redirect, or a member that has just left
                return
            self._check_learned(status, headers)
        if staleness_s(headers) > limits.STALE_AFTER_S:
            if self.has_failed(url) and self._has_working_server():
                raise InvalidServer("it has no contact with a leader")
            return
        advertised = headers.get(HEADER.lower(), "").split() if self._learns else []
        if advertised and (self._is_same_cluster(headers) or self._is_replacement(url, advertised)):
            self.learn(_cluster_history(headers), advertised)
        if status < 500 and status != 429:
            self.served(url)

    def _check_learned(self, status: int, headers: Mapping[str, str]) -> None:
        if "x-registry-history" not in headers:
            raise InvalidServer("it is not a discovery server")
        if status < 500 and not self._is_same_cluster(headers):
            raise InvalidServer("it now belongs to another cluster")
        has_policy_of_nodes = self.known.is_direct or self.known.uses_external
        if status in (401, 403) and not has_policy_of_nodes:  # a front may have another policy, or add credentials
            raise InvalidServer(f"status {status}")

    def _is_same_cluster(self, headers: Mapping[str, str]) -> bool:
        revision = headers.get("x-registry-revision", "")
        is_restored = revision.isdecimal() and len(revision) < 20 and int(revision) >= RESTORED_REVISION
        return is_restored or self.known.history in ("", _cluster_history(headers))

    def _is_replacement(self, url: str, advertised: Sequence[str]) -> bool:
        """Return whether the new cluster at a configured server has taken the place of the known one."""
        others = [member for member in self.known.members if member != url]
        overlaps = not set(others).isdisjoint(usable(self.configured, advertised, is_direct=True))
        return overlaps or all(member in self._failures for member in others)

    def learn(self, history: str, advertised: Sequence[str]) -> None:
        """Replace the members with those that a server in contact with the leader has listed."""
        old, new_digest = self.known, digest(history, advertised)
        if new_digest == old.digest:
            return
        listed = usable(self.configured, advertised, is_direct=old.is_direct)
        if not listed:
            self.known = replace(old, history=history, digest=new_digest)
            self._set_external(external_urls(advertised), old.uses_external)
            return
        members = tuple(dict.fromkeys([*(url for url in old.members if url in listed), *listed]))
        absent = [url for url in self.configured if url not in members]
        fronts = tuple(url for url in absent if url in old.fronts)
        former = tuple(url for url in absent if url in old.members or url in old.former)
        is_direct = old.is_direct or len(absent) < len(self.configured)
        self.known = Known(history, members, fronts, former, is_direct, new_digest)
        self._set_external(external_urls(advertised), old.uses_external)

    def _set_external(self, urls: Sequence[str], was_used: bool) -> None:
        external = tuple(usable(self.configured, urls))
        is_configured = any(url in self.configured for url in external)
        self.known = replace(self.known, external=external, uses_external=was_used or is_configured)

    def resume(self, known: Known) -> None:
        """Continue with what an earlier process has learned. The configured servers may have changed since."""
        members = tuple(usable(self.configured, known.members, is_direct=known.is_direct))
        absent = [url for url in self.configured if url not in members] if members else []
        fronts = tuple(url for url in absent if url in known.fronts)
        former = tuple(url for url in absent if url in known.former and known.is_direct)
        self.known = Known(known.history, members, fronts, former, known.is_direct)
        self._set_external(known.external, known.uses_external)
