"""What a handler may use of the application, which imports the handlers and so cannot be imported by them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol, TypeVar

from aiohttp import web

from discovery.agent.view import HostView
from discovery.api.http.body import Uploads
from discovery.api.request.backends import ReplacedStates, Resolver, ServedRegistry
from discovery.api.request.candidate_cache import CandidateCache
from discovery.api.request.coalescing import Coalescer
from discovery.api.request.list_cache import ListCache
from discovery.api.request.listing_cache import ListingCache
from discovery.api.request.member_news import MemberNews
from discovery.api.request.quorum import QuorumMonitor
from discovery.api.schema.views import ConsulView
from discovery.api.watch.manager import WatchManager
from discovery.checks.allowlist import Allowlist
from discovery.consul.group_commit import GroupCommit
from discovery.errors import RegistryError
from discovery.model import Instance
from discovery.registry.agent_directory import AgentDirectory
from discovery.registry.token_index import TokenIndex
from discovery.reserved_keys.agents import AgentInfo, Caller
from discovery.store import Store

CallT = TypeVar("CallT", contravariant=True)
"""Always :class:`.context.Call`, whose module imports this one."""


class ResponseBuilder(Protocol):
    """The part of :class:`discovery.api.responses.Responses` that handlers use."""

    def build(
        self, status: int, body: bytes | None, content_type: str, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """Return a response with the common headers."""

    def json(
        self, request: web.BaseRequest, status: int, body: bytes | None, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        """Return a JSON response like :meth:`build`, but already serialized for most clients."""

    def stream(self, content_type: str, headers: Mapping[str, str]) -> web.StreamResponse:
        """Return a streamed 200 response with the common headers."""

    def problem(self, error: RegistryError) -> web.Response:
        """Return the error as problem+json."""


class LongPolls(Protocol[CallT]):
    """A counter of blocking queries and watches."""

    def track(self, call: CallT, on_new_edition: Callable[[], object] | None) -> AbstractContextManager[None]:
        """Count a request within the block. Raises Overloaded at a limit."""


class Application(Protocol[CallT]):
    """The part of :class:`discovery.api.app.App` that handlers use."""

    backups: int
    restoring: bool

    @property
    def replaced_states(self) -> ReplacedStates | None:
        """The copies for undoing a restore, or ``None`` if this server stores no state."""

    def refuse_during_rotation(self) -> None:
        """Raise Conflict if a new node would get only half of the cluster's credentials."""

    @property
    def responses(self) -> ResponseBuilder:
        """The builder of responses with the common headers."""

    @property
    def bodies(self) -> Uploads:
        """The request bodies that are still arriving."""

    @property
    def long_polls(self) -> LongPolls[CallT]:
        """The counter of blocking queries and watches."""

    @property
    def quorum(self) -> QuorumMonitor:
        """The consistent reads that are waiting."""

    @property
    def member_news(self) -> MemberNews:
        """The list of members that clients learn."""

    @property
    def listing_cache(self) -> ListingCache:
        """The cached listings of the web UI."""

    @property
    def candidate_cache(self) -> CandidateCache:
        """The cached candidates of large services."""

    @property
    def group_commit(self) -> GroupCommit:
        """The Consul registrations that are on their way to the log."""

    @property
    def list_cache(self) -> ListCache:
        """The cache of encoded instance lists."""

    @property
    def coalescer(self) -> Coalescer:
        """The queued and shared reads."""

    @property
    def watches(self) -> WatchManager:
        """The open watches."""

    @property
    def tokens(self) -> TokenIndex:
        """The secrets of the tokens, and their recent use."""

    @property
    def view(self) -> HostView:
        """The store as the callers on this host see it."""

    def consul_view(self, spec: Instance, store: Store | None = None) -> ConsulView | None:
        """Return the names of an instance that was registered through the Consul API."""

    @property
    def registry(self) -> ServedRegistry:
        """The target of reads and writes."""

    @property
    def resolver(self) -> Resolver:
        """The DNS lookup code."""

    @property
    def allowed(self) -> Allowlist:
        """The addresses that health checks may connect to."""

    @property
    def zone(self) -> str:
        """The DNS suffix."""

    @property
    def dns_addresses(self) -> Sequence[str]:
        """The addresses on which this host serves DNS, ``IP:PORT``."""

    @property
    def is_unit(self) -> bool:
        """Whether this daemon runs as ``discovery.service``."""

    @property
    def agent(self) -> AgentInfo:
        """The description of this node or edge as an agent."""

    @property
    def agents(self) -> AgentDirectory:
        """The agents of the cluster, with their hosts."""

    @property
    def reload(self) -> Callable[[], Awaitable[None]] | None:
        """Reloads the configuration as SIGHUP does; ``None`` without a supervisor."""

    @property
    def definition_errors(self) -> Callable[[], int]:
        """Returns how many errors keep services or checks of this host's files from being registered."""

    def caller(self, call: CallT) -> Caller:
        """Identify the client of a request, and the agent that it called."""

    def rejects_anonymous_reads(self) -> bool:
        """Return whether every read needs a token."""

    def recheck_token(self, call: CallT) -> None:
        """Check the token again after a wait. Raises Unauthorized if it has expired or was revoked."""

    def on_token_invalid(self, call: CallT, end: Callable[[], object]) -> AbstractContextManager[None]:
        """Call ``end`` if the request's token expires or is revoked within the block."""

    def ca_digest(self) -> str:
        """Return the digest of the CAs that clients must trust, or an empty string without the CA key."""

    def metrics(self) -> bytes:
        """Return the body of ``/metrics``."""
