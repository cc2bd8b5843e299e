"""The requests of a host that joins or logs in. The secret is sent only to a server that the pinned CA vouches for."""

import contextlib
import errno
import http.client
import json
import socket
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

import msgspec

from discovery.api.schema.responses import cluster as cluster_status
from discovery.api.schema.responses.join import Certificates, JoinedMember
from discovery.api.schema.responses.problems import ProblemView
from discovery.base.access import join_token, trust
from discovery.base.access.join_token import JoinToken
from discovery.base.credentials import client_tls
from discovery.base.credentials.node_only import refuse_services
from discovery.base.errors import InvalidInput
from discovery.base.reserved_keys import agents
from discovery.base.retry import server_list
from discovery.base.system import threads
from discovery.base.text import printable
from discovery.cli.common import output
from discovery.cli.setup import join_tokens
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import FIREWALL_HINT, NameTaken, Refused, SetupError
from discovery.client.http import API, Client, Response, Unreachable
from discovery.client.problem import format_problem

CA_TIMEOUT_S: Final = 5.0
REACH_TIMEOUT_S: Final = 2.0
CA_BYTES_MAX: Final = 262_144
LEASE_WAIT_S: Final = agents.TTL_MS / 1000 + 3  # a host that has just stopped counts as running for its TTL
LEASE_POLL_S: Final = 1.0


def trusting(ca: str) -> ssl.SSLContext:
    """Return a context that trusts only the CA certificates in a PEM text, and checks the host name."""
    return refuse_services(client_tls.verifying_context(cadata=ca))


def fetch_pinned_ca(token: JoinToken) -> tuple[str, str]:
    """Return the CA certificate that the token pins, and the server that provided it. No secret is sent."""
    # A rotation revokes join tokens, but not login tokens. A former CA verifies the server through link certificates.
    with_former = token.role == join_token.LOGIN
    reasons = []
    filtered = []
    for server in _candidates(token):
        try:
            offered = _download_ca(server, client_tls.unverified_context(), with_former=with_former)
            ca = join_token.pinned_authority(offered, token.fingerprint, token.noun)
            _download_ca(server, trusting(ca))  # anyone can send the CA certificate, because it is public
            return ca, server
        except InvalidInput as error:
            reason = error.detail
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is invalid or not signed by the CA in the {token.noun} ({error.verify_message})"
        except (OSError, http.client.HTTPException) as error:
            reason = client_tls.describe_error(error)
            if _may_be_filtered(error):
                filtered.append(server)
        except ValueError, KeyError, TypeError, RecursionError:
            reason = "the response is not from a node that accepts join tokens"
        reasons.append(f"  {printable(server)}: {printable(reason)}")
    hint = join_tokens.limitation(token) or _hint_for_unverified(token, filtered)
    raise SetupError("\n".join([f"cannot verify any server in the {token.noun}", *reasons]), hint)


def _may_be_filtered(error: Exception) -> bool:
    """Return whether a connection has failed as it does at a firewall. A host that is down looks the same."""
    rejections = (errno.EHOSTUNREACH, errno.EACCES)  # "administratively prohibited" in IPv4 and in IPv6
    return isinstance(error, TimeoutError) or (isinstance(error, OSError) and error.errno in rejections)


def _hint_for_unverified(token: JoinToken, filtered: Sequence[str]) -> str:
    way = "the external URL, that it passes TCP on to their HTTP port" if token.external else "their HTTP port"
    hint = (
        f"check that the nodes run, that this host reaches {way}, and that its clock is right; "
        f"`{token.source}` on a node prints a token with the current addresses and CA"
    )
    if not filtered:
        return hint
    port = urlsplit(filtered[0]).port or 443
    return f"a firewall probably blocks TCP port {port} for this host. {FIREWALL_HINT}. Otherwise, {hint}"


def _candidates(token: JoinToken) -> Sequence[str]:
    """Return the servers to try. Reachable members precede the external URL, which may hide this host's address."""
    if not token.external:
        return token.servers
    members = [server for server in token.servers if server != token.external]
    reachable: set[str] = set()

    def connect(server: str) -> None:
        with contextlib.suppress(OSError, ValueError):
            url = urlsplit(server)
            socket.create_connection((url.hostname, url.port or 443), REACH_TIMEOUT_S).close()
            reachable.add(server)

    threads.run_each(connect, members, REACH_TIMEOUT_S)
    preferred = [server for server in members if server in reachable]
    others = [server for server in members if server not in preferred]  # they may only have been slow
    return [*preferred, token.external, *others]


def to_follow(token: JoinToken, server: str, cluster: Cluster) -> list[str]:
    """Return ``edge.follow`` for a host that has verified the cluster at ``server``."""
    if server == token.external:
        return [server]
    return [member.http for member in cluster.members if member.http]


def fetch_authorities(server: str, ca: str) -> str:
    """Return the current and the former CA certificates of a server that ``ca`` vouches for. No secret is sent."""
    try:
        return _download_ca(server, trusting(ca), with_former=True)
    except (InvalidInput, OSError, http.client.HTTPException, ValueError, KeyError, TypeError) as error:
        raise SetupError(f"cannot read the CAs of {printable(server)}", "run this command again") from error


def _download_ca(server: str, context: ssl.SSLContext, *, with_former: bool = False) -> str:
    """Read a bounded response from a server that may not be verified yet, and follow no redirect."""
    url = urlsplit(server)
    connection = http.client.HTTPSConnection(url.hostname or "", url.port, timeout=CA_TIMEOUT_S, context=context)
    with contextlib.closing(connection):
        connection.request("GET", trust.PATH)
        with connection.getresponse() as response:
            body = response.read(CA_BYTES_MAX)
    if response.status == HTTPStatus.CONFLICT:
        raise InvalidInput(msgspec.json.decode(body, type=ProblemView).detail)
    certificates = msgspec.json.decode(body, type=Certificates)
    return certificates.ca + certificates.trusted + (certificates.former if with_former else "")


@contextlib.contextmanager
def _decoding(response: Response) -> Iterator[None]:
    """Raise SetupError if the block finds a response malformed."""
    try:
        yield
    except ValueError as error:
        raise SetupError(f"cannot decode the response of {response.server}: {error}") from error


def _decode[Body](response: Response, type: type[Body]) -> Body:
    with _decoding(response):
        return msgspec.json.decode(response.body, type=type)


def _faults(response: Response) -> set[str]:
    """Return the fields that an error names."""
    try:
        errors = msgspec.json.decode(response.body, type=ProblemView).errors
    except ValueError:
        return set()
    return {fault.field for fault in errors or ()}


class Remote:
    """The cluster that a join token names.

    Args:
        ca: the pinned CA certificate.
        first: the server to try first.
    """

    def __init__(self, token: JoinToken, ca: str, first: str = "") -> None:
        self._token = token
        self._ca = ca
        self._context = trusting(ca)
        self._servers = sorted(token.servers, key=lambda server: server != first)
        if first and first == token.external:  # this host reaches no member
            self._servers = [first]

    def enroll_node(self, id: str, raft: str, url: str, *, replace: bool = False) -> Cluster:
        """Return the cluster's settings and the credentials for a node. Only ``replace`` changes the membership."""
        return self._enroll({"id": id, "raft": raft, "http": url}, {"replace": True} if replace else {})

    def enroll_edge(
        self, id: str, own_token: str | None = None, *, replace: bool = False, agent_id: str = ""
    ) -> Cluster:
        """Return the cluster's settings and a token for an edge.

        A running edge passes its token, and keeps it. Without a valid one, its ``agent_id`` shows that it is itself.
        """
        body = {"id": id} if own_token is None else {"id": id, "token": own_token}
        claim = {name: value for name, value in (("replace", replace), ("agent_id", agent_id)) if value}
        return self._enroll(body, claim)

    def _enroll(self, body: Mapping[str, object], claim: Mapping[str, object]) -> Cluster:
        """Join, and add the ``claim`` to the name only if that is taken. The previous release refuses those fields."""
        try:
            return _decode(self._post(self._token.role, body), Cluster)
        except NameTaken:
            if not claim:
                raise
        deadline = time.monotonic() + (LEASE_WAIT_S if "replace" in claim else 0)
        while True:
            try:
                return _decode(self._post(self._token.role, {**body, **claim}), Cluster)
            except NameTaken as error:
                if not error.is_alive or time.monotonic() >= deadline:
                    raise
            time.sleep(LEASE_POLL_S)

    def add_member(self, id: str, raft: str, url: str) -> str:
        """Add a running node as a learner unless it is a member, and return its role."""
        return _decode(self._post("member", {"id": id, "raft": raft, "http": url}), JoinedMember).role

    def describe(self) -> tuple[trust.Bundle, list[str]]:
        """Return the cluster's CAs and the URLs of its members. This needs a valid token, but no particular rule."""
        published = self._send("GET", trust.PATH)
        members = server_list.entries(self.read("cluster", cluster_status.Cluster).members)
        certificates = _decode(published, Certificates)
        with _decoding(published):
            return trust.read_bundle(
                {"trusted": certificates.trusted or self._ca, "former": certificates.former}
            ), members

    def read[Body](self, route: str, type: type[Body]) -> Body:
        """Return the response to a GET that needs a valid token, but no particular rule."""
        return _decode(self._send("GET", f"{API}{route}"), type)

    def _post(self, route: str, body: Mapping[str, object]) -> Response:
        return self._send("POST", f"{API}join/{route}", json.dumps(body).encode())

    def _send(self, method: str, path: str, body: bytes | None = None) -> Response:
        with Client(self._servers, self._token.secret, tls_context=lambda: self._context) as client:
            try:
                response = client.send(method, path, body)
            except Unreachable as error:
                raise SetupError(str(error), "check the nodes, then run this command again") from error
        if response.ok:
            return response
        if response.status == HTTPStatus.UNAUTHORIZED:
            raise self._invalid_token()
        if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise SetupError(format_problem(response), "run `discovery status` on a node, then this command again")
        faults = _faults(response)
        if response.status == HTTPStatus.CONFLICT and agents.TAKEN_NAME.field in faults:
            raise NameTaken(format_problem(response).partition("\n")[0], is_alive=agents.STILL_ALIVE.field in faults)
        raise Refused(format_problem(response))

    def _invalid_token(self) -> Refused:
        """Explain a 401. The cluster deletes expired tokens, so only the token itself shows that it has expired."""
        token = self._token
        if 0 < token.expires <= time.time():
            reason = f"expired at {output.timestamp(token.expires)}"
        else:
            reason = "was revoked, or its secret is wrong"
        hint = f"run `{token.source}` on a node for a new one"
        return Refused(f"the {token.noun} {printable(token.name)} {reason}", hint)
