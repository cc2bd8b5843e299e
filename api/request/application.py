"""What a handler may use of the application, which imports the handlers and so cannot be imported by them."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Protocol

from aiohttp import web

from discovery.api.http.body import Uploads
from discovery.api.request.backends import ReplacedStates, Resolver
from discovery.api.request.candidate_cache import CandidateCache
from discovery.api.request.coalescing import Coalescer
from discovery.api.request.list_cache import ListCache
from discovery.api.request.listing_cache import ListingCache
from discovery.api.request.member_news import MemberNews
from discovery.api.request.quorum import QuorumMonitor
from discovery.api.schema.responses.instances import ConsulView
from discovery.api.watch.manager import WatchManager
from discovery.base.errors import RegistryError
from discovery.base.model import Instance
from discovery.base.reserved_keys.agents import AgentInfo, Caller
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.group_commit import GroupCommit
from discovery.cluster.feed.frames import Sample
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.token_index import TokenIndex
from discovery.cluster.store import Store
from discovery.host.agent.view import HostView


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


class LongPolls[CallT](Protocol):
    """A counter of blocking queries and watches. ``CallT`` is :class:`.context.Call`, whose module imports this one."""

    def track(self, call: CallT, on_new_edition: Callable[[], object] | None) -> AbstractContextManager[None]:
        """Count a request within the block. Raises Overloaded at a limit."""


class Application[CallT](Protocol):
    """The part of :class:`discovery.api.app.App` that handlers use. ``ApiSettings`` describes its settings."""

    replaced_states: ReplacedStates | None
    bodies: Uploads
    quorum: QuorumMonitor
    member_news: MemberNews
    listing_cache: ListingCache
    candidate_cache: CandidateCache
    group_commit: GroupCommit
    list_cache: ListCache
    coalescer: Coalescer
    watches: WatchManager
    tokens: TokenIndex
    view: HostView
    registry: ServedRegistry
    resolver: Resolver
    allowed: Allowlist
    zone: str
    dns_addresses: tuple[str, ...]
    is_unit: bool
    agent: AgentInfo
    agents: AgentDirectory
    reload: Callable[[], Awaitable[None]] | None
    leave: Callable[[str], Awaitable[None]] | None
    definition_errors: Callable[[], int]
    backups: int
    restoring: bool
    certificate_names: Callable[[], Iterable[str]]
    node_metrics: list[Callable[[], Iterable[Sample]]]  # an edge does not export them
    on_shutdown: list[Callable[[], Awaitable[None]]]

    def state[State](self, kind: type[State]) -> State:
        """Return this server's instance of a route's ``state``."""

    def refuse_during_rotation(self) -> None:
        """Raise Conflict if a new node would get only half of the cluster's credentials."""

    @property
    def responses(self) -> ResponseBuilder:
        """The builder of responses with the common headers."""

    @property
    def long_polls(self) -> LongPolls[CallT]:
        """The counter of blocking queries and watches."""

    def consul_view(self, spec: Instance, store: Store | None = None) -> ConsulView | None:
        """Return the names of an instance that was registered through the Consul API."""

    def caller(self, call: CallT) -> Caller:
        """Identify the client of a request, and the agent that it called."""

    def direct_caller(self, call: CallT) -> Caller:
        """Identify the client or edge that sent a request to this process."""

    def anonymous_policy(self) -> str:
        """Return ``http.anonymous``, or the value that an edge has inherited."""

    def recheck_token(self, call: CallT) -> None:
        """Check the token again after a wait. Raises Unauthorized if it has expired or was revoked."""

    def on_token_invalid(self, call: CallT, end: Callable[[], object]) -> AbstractContextManager[None]:
        """Call ``end`` if the request's token expires or is revoked within the block."""

    def ca_digest(self) -> str:
        """Return the digest of the CAs that clients must trust, or an empty string without the CA key."""

    def metrics(self) -> bytes:
        """Return the body of ``/metrics``."""
