"""Complete responses about a cluster, for fake servers and for the commands' pure functions."""

from typing import Any

import msgspec

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.api.schema.responses.cluster import Cluster, Member, Suspects
from discovery.api.schema.responses.outages import Outage, Outages
from discovery.api.schema.responses.syncs import Syncs, SyncView
from discovery.api.schema.responses.tokens import NewToken, Tokens, TokenView
from discovery.base.feature_levels import LEVEL


def as_json(view: object) -> Any:
    """Return a view as a client parses it."""
    return msgspec.json.decode(msgspec.json.encode(view))


def member(id: str = "n1", **fields: Any) -> Member:
    """Return a live follower."""
    view = Member(
        id=id,
        raft="127.0.0.1:8300",
        raft_mismatch=None,
        http="",
        external_url=None,
        role="follower",
        alive=True,
        empty=False,
        last_contact_ms=None,
        applied=None,
        problem=None,
        level=LEVEL,
        version="",
    )
    return msgspec.structs.replace(view, **fields)


def cluster(**fields: Any) -> Cluster:
    """Return the status of the leader n1, without any members."""
    view = Cluster(
        node="n1",
        token=None,
        datacenter="dc1",
        leader="n1",
        term=1,
        revision=1,
        history="abc",
        level=LEVEL,
        braked=0,
        suspects=Suspects(0, []),
        processes=[],
        dns_workers=[],
        members=[],
        conditions=[],
        systemd=False,
    )
    return msgspec.structs.replace(view, **fields)


def agent(name: str, **fields: Any) -> AgentView:
    """Return a live edge that reports no network."""
    view = AgentView(
        name=name,
        role="edge",
        id=name,
        address="",
        locality="",
        meta={},
        version="",
        url="",
        status="alive",
        lag_revisions=0,
        last_contact_ms=None,
        contacted_nodes=["n1"],
        earlier_nodes=[],
        ca="",
        conditions=[],
        network=None,
        in_maintenance=False,
        suspect=False,
        awaited=False,
    )
    return msgspec.structs.replace(view, **fields)


def agents(*views: AgentView) -> Agents:
    """Return the list of agents from n1."""
    return Agents(list(views), unregistered_edges=[], node="n1", seen_from="")


def token(name: str, **fields: Any) -> TokenView:
    """Return a token that never expires."""
    view = TokenView(name=name, allow=[], created=None, creator=None, expires=None, state="valid", old_secrets=[])
    return msgspec.structs.replace(view, **fields)


def tokens(*views: TokenView) -> Tokens:
    """Return the only page of tokens."""
    return Tokens(list(views), revision=1)


def new_token(secret: str) -> NewToken:
    """Return a new token for a secret such as ``web.secret``."""
    return NewToken(secret, name=secret.partition(".")[0], allow=["read"], expires=None)


def sync(sync: str, **fields: Any) -> SyncView:
    """Return the current sync ``KIND/NAME``, with one replica."""
    kind, _, name = sync.partition("/")
    view = SyncView(
        sync, kind, name, replicas=1, connected=1, instances=0, stale=False, stale_since=None, reason="", warnings=()
    )
    return msgspec.structs.replace(view, **fields)


def syncs(*views: SyncView) -> Syncs:
    """Return the list of syncs."""
    return Syncs(list(views), revision=1)


def outage(namespace: str, service: str, **fields: Any) -> Outage:
    """Return a service that is down."""
    view = Outage(
        namespace,
        service,
        state="down",
        ready=0,
        not_ready=0,
        draining=0,
        maintenance=0,
        lost=0,
        lost_until=None,
        crashes=0,
        suspect=0,
        maintenance_hosts=[],
    )
    return msgspec.structs.replace(view, **fields)


def outages(*views: Outage, **fields: Any) -> Outages:
    """Return the list of outages. The totals are 0 unless given."""
    view = Outages(list(views), down=0, degraded=0, drained=0, is_partial=False)
    return msgspec.structs.replace(view, **fields)
